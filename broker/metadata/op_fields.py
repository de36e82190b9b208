"""Encoding and validation of an op's fields.

Most ops derive from `Encodable`: their fields are encoded in the order of declaration, and decoding validates them
against their annotations. The functions below serve ops with a nested layout, or with a field of bytes, for which
msgspec would also accept base64 text. Each returns its argument or raises `ValueError`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Self, TypeAlias

from msgspec import Meta, Struct, convert
from msgspec.structs import astuple

__all__ = [
    "I64_MAX",
    "ID_MAX",
    "QUEUE_MAX",
    "Encodable",
    "Id",
    "Natural",
    "NaturalOrNone",
    "QueueNumber",
    "Raw",
    "Scalar",
    "boolean",
    "integer",
    "scalar",
    "text",
    "texts",
]

ID_MAX = (1 << 31) - 1
QUEUE_MAX = 0xFFFF
I64_MAX = (1 << 63) - 1

Id: TypeAlias = Annotated[int, Meta(ge=1, le=ID_MAX)]
Natural: TypeAlias = Annotated[int, Meta(ge=0, le=I64_MAX)]
NaturalOrNone: TypeAlias = Annotated[int, Meta(ge=-1, le=I64_MAX)]
"""-1 means none."""
QueueNumber: TypeAlias = Annotated[int, Meta(ge=0, le=QUEUE_MAX)]
Scalar: TypeAlias = int | str | bytes
Raw: TypeAlias = Any  # a decoded CBOR value, before validation


class Encodable(Struct, frozen=True, array_like=True):
    """Base class of ops: converts to and from the list of its fields."""

    def fields(self) -> Sequence[Raw]:
        """Return the field values for CBOR, which encodes every kind of sequence as an array."""
        return astuple(self)

    @classmethod
    def read(cls, raw: Sequence[Raw]) -> Self:
        """Build an op from its fields. Raises `ValueError` if one is invalid, extra or missing, even with a default."""
        if len(raw) != len(cls.__struct_fields__):
            raise ValueError(f"expected {len(cls.__struct_fields__)} fields, got {len(raw)}")
        return convert(raw, cls)


def integer(value: Raw, low: int = 0, high: int = I64_MAX) -> int:
    if type(value) is not int or not low <= value <= high:
        raise ValueError(f"expected an integer from {low} to {high}, got {value!r:.40}")
    return value


def text(value: Raw) -> str:
    if type(value) is not str:
        raise ValueError(f"expected a string, got {value!r:.40}")
    return value


def boolean(value: Raw) -> bool:
    if type(value) is not bool:
        raise ValueError(f"expected a boolean, got {value!r:.40}")
    return value


def scalar(value: Raw) -> Scalar:
    if type(value) is int or type(value) is str or type(value) is bytes:
        return value
    raise ValueError(f"expected an integer, a string or bytes, got {value!r:.40}")


def texts(value: Raw) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise ValueError(f"expected a map, got {value!r:.40}")
    return {text(name): text(each) for name, each in value.items()}
