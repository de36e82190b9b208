"""Encoding of objects as JSON message bodies, with msgspec or a pydantic model's own methods."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, Final, NewType

import msgspec

from trimq.client.aliases import (
    exchanges_keys,
    has_write_only_keys,
    unreadable_fields,
    validates_raw_input,
    with_readable_keys,
)
from trimq.client.pydantic_types import has_nested_models, is_pydantic_scalar, pydantic_decoder, scalar_adapter
from trimq.errors import BadRequest
from trimq.logs import library_log

__all__ = ["CONTENT_TYPE", "JSON", "check_decodable", "decoder", "encode", "encode_value", "explain", "with_aliases"]

log = library_log(__name__)

CONTENT_TYPE: Final = "contentType"
"""The property that holds a body's media type."""
JSON: Final = "application/json"
_JSON_VALUES: Final[tuple[object, ...]] = ({}, [], "", 0)
_TEXT_LIKE: Final = (PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)


def _is_scalar(kind: object) -> bool:
    """Return whether this is a class that msgspec does not know, and that JSON holds as text or as a number."""
    return isinstance(kind, type) and issubclass(kind, (str, int, float, *_TEXT_LIKE))


def _is_lazy_text(value: object) -> bool:
    """Return whether this is one of Django's lazy strings, such as a translation."""
    return type(value).__module__ == "django.utils.functional" and hasattr(type(value), "casefold")


def _scalar_to_builtin(value: Any) -> object:
    if isinstance(value, _TEXT_LIKE) or _is_lazy_text(value):
        value = str(value)
    if isinstance(value, str):
        return str.__str__(value)  # `str` would call a subclass's method, which may return the subclass
    if isinstance(value, int) and not isinstance(value, bool):  # msgspec passes on a bool that is a key
        return int(value)
    if isinstance(value, float):
        return float(value)
    if is_pydantic_scalar(value.__class__):
        return msgspec.Raw(scalar_adapter(value.__class__).dump_json(value))
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def _scalar_from_builtin(kind: Any, value: object) -> object:
    if not _is_scalar(kind):
        raise NotImplementedError(f"cannot decode JSON into {kind!r}")
    written_as = next((base for base in (int, float) if issubclass(kind, base)), str)
    return kind(msgspec.convert(value, written_as))


def _to_builtin(value: Any) -> object:
    if not _is_pydantic(type(value)):
        return _scalar_to_builtin(value)
    _warn_of_unreadable(value.__class__)
    try:
        return msgspec.Raw(value.model_dump_json(by_alias=not exchanges_keys(value.__class__)))
    except TypeError:  # the class overrides the method, and decides about aliases itself
        return msgspec.Raw(value.model_dump_json())


@lru_cache(maxsize=512)
def _warn_of_unreadable(kind: Any) -> None:
    if (fields := unreadable_fields(kind)) and not validates_raw_input(kind):
        log.warning(
            "a model that reads its own JSON gets the default of a field with only a validation_alias: "
            "use alias, or set populate_by_name",
            extra={"fields": ", ".join(fields)},
        )


def _from_builtin(kind: Any, value: object) -> object:
    return _converter(kind)(value)


@lru_cache(maxsize=512)
def _converter(kind: Any) -> Callable[[object], object]:
    """Return the function that turns decoded JSON into a class that msgspec does not know."""
    if _is_pydantic(kind):
        return partial(_validated, kind.model_validate_json)
    if is_pydantic_scalar(kind):
        return partial(_validated, scalar_adapter(kind).validate_json)
    if _is_json_base(kind):
        return lambda value: value if isinstance(value, kind) else _scalar_from_builtin(kind, value)
    return partial(_scalar_from_builtin, kind)


def _validated(validate: Callable[[bytes], object], value: object) -> object:
    try:
        return validate(msgspec.json.encode(value))
    except ValueError as error:
        raise ValueError(explain(error)) from error


def _is_json_base(kind: Any) -> bool:
    """Return whether a decoded JSON value can be an instance of this class, such as `object` or `Iterable`."""
    try:
        return any(isinstance(value, kind) for value in _JSON_VALUES)
    except TypeError:  # not a class
        return False


def _is_pydantic(kind: object) -> bool:
    return hasattr(kind, "model_validate_json") or hasattr(kind, "model_dump_json")


_encoder = msgspec.json.Encoder(enc_hook=_to_builtin)


def encode(body: object) -> tuple[bytes, str | None]:
    """Return a body's bytes, and a content type if it is an object. Raises `BadRequest`."""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body), None
    if body is None:
        raise BadRequest("the body is None", advice='pass b"" for an empty message')
    try:
        if isinstance(body, str):
            return body.encode(), None
        if _is_lazy_text(body):
            return str(body).encode(), None
        if type(body).__module__.startswith("trimq."):
            raise TypeError(f"{type(body).__name__} is one of trimq's own classes")
        return _encoder.encode(body), JSON
    except (TypeError, ValueError, RecursionError) as error:
        raise BadRequest(
            f"cannot encode the body: {error}",
            advice="send bytes, text, a dict, a list, a dataclass, or a msgspec or pydantic model",
        ) from error


def encode_value(value: object) -> bytes:
    """Return any value as JSON, also text and None. Raises `BadRequest`."""
    return encode([value])[0][1:-1]


def explain(error: BaseException) -> str:
    """Describe a validation error. pydantic's own text quotes the input, which differs each time and may be private."""
    if not (type(error).__module__.startswith("pydantic") and hasattr(error, "errors")):
        return str(error)
    return "; ".join(f"{'.'.join(map(str, each['loc'])) or 'the value'}: {each['msg']}" for each in error.errors())


@lru_cache(maxsize=512)
def decoder(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes JSON and validates it as `kind`, raising `ValueError` on a mismatch."""
    if hasattr(kind, "model_validate_json"):
        return with_aliases(kind, kind.model_validate_json, by_name=False)
    if hasattr(kind, "__pydantic_validator__"):  # a pydantic dataclass
        return with_aliases(kind, kind.__pydantic_validator__.validate_json, by_name=True)
    try:
        validate = msgspec.json.Decoder(kind, dec_hook=_from_builtin).decode
    except TypeError:
        if not has_nested_models(kind):
            raise
        return with_aliases(kind, pydantic_decoder(kind), by_name=True)
    return with_aliases(kind, validate, by_name=False)


def with_aliases(kind: Any, validate: Callable[[bytes], Any], *, by_name: bool) -> Callable[[bytes], Any]:
    """Make a decoder read the keys that the models in `kind` write under other names.

    `by_name` is for a decoder of pydantic's that gets dataclasses which msgspec has written.
    """
    if not has_write_only_keys(kind, by_name=by_name):
        return validate
    may_translate_keys = validates_raw_input(kind)

    def decode(body: bytes) -> Any:
        try:
            return validate(with_readable_keys(kind, body, by_name=by_name))
        except Exception:
            if may_translate_keys:  # otherwise it would ignore the invalid value, and use the field's default
                with suppress(Exception):
                    return validate(body)
            raise

    return decode


def check_decodable(kind: Any, *, may_be_scalar: bool = False) -> None:
    """Raise `BadRequest` if `kind` is a class that JSON cannot be decoded into.

    A class such as `Path` needs `may_be_scalar`, because as a handler's parameter it means a resource.
    """
    import msgspec.inspect

    decoder(kind)
    while isinstance(kind, NewType) or hasattr(kind, "__metadata__"):
        kind = kind.__supertype__ if isinstance(kind, NewType) else kind.__origin__
    if _is_json_base(kind) or _is_pydantic(kind) or hasattr(kind, "__pydantic_validator__") or has_nested_models(kind):
        return
    if may_be_scalar and _is_scalar(kind):
        return
    found = msgspec.inspect.type_info(kind)
    if isinstance(found, msgspec.inspect.CustomType) and found.cls is kind:
        raise BadRequest(
            f"cannot decode JSON into {kind.__name__}",
            advice="make it a dataclass, a TypedDict, or a msgspec or pydantic model",
        )
