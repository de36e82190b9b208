"""Compares a value with the copy that its JSON decodes to. A conversion to its annotated type is no change.

What follows from classes and annotations alone is decided once, so that a part costs little more than a comparison.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from itertools import cycle, repeat
from operator import methodcaller
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NoReturn, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec

from trimq.tasks.details import Details, Entries, Fields, Items, in_fixed_order, items_of

__all__ = ["Place", "refuse_lossy"]

_Rule = Callable[[Any, Any], Details]

_ABSENT: Final = object()
_BYTES: Final = (bytes, bytearray, memoryview)
_SEQUENCES: Final = (list, tuple, deque)
_COLLECTIONS: Final = (*_SEQUENCES, Set, Mapping)
_ATOMS: Final = frozenset({NoneType, bool, int, str, bytes, Decimal, UUID, date, timedelta})
_PLAIN: Final = (*_ATOMS, float, Any, object, ..., Literal, list, tuple, set, frozenset, dict, Sequence, Mapping, Set)


def refuse_lossy(value: object, encoded: bytes) -> None:
    """Raise `TypeError` if a value has a part that its JSON replaces by another valid value."""
    is_masked = b'"**********"' in encoded
    if not is_masked and b"null" not in encoded:
        return
    parts = [value]
    seen = set[int]()
    for part in parts:
        if type(part) in _ATOMS:
            continue
        if isinstance(part, float):
            if not math.isfinite(part):
                raise TypeError(f"JSON cannot hold {part}")
        elif is_masked and hasattr(part, "get_secret_value"):
            raise TypeError(f"a {type(part).__name__} would be sent as asterisks")
        elif id(part) not in seen:
            seen.add(id(part))
            kind: Any = type(part)
            parts += _parts_getter(kind)(part)


@cache
def _parts_getter(kind: Any) -> Callable[[Any], Iterable[object]]:
    if issubclass(kind, Mapping):
        return methodcaller("values")
    if issubclass(kind, _COLLECTIONS):
        return iter
    names = list(_fields_of(kind))
    if _allows_extras(kind):
        return lambda value: [*map(getattr, repeat(value), names, repeat(None)), *_extras_of(value).values()]
    return lambda value: map(getattr, repeat(value), names, repeat(None))


class Place:
    """A parameter, a result, a field or an item of a collection, with the types that it may have."""

    def __init__(self, *kinds: Any) -> None:
        self._members = [member for kind in kinds for member in _members_of(kind)]
        self._is_plain = len(self._members) == 1 and _is_plain(self._members[0])
        self._rules: dict[tuple[type, type], _Rule] = {}

    def compare(self, sent: object, arrived: object) -> Details:
        """Return what the copy needs to mean the same. Raises `TypeError` if a part has changed."""
        if self._is_plain and sent == arrived:
            return None
        classes = type(sent), type(arrived)
        if classes not in self._rules:
            self._rules[classes] = self._rule_for(*classes)
        return self._rules[classes](sent, arrived)

    def _rule_for(self, sent: type, arrived: type) -> _Rule:
        if issubclass(sent, _BYTES) != issubclass(arrived, _BYTES):
            raise TypeError("bytes and text would be confused, because JSON holds bytes as Base64: annotate the type")
        if self._is_mistaken(sent, arrived) or (sent is NoneType) != (arrived is NoneType):
            return _refuse
        if issubclass(sent, _COLLECTIONS) and issubclass(arrived, _COLLECTIONS):
            return self._collection_rule(sent, arrived)
        if issubclass(sent, datetime | time) and issubclass(arrived, datetime | time):
            return _compare_times
        if _fields_of(sent) and issubclass(arrived, Mapping):
            return partial(_compare_by_key, _fields_of(sent))
        if issubclass(sent, Mapping) and (_fields_of(arrived) or _accepted_keys(arrived) is not None):
            return partial(_compare_converted, _fields_of(arrived), _accepted_keys(arrived))
        if _fields_of(sent) and _fields_of(arrived) and not issubclass(sent, _class_of(arrived)):
            return _refuse  # another member of a union
        if _fields_of(arrived) or _allows_extras(arrived):
            return partial(_compare_fields, _fields_of(arrived), hasattr(arrived, "__pydantic_fields_set__"))
        is_comparable = issubclass(sent, Enum) or any("__eq__" in vars(each) for each in sent.__mro__[:-1])
        return _require_equal if sent is arrived and is_comparable else _accept

    def _is_mistaken(self, sent: type, arrived: type) -> bool:
        """Return whether one member of a union is read as another. JSON does not say which is meant."""
        own, classes = _class_of(sent), set(map(_class_of, self._members))
        return len(classes) > 1 and own in classes and own is not _class_of(arrived)

    def _collection_rule(self, sent: type, arrived: type) -> _Rule:
        generic = [each for each in self._members if _describes(each, arrived)]
        arguments = [[each for each in get_args(kind) if each is not ...] for kind in generic if get_args(kind)]
        if hasattr(arrived, "_fields") and (named := _field_types(arrived)):
            arguments.append(list(named.values()))
        if self._is_plain and not arguments:  # as in a bare `dict`
            arguments = [[Any]]
        if issubclass(sent, Mapping) != issubclass(arrived, Mapping):
            return _require_same_length
        if issubclass(arrived, Mapping):
            values = [each[-1] for each in arguments]
            typed = [_field_types(each) for each in generic if _is_typed_dict(each)]
            by_key = {key: Place(*values, *(one[key] for one in typed if key in one)) for each in typed for key in each}
            keys = [each[0] for each in arguments]
            return partial(_compare_entries, Place(*keys or [str]), Place(*values), by_key)
        period = math.lcm(*map(len, arguments))  # a tuple has a type for each position
        places = [Place(*(each[at % len(each)] for each in arguments)) for at in range(period)]
        if issubclass(arrived, Set):
            return partial(_compare_with_set, places[0], any(map(_has_union, generic)))
        if issubclass(sent, Set):
            return partial(_compare_set_with_sequence, places)
        return partial(_compare_sequences, places)


def _accept(_sent: object, _arrived: object) -> None:
    return None


def _refuse(sent: object, _arrived: object) -> NoReturn:
    raise TypeError(f"a value of type {type(sent).__name__} would not arrive as it was sent")


def _require_equal(sent: object, arrived: object) -> None:
    if sent != arrived:
        _refuse(sent, arrived)


def _require_same_length(sent: Any, arrived: Any) -> None:
    if len(sent) != len(arrived):
        _refuse(sent, arrived)


def _compare_times(sent: datetime | time, arrived: datetime | time) -> str | None:
    if sent != arrived and sent.isoformat() != arrived.isoformat():  # `==` fails in the hour of a clock change
        _refuse(sent, arrived)
    zone = getattr(sent.tzinfo, "key", None) or getattr(sent.tzinfo, "zone", None)  # zoneinfo's name, or pytz's
    if isinstance(zone, str) and sent.utcoffset() == arrived.utcoffset():  # unless a validator has converted it
        return zone
    return None


def _compare_items(places: Iterable[Place], sent: Iterable[object], arrived: Iterable[object]) -> Items | None:
    return items_of(list(map(Place.compare, places, sent, arrived)))


def _compare_sequences(places: Sequence[Place], sent: Any, arrived: Any) -> Items | None:
    _require_same_length(sent, arrived)
    return _compare_items(cycle(places), sent, arrived)


def _compare_entries(keys: Place, values: Place, by_key: Mapping[str, Place], sent: Any, arrived: Any) -> Details:
    """`by_key` has the values of a `TypedDict`."""
    _require_same_length(sent, arrived)
    if list(sent) != list(arrived) and sent.keys() == arrived.keys():
        sent = {key: sent[key] for key in arrived}
    of_keys = _compare_items(repeat(keys), sent, arrived)
    of_values = _compare_items(map(by_key.get, arrived, repeat(values)), sent.values(), arrived.values())
    return Entries(of_keys, of_values) if of_keys or of_values else None


def _compare_with_set(place: Place, has_union: bool, sent: Any, arrived: Any) -> Items | None:
    """The items cannot be paired by position, so only those that are still equal keep their details."""
    if isinstance(sent, Set) and (has_union or _has_bytes(sent, arrived)):
        _require_equal(sent, arrived)
    try:
        originals = {_identity(each): each for each in sent}
    except TypeError:  # a list of dictionaries, for a set of frozen objects
        return None
    copies = in_fixed_order(arrived)
    return items_of([_details_of(place, originals.get(_identity(each), each), each) for each in copies])


def _compare_set_with_sequence(places: Sequence[Place], sent: Any, arrived: Any) -> Items | None:
    _require_same_length(sent, arrived)
    if _has_bytes(sent, arrived):
        _require_equal(sent, set(arrived))
    return items_of(list(map(_details_of, cycle(places), sent, arrived)))


def _has_bytes(*collections: Iterable[object]) -> bool:
    return any(isinstance(item, _BYTES) for each in collections for item in each)


def _details_of(place: Place, sent: object, arrived: object) -> Details:
    """Like `Place.compare`, for a part that is allowed to change."""
    try:
        return place.compare(sent, arrived)
    except TypeError:
        return None


def _identity(item: object) -> object:
    return (item.isoformat(),) if isinstance(item, datetime) else item


def _compare_fields(places: Mapping[str, Place], is_model: bool, sent: Any, arrived: Any) -> Fields | None:
    parts = []
    for name, place in places.items():
        part = getattr(sent, name, _ABSENT)
        if part is not _ABSENT and (details := place.compare(part, getattr(arrived, name))):
            parts.append((name, details))
    unset: tuple[str, ...] = ()
    if is_model and hasattr(sent, "__pydantic_fields_set__"):
        unset = tuple(sorted(arrived.__pydantic_fields_set__ - sent.__pydantic_fields_set__))
        if extras := arrived.__pydantic_extra__:
            for name in extras.keys() & _extras_of(sent).keys():
                _ANY.compare(sent.__pydantic_extra__[name], extras[name])
    return Fields(unset, tuple(parts)) if unset or parts else None


def _compare_by_key(names: Iterable[str], sent: object, arrived: Mapping[str, object]) -> None:
    """An object has arrived as a dictionary."""
    for name in names:
        if name in arrived:
            _ANY.compare(getattr(sent, name), arrived[name])


def _compare_converted(places: Mapping[str, Place], keys: Set[object] | None, sent: Any, arrived: Any) -> Details:
    """A dictionary has arrived as an object, whose validators may change its values."""
    if keys is not None and not sent.keys() <= keys:  # a misspelt field would be dropped
        _refuse(sent, arrived)
    parts = []
    for name, place in places.items():
        if name in sent and (details := _details_of(place, sent[name], getattr(arrived, name))):
            parts.append((name, details))
    return Fields((), tuple(parts)) if parts else None


def _accepted_keys(kind: Any) -> Set[object] | None:
    """Return the keys that a class reads, or None if it decides itself what to do with others."""
    if issubclass(kind, msgspec.Struct):
        return {*kind.__struct_encode_fields__, kind.__struct_config__.tag_field}
    if is_dataclass(kind) and not hasattr(kind, "__pydantic_validator__"):
        return {each.name for each in fields(kind)}
    return None


def _class_of(kind: Any) -> Any:
    """Return `list` for `list[int]`, and `Page` for pydantic's `Page[int]`."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or get_origin(kind) or kind


def _members_of(kind: Any) -> list[Any]:
    """Return the members of a union except None, or else the type itself."""
    if get_origin(kind) is Annotated:
        return _members_of(kind.__origin__)
    if get_origin(kind) in (Union, UnionType):
        return [member for each in get_args(kind) for member in _members_of(each)]
    if type(kind).__name__ in ("TypeAliasType", "NewType"):
        return _members_of(getattr(kind, "__supertype__", None) or kind.__value__)
    return [] if kind is NoneType else [kind]


def _is_plain(kind: Any) -> bool:
    """Return whether equal values of this type mean the same: it has no union, time or class with fields."""
    origin, parts = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _is_plain(kind.__origin__)
    if origin in (Union, UnionType):
        return len(parts) == 2 and NoneType in parts and all(map(_is_plain, parts))
    return (origin or kind) in _PLAIN and (origin is Literal or all(map(_is_plain, parts)))


def _has_union(kind: Any) -> bool:
    members = _members_of(kind)
    return len(members) > 1 or any(_has_union(part) for member in members for part in get_args(member))


def _describes(kind: Any, collection: type) -> bool:
    """Return whether a type such as `list[int]` or `Sequence[int]` describes collections of this class."""
    if _is_typed_dict(kind):
        return issubclass(collection, dict)
    origin = get_origin(kind) if get_args(kind) else None
    is_standard = getattr(origin, "__module__", "") in ("builtins", "collections", "collections.abc")
    return is_standard and isinstance(origin, type) and issubclass(collection, origin)


def _is_typed_dict(kind: Any) -> bool:
    return hasattr(kind, "__required_keys__")


@cache
def _fields_of(kind: Any) -> Mapping[str, Place]:
    if is_dataclass(kind):
        names = [each.name for each in fields(kind)]
    else:
        names = getattr(kind, "__struct_fields__", None) or getattr(kind, "model_fields", [])
        names = names or [each.name for each in getattr(kind, "__attrs_attrs__", ())]
    return {name: Place(_field_types(kind).get(name)) for name in names}


@cache
def _field_types(kind: Any) -> Mapping[str, Any]:
    if known := getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None):
        return {name: field.annotation for name, field in known.items()}
    with suppress(NameError):  # of a type that only type checkers know
        return get_type_hints(kind)
    return {}


def _allows_extras(kind: type) -> bool:
    return bool(getattr(kind, "model_config", {}).get("extra") == "allow")


def _extras_of(value: object) -> Mapping[str, object]:
    """Return the undeclared fields of a pydantic model that allows them."""
    return getattr(value, "__pydantic_extra__", None) or {}


_ANY: Final = Place(Any)
