"""The compiled loops, where there are any (`_fast.pyx`)."""

from array import array
from collections.abc import Callable, Mapping
from typing import Any

from trimq.message.record import Buffer, Record

def walk(
    records: Buffer,
    topic_id: Callable[[bytes], int],
    key_seed: Callable[[int], int],
    code_of: Callable[[bytes], int],
    timer_topic: bytes,
) -> tuple[Any, ...] | None:
    """The fields of `Columns`, or None when the careful walk has to say what is there."""

def get_property(raw: bytes, name: bytes) -> bytes | None:
    """See `trimq.message.properties.get_plainly`."""

def without_properties(raw: bytes, *names: bytes) -> bytes:
    """See `trimq.message.properties.without_plainly`."""

def updated_properties(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """See `trimq.message.properties.updated_plainly`."""

def parse_properties(raw: str | bytes | memoryview) -> dict[str, str]:
    """See `trimq.message.properties.parse_plainly`."""

def unpack_ordinary(data: bytes, record: type[Record], crc32: Callable[[Buffer], int]) -> list[Record] | None:
    """See `trimq.message.record.unpack_records_plainly`. None if a record is damaged, or has another layout."""

IdTable: Any
"""See `broker.metadata.id_window.PlainIdTable`."""

def sorted_hashes(hashes: array[int]) -> array[int]:
    """See `broker.store.key_index.sort_hashes_plainly`."""

def sorted_entries(hashes: array[int], seconds: array[int], positions: array[int]) -> bytes:
    """See `broker.store.key_index.sort_entries_plainly`."""

def split_frames(data: bytes, least: int, most: int) -> tuple[list[bytes], int]:
    """The whole frames at the beginning, as far as their lengths are within the bounds, and where they end."""
