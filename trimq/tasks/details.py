"""What JSON leaves out of a value: the zones of its times, and which fields of its pydantic models are unset.

These details travel beside the JSON, so a reader that does not know them still gets the value. They have the shape of
the value, and a part that a reader's version of the type lacks is skipped.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Iterable, Sequence
from datetime import datetime, time, tzinfo
from functools import lru_cache
from typing import Any, Final, TypeAlias

import msgspec

from trimq.logs import library_log

__all__ = ["Details", "Entries", "Fields", "Items", "in_fixed_order", "items_of", "pack", "restore", "unpack"]

log = library_log(__name__)

READABLE_MAX: Final = 256
"""Longer details are compressed."""


class Fields(msgspec.Struct, frozen=True, array_like=True, tag="fields"):
    """The details of a dataclass or a model."""

    unset: tuple[str, ...]
    parts: tuple[tuple[str, Details], ...]


class Items(msgspec.Struct, frozen=True, array_like=True, tag="items"):
    """The details of a collection. Most items have the same ones."""

    distinct: tuple[Details, ...]
    order: tuple[int, ...]
    """For each item, an index into `distinct`."""


class Entries(msgspec.Struct, frozen=True, array_like=True, tag="entries"):
    """The details of a dictionary."""

    keys: Items | None
    values: Items | None


Details: TypeAlias = Fields | Items | Entries | str | None
"""Text is the name of a time zone, and None means that the JSON says everything."""


def items_of(details: Sequence[Details]) -> Items | None:
    if not any(details):
        return None
    indexes: dict[Details, int] = {}
    order = tuple(indexes.setdefault(each, len(indexes)) for each in details)
    return Items(tuple(indexes), order)


def in_fixed_order(items: Iterable[object]) -> list[object]:
    """Return the items of a set in an order that is the same in every process."""
    return sorted(items, key=repr)


def pack(details: Details, encoded: bytes) -> str:
    """Return details as text, or "" if there are none. It begins with a checksum of the JSON that they describe."""
    if details is None:
        return ""
    text = msgspec.json.encode(details)
    if len(text) > READABLE_MAX:
        text = b64encode(zlib.compress(text))
    return f"{zlib.crc32(encoded):08x} {text.decode()}"


def unpack(packed: str, encoded: bytes) -> Details:
    """Reverse `pack`. Return None if the JSON has been edited since, as a redrive may do. Raises `ValueError`."""
    checksum, _, text = packed.partition(" ")
    if not packed or checksum != f"{zlib.crc32(encoded):08x}":
        return None
    try:
        plain = text if text.startswith(("[", '"')) else zlib.decompress(b64decode(text))
        details: Details = msgspec.json.decode(plain, type=Details)
    except (ValueError, zlib.error) as error:
        raise ValueError(f"the list of time zones and unset fields is invalid: {error}") from None
    return details


def restore(value: Any, details: Details) -> Any:
    """Return a value that has just been decoded, with its details. Objects in it are changed in place."""
    if details is None:
        return value
    if isinstance(details, str):
        return _in_zone(value, details) if isinstance(value, datetime | time) else value
    if isinstance(details, Fields):
        _restore_fields(value, details)
    elif isinstance(details, Items):
        return _restore_collection(value, details)
    elif isinstance(value, dict):
        keys = _restore_items(list(value), details.keys)
        values = _restore_items(list(value.values()), details.values)
        value.clear()
        for key, part in zip(keys, values, strict=True):
            value[key] = part
    return value


def _restore_fields(value: Any, details: Fields) -> None:
    if details.unset and hasattr(value, "__pydantic_fields_set__"):
        value.__pydantic_fields_set__.difference_update(details.unset)
    for name, inner in details.parts:
        if name.startswith("__"):  # no field, and it could lead out of the value
            continue
        part = getattr(value, name, None)
        restored = restore(part, inner)
        if restored is part:
            continue
        if isinstance(value, msgspec.Struct):
            msgspec.structs.force_setattr(value, name, restored)
        else:
            object.__setattr__(value, name, restored)  # it may be frozen, and pydantic would mark the field as set


def _restore_collection(value: Any, details: Items) -> Any:
    if isinstance(value, set | frozenset):
        return type(value)(_restore_items(in_fixed_order(value), details))
    if isinstance(value, tuple):
        return tuple.__new__(type(value), _restore_items(value, details))  # also a named tuple
    if isinstance(value, list | deque):
        items = _restore_items(list(value), details)
        value.clear()
        value.extend(items)
    return value


def _restore_items(items: Sequence[object], details: Items | None) -> Sequence[object]:
    if details is None or len(details.order) != len(items):
        return items
    by_index = dict(enumerate(details.distinct))
    return list(map(restore, items, map(by_index.get, details.order)))


@lru_cache(maxsize=1024)
def _zone(name: str) -> tzinfo | None:
    from zoneinfo import ZoneInfo  # on first use, because it loads `sysconfig`

    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        log.warning("times arrive without a zone that is unknown here: install tzdata", extra={"zone": name[:80]})
        return None


def _in_zone(value: datetime | time, name: str) -> datetime | time:
    zone = _zone(name)
    if zone is None:
        return value
    if isinstance(value, time) or value.tzinfo is None:
        return value.replace(tzinfo=zone)
    for fold in 0, 1:  # a conversion would move a time that a clock change skips
        zoned = value.replace(tzinfo=zone, fold=fold)
        if zoned.utcoffset() == value.utcoffset():
            return zoned
    return value.astimezone(zone)  # the sender has other rules for this zone
