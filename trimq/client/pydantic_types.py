"""Types that only pydantic can validate. It is imported on first use, because it is optional."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from trimq.errors import BadRequest

__all__ = ["has_constraints", "has_nested_models", "pydantic_decoder", "type_adapter"]

_ADVICE: Final = "use a pydantic model for it, or a separate argument or field"


def pydantic_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return pydantic's JSON decoder for a type. Raises `BadRequest` if it would misread what msgspec writes."""
    for part in _parts_outside_models(kind):
        if isinstance(part, msgspec.Meta):
            raise BadRequest("msgspec.Meta is not checked beside pydantic's types", advice="use pydantic.Field")
        if isinstance(part, type) and issubclass(part, bytes | bytearray | memoryview | msgspec.Struct):
            raise BadRequest(f"{part.__name__} cannot be decoded beside pydantic's types", advice=_ADVICE)
    return type_adapter(kind).validate_json  # type: ignore[no-any-return]


def _parts_outside_models(kind: Any) -> Iterator[Any]:
    """Yield a type and all that it is made of, except the fields of pydantic's models and dataclasses."""
    pending, seen = [kind], []
    while pending:
        part = pending.pop()
        if part in seen or hasattr(part, "__pydantic_validator__"):
            continue
        seen.append(part)
        yield part
        pending += [get_origin(part), *get_args(part)]
        pending += [getattr(part, name, None) for name in ("__supertype__", "__value__")]  # a NewType, an alias
        if isinstance(part, type) and (is_dataclass(part) or issubclass(part, dict | tuple)):
            with suppress(NameError):  # pydantic reports it
                pending += get_type_hints(part, include_extras=True).values()


def type_adapter(kind: Any, **options: object) -> Any:  # Any: pydantic is optional
    try:
        pydantic = import_module("pydantic")
    except ImportError:
        raise BadRequest("its constraints need pydantic", advice="install that, or use msgspec.Meta") from None
    try:
        return pydantic.TypeAdapter(kind, **options)
    except pydantic.PydanticUserError as error:
        raise BadRequest(str(error).partition("\n")[0]) from None


def has_nested_models(kind: Any) -> bool:
    """Return whether a generic type has pydantic dataclasses or a model in a union, which msgspec cannot read."""
    parts = get_args(kind)
    models = [each for each in parts if hasattr(each, "__pydantic_validator__")]
    is_union = get_origin(kind) in (Union, UnionType) and sum(each is not NoneType for each in parts) > 1
    if any(map(is_dataclass, models)) or (models and is_union):
        return True
    return any(map(has_nested_models, parts))


def has_constraints(kind: Any, *libraries: str) -> bool:
    metadata = getattr(kind, "__metadata__", ())
    if any(type(each).__module__.startswith(libraries) for each in metadata):
        return True
    return any(has_constraints(part, *libraries) for part in get_args(kind))
