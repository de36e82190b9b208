"""The arguments of a job, which its message holds as one JSON object, by name."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from functools import cache
from itertools import repeat
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec

from trimq.client.bodies import check_decodable, decoder, encode, explain, with_aliases
from trimq.client.model import InvalidBody, Received, Retry
from trimq.client.pydantic_types import has_constraints, has_nested_models, pydantic_decoder, type_adapter
from trimq.errors import BadRequest
from trimq.tasks.resources import Resources, annotations_of, injected

__all__ = ["Arguments", "Codec"]

_BYTES = bytes | bytearray | memoryview
_COLLECTIONS = (list, tuple, Set, Mapping)
_OBJECT = dict[str, msgspec.Raw]
_decode_object = msgspec.json.Decoder(_OBJECT).decode


def _refuse_lossy(value: object, encoded: bytes) -> None:
    """Raise `TypeError` if a value has a part that its JSON replaces by another valid value."""
    is_masked = b'"**********"' in encoded
    for part in _all_parts(value) if is_masked or b"null" in encoded else ():
        if isinstance(part, float) and not math.isfinite(part):
            raise TypeError(f"JSON cannot hold {part}")
        if is_masked and hasattr(part, "get_secret_value"):
            raise TypeError(f"a {type(part).__name__} would be sent as asterisks")


def _refuse_changed(value: object, decoded: object, kind: Any) -> None:
    """Raise `TypeError` if a part of a value has not survived JSON. A conversion to its annotated type is no change."""
    pending = [(value, decoded, [kind])]
    while pending:
        sent, arrived, kinds = pending.pop()
        if type(sent) is type(arrived) and type(sent) in (str, int, float, bool) and sent == arrived:
            continue
        if isinstance(sent, _BYTES) != isinstance(arrived, _BYTES):
            raise TypeError("bytes and text would be confused, because JSON holds bytes as Base64: annotate the type")
        is_plain = type(sent) is type(arrived) and not isinstance(sent, _COLLECTIONS)
        members = [] if is_plain else [member for each in kinds for member in _members_of(each)]
        generic = [each for each in members if _is_container(arrived, each)]
        pairs = _pairs_of(sent, arrived, generic)
        # JSON does not say which member of a union is meant.
        own, classes = _class_of(type(sent)), set(map(_class_of, members))
        is_mistaken = len(classes) > 1 and own in classes and own is not _class_of(type(arrived))
        if isinstance(sent, Set) and isinstance(arrived, Set):  # its parts cannot be paired
            is_mistaken |= sent != arrived and any(map(_has_union, generic))
        if is_mistaken or _differs(sent, arrived, has_parts=bool(pairs)):
            raise TypeError(f"a value of type {type(sent).__name__} would not arrive as it was sent")
        pending += pairs


def _differs(sent: Any, arrived: Any, *, has_parts: bool) -> bool:
    """Return whether a value and its copy differ in more than their parts."""
    if sent is None or arrived is None:
        return sent is not arrived
    if isinstance(sent, _COLLECTIONS) and isinstance(arrived, _COLLECTIONS):
        if isinstance(sent, Set) and any(isinstance(part, _BYTES) for part in (*sent, *arrived)):
            return bool(sent != set(arrived))
        return len(sent) != len(arrived) and not isinstance(arrived, Set)
    if isinstance(sent, Mapping) and is_dataclass(arrived) and not hasattr(arrived, "__pydantic_validator__"):
        return not sent.keys() <= set(_fields_of(arrived))  # a misspelt field would be dropped
    if isinstance(sent, Mapping) and isinstance(arrived, msgspec.Struct):
        return not sent.keys() <= {*arrived.__struct_encode_fields__, arrived.__struct_config__.tag_field}
    if isinstance(sent, datetime) and isinstance(arrived, datetime):  # `==` fails in the hour of a clock change
        return sent.isoformat() != arrived.isoformat() and sent != arrived
    if _fields_of(sent) and _fields_of(arrived) and not isinstance(sent, _class_of(type(arrived))):
        return True  # another member of a union
    is_comparable = isinstance(sent, Enum) or any("__eq__" in vars(each) for each in type(sent).__mro__[:-1])
    return type(sent) is type(arrived) and is_comparable and not has_parts and bool(sent != arrived)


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
    return [] if kind is type(None) else [kind]


def _has_union(kind: Any) -> bool:
    members = _members_of(kind)
    return len(members) > 1 or any(_has_union(part) for member in members for part in get_args(member))


def _is_container(value: object, kind: Any) -> bool:
    """Return whether a type such as `list[int]` or `Sequence[int]` describes this value."""
    if _is_typed_dict(kind):
        return isinstance(value, dict)
    origin = get_origin(kind) if get_args(kind) else None
    is_standard = getattr(origin, "__module__", "") in ("builtins", "collections", "collections.abc")
    return is_standard and isinstance(origin, type) and isinstance(value, origin)


def _pairs_of(sent: Any, arrived: Any, kinds: Sequence[Any]) -> list[tuple[object, object, list[Any]]]:
    """Return the corresponding parts of a value and its copy, as far as they can be told, with their possible types."""
    arguments = [[each for each in get_args(kind) if each is not Ellipsis] for kind in kinds if get_args(kind)]

    def inner(place: int) -> list[Any]:
        return [each[place % len(each)] for each in arguments if each]

    if isinstance(sent, list | tuple) and isinstance(arrived, list | tuple):
        if hasattr(arrived, "_fields") and (named := _field_types(arrived.__class__)):
            arguments.append(list(named.values()))
        return [(*pair, inner(place)) for place, pair in enumerate(zip(sent, arrived, strict=False))]
    if isinstance(sent, Mapping) and isinstance(arrived, Mapping):
        if sent.keys() == arrived.keys():
            typed, values = [_field_types(each) for each in filter(_is_typed_dict, kinds)], inner(-1)
            return [
                (part, arrived[key], values + [each[key] for each in typed if key in each])
                for key, part in sent.items()
            ]
        keys = zip(sent, arrived, repeat(inner(0)), strict=False)  # they have been converted
        return [*keys, *zip(sent.values(), arrived.values(), repeat(inner(-1)), strict=False)]
    if isinstance(arrived, Mapping):
        return [(getattr(sent, name), arrived[name], []) for name in _fields_of(sent) if name in arrived]
    known, extras = _field_types(arrived.__class__), _extras_of(arrived)
    return [(part, extras[name], []) for name, part in _extras_of(sent).items() if name in extras] + [
        (getattr(sent, name), getattr(arrived, name), [known.get(name, Any)])
        for name in _fields_of(arrived)
        if hasattr(sent, name)
    ]


@cache
def _field_types(kind: Any) -> Mapping[str, Any]:
    if known := getattr(kind, "__pydantic_fields__", None):
        return {name: field.annotation for name, field in known.items()}
    with suppress(NameError):  # of a type that only type checkers know
        return get_type_hints(kind) if is_dataclass(kind) or issubclass(kind, dict | tuple) else {}
    return {}


def _is_typed_dict(kind: Any) -> bool:
    return hasattr(kind, "__required_keys__")


def _all_parts(value: object) -> Iterator[object]:
    pending, seen = [value], set[int]()
    while pending:
        yield (part := pending.pop())
        if not isinstance(part, str | int | float) and id(part) not in seen:
            seen.add(id(part))
            pending += _parts_of(part)


def _parts_of(value: Any) -> Iterable[object]:
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset):
        return value
    return [*(getattr(value, name, None) for name in _fields_of(value)), *_extras_of(value).values()]


def _extras_of(value: object) -> Mapping[str, object]:
    """Return the undeclared fields of a pydantic model that allows them."""
    return getattr(value, "__pydantic_extra__", None) or {}


def _fields_of(value: object) -> Iterable[str]:
    kind: Any = type(value)
    if is_dataclass(kind):
        return [each.name for each in fields(kind)]
    names = getattr(kind, "__struct_fields__", None) or getattr(kind, "model_fields", None)
    return names or [each.name for each in getattr(kind, "__attrs_attrs__", ())]


class Codec:
    """Reads an argument or a result. Raises `BadRequest` or `TypeError` if JSON cannot hold its type."""

    def __init__(self, kind: Any) -> None:
        self._constrain: Callable[[object], Any] = lambda value: value
        self._kind = kind
        if has_nested_models(kind):
            self._decode = with_aliases(kind, pydantic_decoder(kind), by_name=True)
            return
        check_decodable(kind)
        self._decode = decoder(kind)
        if has_constraints(kind, "pydantic", "annotated_types"):  # msgspec ignores pydantic's
            validate = type_adapter(tuple[kind], config={"arbitrary_types_allowed": True}).validate_python
            self._constrain = lambda value: validate((value,))[0]

    def decode(self, encoded: bytes) -> Any:
        """Raises `ValueError` for an invalid value."""
        return self._constrain(self._decode(encoded))

    def check(self, value: object, encoded: bytes) -> None:
        """Raise `ValueError` or `TypeError` unless the value would arrive, and be the same."""
        _refuse_lossy(value, encoded)
        _refuse_changed(value, decoded := self._decode(encoded), self._kind)
        self._constrain(decoded)


class Arguments:
    """The parameters of one task. Raises `BadRequest` for one that no job could supply."""

    def __init__(self, name: str, function: Callable[..., object], resources: Resources) -> None:
        self._name = name
        signature = inspect.signature(function)
        parameters = signature.parameters.values()
        self._defaults: dict[str, object] = {each.name: each.default for each in parameters}
        self._positional = [each.name for each in parameters if each.kind is not each.KEYWORD_ONLY]
        hints = annotations_of(function)
        self.returns: Any = hints.get("return", type(None))
        self.supplied: dict[str, Any] = {}
        """The types of the parameters that the worker supplies: resources, and the message."""
        self._codecs: dict[str, Codec] = {}
        for parameter in parameters:
            kind = hints.get(parameter.name, Any)
            if type(parameter.default).__name__ == "FieldInfo":
                advice = "write `name: Annotated[int, Field(...)] = default`"
                raise BadRequest(f"parameter {parameter.name} of task {name} has a Field as its default", advice=advice)
            if kind is Received or parameter.default is injected or resources.provides(kind):
                self.supplied[parameter.name] = kind
            else:
                self._codecs[parameter.name] = self._codec(parameter.name, kind)
        sent = [each for each in parameters if each.name in self._codecs]
        self._sent = signature.replace(parameters=sent)
        self.required = [each.name for each in sent if each.default is each.empty]

    def _codec(self, name: str, kind: Any) -> Codec:
        try:
            return Codec(kind)
        except (BadRequest, TypeError) as error:
            advice = "use a type that JSON can hold, or declare it with @app.resource"
            if "union" in str(error).lower():
                advice = "use pydantic models as the union's members, or add a second parameter"
            reason = error.message if isinstance(error, BadRequest) else error
            raise BadRequest(f"parameter {name} of task {self._name}: {reason}", advice=advice) from None

    def encode(self, positional: Sequence[object], named: Mapping[str, object]) -> bytes:
        """Return the body of a job, if a worker would accept it. Raises `BadRequest`."""
        try:
            body, _ = encode(given := dict(self._sent.bind(*positional, **named).arguments))
            for name, raw in _decode_object(body).items():
                with _naming(name):
                    self._codecs[name].check(given[name], bytes(raw))
        except (TypeError, InvalidBody) as error:
            raise BadRequest(f"cannot send task {self._name}: {error}", advice="") from None
        return body

    def decode(self, message: Received, supply: Callable[[Any], object]) -> tuple[list[object], dict[str, object]]:
        """Return the arguments for a job. `supply` returns the resource of a type. Raises `InvalidBody` or `Retry`."""
        given = message.json(_OBJECT)
        if unknown := sorted(given.keys() - self._codecs.keys()):
            raise Retry(f"this worker's version of {self._name} has no parameter {unknown[0][:80]}")
        if missing := [name for name in self.required if name not in given]:
            raise InvalidBody(f"argument {missing[0]} is missing")
        values = self._defaults.copy()
        for name, raw in given.items():
            with _naming(name):
                values[name] = self._codecs[name].decode(bytes(raw))
        for name, kind in self.supplied.items():
            values[name] = message if kind is Received else supply(kind)
        return [values.pop(name) for name in self._positional], values


@contextmanager
def _naming(argument: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, RecursionError) as error:
        raise InvalidBody(f"argument {argument}: {explain(error)}") from error
