"""Lets a pydantic model read its own JSON.

A model writes a field under its serialization alias, but validates it under its validation alias or its name. Where the
two differ, the key is renamed before validation. Values are copied as raw JSON, so that numbers keep their precision.

msgspec writes a pydantic dataclass, under its field names, unless it is inside a model. Where pydantic reads it, those
keys are renamed too: `by_name` says so.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, is_dataclass, replace
from functools import lru_cache
from itertools import repeat
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import Raw

__all__ = ["exchanges_keys", "has_write_only_keys", "unreadable_fields", "validates_raw_input", "with_readable_keys"]


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    written: str
    """The key that serialization uses."""
    read: str
    """A key that validation accepts."""
    kind: Any
    allows_extra: bool = True
    """Whether the written key may stay, for a validator that reads it."""
    in_dataclass: bool = False
    is_lost: bool = False
    """Whether its own class ignores the written key, and silently takes the default."""


def has_write_only_keys(kind: Any, *, by_name: bool = False) -> bool:
    """Return whether a type contains, at any depth, a field that is not read under the key that it is written with."""
    fields = [field for part in _parts(kind, _declared_fields) for field in _declared_fields(part)]
    if by_name and any(field.in_dataclass and field.name != field.read for field in fields):
        return True
    return any(field.written != field.read for field in fields)


def unreadable_fields(kind: Any) -> list[str]:
    """Return the fields, at any depth, that arrive with their defaults if a type reads its own JSON."""
    parts = _parts(kind, _fields)
    return [f"{part.__name__}.{field.name}" for part in parts for field in _fields(part) if field.is_lost]


def validates_raw_input(kind: Any) -> bool:
    """Return whether a type contains a class whose own code sees the keys before pydantic does."""
    for part in _parts(kind, _declared_fields):
        if (own := getattr(part, "__pydantic_decorators__", None)) is not None:
            validators = own.model_validators | own.root_validators | own.field_validators | own.validators
            if any(each.info.mode != "after" for each in validators.values()):
                return True
            if getattr(part, "__pydantic_custom_init__", False):
                return True
    return False


@lru_cache(maxsize=512)
def exchanges_keys(kind: Any) -> bool:
    """Return whether a type is read by field names, and has fields that write each other's: no reader could tell."""
    classes = [_fields(part) for part in _parts(kind, _fields)]
    return all(field.read == field.name for fields in classes for field in fields) and any(
        {field.written for field in fields} == {field.read for field in fields}
        and any(field.written != field.read for field in fields)
        for fields in classes
    )


def _parts(kind: Any, fields_of: Callable[[Any], tuple[_Field, ...]]) -> Iterator[Any]:
    """Yield a type, and each type that it contains."""
    pending, seen = [kind], []
    while pending:
        kind = _unwrapped(pending.pop())
        if kind not in seen:
            seen.append(kind)
            yield kind
            pending += [*get_args(kind), *(field.kind for field in fields_of(kind))]


def with_readable_keys(kind: Any, body: bytes, *, by_name: bool) -> bytes:
    """Rename the keys that `kind` writes to those that it reads. Invalid JSON is left for the decoder to report."""
    try:
        return bytes(_renamed(kind, Raw(body.strip()), by_name))
    except (msgspec.DecodeError, RecursionError):
        return body


def _renamed(kind: Any, value: Raw, by_name: bool) -> Raw:
    opening = bytes(memoryview(value)[:1])
    if opening not in (b"{", b"["):
        return value
    kind = _unwrapped(kind)
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):
        return _renamed(_closest_member(arguments, value, by_name), value, by_name)
    if opening == b"{" and _declared_fields(kind):
        members = msgspec.json.decode(value, type=dict[str, Raw])
        fields = _fields_as_written(kind, members, by_name)
        return Raw(msgspec.json.encode(_renamed_members(fields, members, by_name)))
    if opening == b"{" and len(arguments) == 2 and _is_mapping(kind):
        members = msgspec.json.decode(value, type=dict[str, Raw])
        return Raw(msgspec.json.encode({key: _renamed(arguments[1], item, by_name) for key, item in members.items()}))
    if opening == b"[" and arguments:
        items = msgspec.json.decode(value, type=list[Raw])
        is_record = origin is tuple and ... not in arguments and len(arguments) == len(items)
        kinds = arguments if is_record else arguments[:1] * len(items)
        return Raw(msgspec.json.encode(list(map(_renamed, kinds, items, repeat(by_name)))))
    return value


def _renamed_members(fields: list[_Field], members: dict[str, Raw], by_name: bool) -> dict[str, Raw]:
    written, read = {field.written for field in fields}, {field.read for field in fields}
    if not members.keys().isdisjoint(written - read):  # otherwise it is readable as it is
        moving = [f for f in fields if f.written in members and (f.read in written or f.read not in members)]
        moved = {field.read: members[field.written] for field in moving}
        for field in moving:
            if field.written in read or not field.allows_extra:
                members.pop(field.written, None)
        members |= moved
    for field in fields:
        if field.read in members:
            members[field.read] = _renamed(field.kind, members[field.read], by_name)
    return members


def _closest_member(members: tuple[Any, ...], value: Raw, by_name: bool) -> Any:
    """Return the member of a union that has most in common with the value."""
    decoded = msgspec.json.decode(value)
    if not isinstance(decoded, dict):
        lists = (member for member in members if get_args(_unwrapped(member)) and not _is_mapping(member))
        return next((member for member in lists if has_write_only_keys(member, by_name=by_name)), Any)

    def likeness(member: Any) -> tuple[bool, int, bool, int]:
        fields = _fields_as_written(_unwrapped(member), decoded, by_name)
        present = [(field, key) for field in fields for key in {field.written, field.read} & decoded.keys()]
        fits = all(_allows(field.kind, decoded[key]) for field, key in present) and bool(fields or _is_mapping(member))
        return fits, len(present), _is_mapping(member), len(present) - len(fields)

    return max(members, key=likeness)


def _allows(kind: Any, value: object) -> bool:
    """Return False if a `Literal`, such as a discriminator, rules the value out."""
    choices = [getattr(choice, "value", choice) for choice in get_args(kind)]
    return get_origin(kind) is not Literal or value in choices


def _is_mapping(kind: Any) -> bool:
    origin = get_origin(_unwrapped(kind))
    return isinstance(origin, type) and issubclass(origin, Mapping)


def _unwrapped(kind: Any) -> Any:
    """Look through `Annotated`, a `type` statement and pydantic's `RootModel`."""
    if get_origin(kind) is Annotated:
        return _unwrapped(get_args(kind)[0])
    if getattr(kind, "__pydantic_root_model__", False):
        return _unwrapped(kind.model_fields["root"].annotation)
    return getattr(kind, "__value__", kind)


def _fields_as_written(kind: Any, keys: Collection[str], by_name: bool) -> list[_Field]:
    """Return a type's fields, with the keys under which one JSON object has them, and without type variables."""
    given = dict(zip(getattr(get_origin(kind), "__parameters__", ()), get_args(kind), strict=False))
    fields = []
    for field in _declared_fields(kind):
        if given:
            field = replace(field, kind=_substituted(field.kind, given))
        if by_name and field.in_dataclass and field.name in keys:
            field = replace(field, written=field.name)
        fields.append(field)
    return fields


def _substituted(kind: Any, given: Mapping[Any, Any]) -> Any:
    if isinstance(kind, TypeVar):
        return given.get(kind, kind)
    variables = getattr(kind, "__parameters__", ()) if get_args(kind) else ()
    return kind[tuple(given.get(each, each) for each in variables)] if variables else kind


def _declared_fields(kind: Any) -> tuple[_Field, ...]:
    """Return the fields of a class, also of `Box` for `Box[Order]`."""
    return _fields(get_origin(kind) or kind)


def _fields(kind: Any) -> tuple[_Field, ...]:
    return _class_fields(kind) if isinstance(kind, type) else ()


@lru_cache(maxsize=512)
def _class_fields(kind: Any) -> tuple[_Field, ...]:
    if infos := getattr(kind, "model_fields", None) or getattr(kind, "__pydantic_fields__", None):
        return tuple(_pydantic_fields(kind, infos))
    try:  # a dataclass, a TypedDict or a Struct, which may contain models
        return tuple(_Field(name, name, name, hint) for name, hint in get_type_hints(kind).items())
    except NameError:
        return ()


def _pydantic_fields(kind: Any, infos: Mapping[str, Any]) -> Iterator[_Field]:
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    for name, info in infos.items():
        alias = info.validation_alias if config.get("validate_by_alias", True) else None
        accepted = [key for key in getattr(alias, "choices", [alias or name]) if isinstance(key, str)]
        if config.get("populate_by_name") or config.get("validate_by_name"):
            accepted.append(name)
        written = info.serialization_alias or name
        # A field without a serialization alias could never be read from its own JSON. Its name may be a foreign key.
        read = accepted[0] if accepted and written not in accepted and written != name else written
        allows_extra = config.get("extra") in (None, "ignore")
        is_lost = read not in accepted and not (info.is_required() or info.exclude)
        yield _Field(name, written, read, info.annotation, allows_extra, is_dataclass(kind), is_lost)
