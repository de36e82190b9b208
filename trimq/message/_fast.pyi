"""Type stubs for the optional compiled module `_fast.pyx`."""

from array import array
from collections.abc import Callable, Mapping
from typing import Any

from trimq.message.record import Buffer, Record, RecordHead

def walk(
    records: Buffer,
    topic_id: Callable[[bytes], int],
    key_seed: Callable[[int], int],
    code_of: Callable[[bytes], int],
    timer_topic: bytes,
) -> tuple[Any, ...] | None:
    """Return the fields of `Columns`, or None if the records need the general Python implementation."""

def get_property(raw: bytes, name: bytes) -> bytes | None:
    """See `trimq.message.properties.get_in_python`."""

def without_properties(raw: bytes, *names: bytes) -> bytes:
    """See `trimq.message.properties.without_in_python`."""

def updated_properties(raw: bytes, values: Mapping[bytes, bytes]) -> bytes:
    """See `trimq.message.properties.updated_in_python`."""

def parse_properties(raw: str | bytes | memoryview) -> dict[str, str]:
    """See `trimq.message.properties.parse_in_python`."""

def ordinary_heads(data: Buffer, head_class: type[RecordHead]) -> list[RecordHead] | None: ...
def unpack_ordinary(data: bytes, record: type[Record], crc32: Callable[[Buffer], int]) -> list[Record] | None:
    """See `trimq.message.record.unpack_records_in_python`. Returns None for a corrupt record or another layout."""

IdTable: Any
"""See `broker.metadata.id_window.PlainIdTable`."""

def sorted_hashes(hashes: array[int]) -> array[int]:
    """See `broker.store.key_index.sort_hashes_in_python`."""

def sorted_entries(hashes: array[int], seconds: array[int], positions: array[int]) -> bytes:
    """See `broker.store.key_index.sort_entries_in_python`."""

def split_frames(data: bytes, least: int, most: int) -> tuple[list[bytes], int]:
    """Return the leading complete frames whose lengths are within the bounds, and the offset at which they end."""
