"""Types that only pydantic can validate. It is imported on first use, because it is optional."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from importlib import import_module
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, Union, get_args, get_origin
from uuid import UUID

from trimq.errors import BadRequest

__all__ = [
    "has_constraints",
    "has_nested_models",
    "has_pydantic_scalars",
    "is_pydantic_scalar",
    "pydantic_decoder",
    "scalar_adapter",
    "type_adapter",
]

_CONTAINERS: Final = (Union, UnionType, list, tuple, set, frozenset, dict, Sequence, Mapping, Set)
_SCALARS: Final = (NoneType, int, float, str, Decimal, UUID, date, time, timedelta, Enum, PurePath)


def pydantic_decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return pydantic's JSON decoder for a type. Raises `BadRequest` if it cannot check all of it."""
    if has_constraints(kind, "msgspec"):
        raise BadRequest("msgspec.Meta is not checked beside pydantic's types", advice="use pydantic.Field")
    _check_parts(kind)
    return type_adapter(kind).validate_json  # type: ignore[no-any-return]


def _check_parts(kind: Any) -> None:
    """Raise `BadRequest` for a part that pydantic may not read as msgspec has written it, such as bytes in base64."""
    origin = get_origin(kind)
    if origin is Literal or hasattr(origin or kind, "__pydantic_validator__") or is_pydantic_scalar(kind):
        return
    if origin is Annotated or isinstance(kind, NewType):
        _check_parts(kind.__supertype__ if isinstance(kind, NewType) else kind.__origin__)
    elif (origin or kind) in _CONTAINERS:
        for part in get_args(kind):
            _check_parts(part)
    elif kind not in (Any, None, ...) and not (isinstance(kind, type) and issubclass(kind, _SCALARS)):
        raise BadRequest(
            f"{getattr(kind, '__name__', kind)} cannot be decoded beside pydantic's types",
            advice="use a pydantic model for it, or a separate argument or field",
        )


def type_adapter(kind: Any, **options: object) -> Any:  # Any: pydantic is optional
    try:
        pydantic = import_module("pydantic")
    except ImportError:
        raise BadRequest("its constraints need pydantic", advice="install that, or use msgspec.Meta") from None
    try:
        return pydantic.TypeAdapter(kind, **options)
    except pydantic.PydanticUserError as error:
        raise BadRequest(str(error).partition("\n")[0]) from None


def is_pydantic_scalar(kind: object) -> bool:
    """Return whether this is one of pydantic's classes for single values, such as `HttpUrl`, and not a secret."""
    if not isinstance(kind, type) or hasattr(kind, "__pydantic_validator__") or hasattr(kind, "get_secret_value"):
        return False
    is_pydantics = any(base.__module__.startswith("pydantic") for base in kind.__mro__)
    return is_pydantics and (hasattr(kind, "__get_pydantic_core_schema__") or kind.__name__.endswith("Url"))


@lru_cache(maxsize=512)
def scalar_adapter(kind: type) -> Any:  # Any: pydantic is optional
    return type_adapter(kind)


def has_pydantic_scalars(kind: Any) -> bool:
    """Return whether a type is or has one. msgspec cannot read those that yield another class, as `EmailStr` does."""
    if get_origin(kind) is Annotated:
        return has_pydantic_scalars(kind.__origin__)
    return is_pydantic_scalar(kind) or any(map(has_pydantic_scalars, get_args(kind)))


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
