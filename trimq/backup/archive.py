"""The files of a backup: `backup.json` with everything but messages, and a file for each queue that holds some.

A queue's file is a run of chunks, each what one read gave, with the checksum of what it says about itself and of its
content:

| bytes | |
|---|---|
| 4 | `TQB1` |
| 4, 4, 4 | messages; size of their records; size as they stand here, compressed with zlib |
| 8, 8 | offset in the queue at which the chunk begins; at which the next one does |
| 4 | CRC32 of all of this and of the content |
| n | the records, as brokers store them (`trimq.message.record`) |

So an interrupted run goes on at the last whole chunk, and a damaged byte is noticed. `backup.json` is written when the
backup begins, and again with `finished` when every queue has reached its end. Delayed messages have a file of such
chunks for each broker, which is whole before there is a `backup.json`. So is `accounts.json`, which holds secrets.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import BinaryIO
from urllib.parse import quote

import msgspec

from trimq.backup.catalog import ACCOUNTS, CUTS, SCHEDULES, SUBSCRIPTIONS, SavedCatalog
from trimq.backup.cluster import BrokerLayout, QueueSpan
from trimq.errors import BadInput, BadRequest, RecordError
from trimq.message.record import unpack_record
from trimq.platform import sync_file
from trimq.wire.body.catalog import CatalogEntry

__all__ = [
    "ACCOUNTS_FILE",
    "Chunk",
    "Manifest",
    "delayed_file",
    "load",
    "load_accounts",
    "queue_file",
    "read_chunks",
    "resume",
    "store",
    "store_accounts",
    "write_chunk",
]

FORMAT = 2
"""Format 1 has no delayed messages."""
ACCOUNTS_FILE = "accounts.json"
_HEAD = Struct(">4sIIIqq")
_CRC = Struct(">I")
_MAGIC = b"TQB1"
CHUNK_BYTES_MAX = 256 << 20
"""No chunk is larger: a length above it is a damaged one."""
DAMAGED = "take the backup again, or restore without its topic (-t names the others)"


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """What `backup.json` says."""

    format: int = FORMAT
    begun: str
    """When the cut was made: the messages that there were then belong to the backup (UTC)."""
    finished: str = ""
    only: list[str] = []
    """The topics that were asked for; none: all."""
    brokers: dict[str, BrokerLayout]
    queues: list[QueueSpan]
    waiting: int = 0
    """Messages that waited for their time and are not in the backup."""
    undecided: int = 0
    """Open transactions; they are not in it either."""
    delayed: dict[str, int] = {}
    """Broker → messages that waited for their time and are in it."""
    expired: dict[str, int] = {}
    """Queue → offsets that had no message any more when they were read."""
    outdated: int = 0
    """Of these, how many are no loss: compacted away, or past their time to live. Retention took the others."""
    catalog: SavedCatalog | None = None
    """None in a backup of an earlier version, which also restores a backup with it, and ignores it."""
    accounts: int | None = None
    """How many `accounts.json` holds; None: they were not asked for."""

    @property
    def left_out(self) -> set[str]:
        """The parts of a cluster that it does not have."""
        parts = {SUBSCRIPTIONS, SCHEDULES, CUTS} if self.catalog is None else set(self.catalog.left_out)
        return parts | {ACCOUNTS} if self.accounts is None else parts

    @property
    def messages(self) -> int:
        return sum(span.count for span in self.queues) - sum(self.expired.values())


@dataclass(frozen=True, slots=True)
class Chunk:
    """Neighbouring messages of one queue."""

    first: int
    next: int
    messages: int
    records: bytes


def load(folder: Path) -> Manifest | None:
    """None when there is no backup in the folder."""
    try:
        raw = (folder / "backup.json").read_bytes()
    except FileNotFoundError:
        return None
    try:
        found = msgspec.json.decode(raw, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadInput(f"{folder / 'backup.json'} cannot be read: {error}", advice=DAMAGED) from None
    if found.format > FORMAT:
        raise BadInput(f"{folder} has format {found.format}, this version reads {FORMAT}", advice="take a newer trimq")
    if not _is_consistent(found):
        raise BadInput(f"{folder / 'backup.json'} is damaged: its queues and brokers do not match", advice=DAMAGED)
    return found


def _is_consistent(manifest: Manifest) -> bool:
    topics = {(name, topic) for name, broker in manifest.brokers.items() for topic in broker.topics}
    sizes = {str(span.place): span.count for span in manifest.queues}
    return (
        all((span.broker, span.topic) in topics and span.count >= 0 for span in manifest.queues)
        and len(sizes) == len(manifest.queues)
        and manifest.expired.keys() <= sizes.keys()
        and manifest.delayed.keys() <= manifest.brokers.keys()
        and all(each.broker in manifest.brokers for each in (manifest.catalog or SavedCatalog()).schedules)
    )


def store(folder: Path, manifest: Manifest) -> None:
    """Durable when it returns; never half of it, and never before the files that it speaks of."""
    for each in folder.rglob("*"):
        _sync(each)
    path = folder / "backup.json.new"
    with path.open("wb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(manifest), indent=1))
        file.flush()
        sync_file(file.fileno())
    path.replace(folder / "backup.json")
    _sync(folder)


def store_accounts(folder: Path, accounts: Sequence[CatalogEntry]) -> None:
    """Only its owner may read the file."""
    path = folder / ACCOUNTS_FILE
    path.unlink(missing_ok=True)
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(msgspec.json.format(msgspec.json.encode(accounts), indent=1))


def load_accounts(folder: Path, manifest: Manifest) -> list[CatalogEntry]:
    """Raises `BadInput` if the file is missing or damaged."""
    path = folder / ACCOUNTS_FILE
    try:
        accounts = msgspec.json.decode(path.read_bytes(), type=list[CatalogEntry])
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadInput(f"{path} cannot be read: {error}", advice="take the backup again") from None
    if len(accounts) != manifest.accounts:
        raise BadInput(f"{path} has {len(accounts)} accounts of {manifest.accounts}", advice="take the backup again")
    return accounts


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def queue_file(folder: Path, span: QueueSpan) -> Path:
    """Where a queue's messages stand."""
    parts = [quote(part, safe="%|") for part in (span.broker, span.topic)]
    if set(parts) & {"", ".", ".."}:
        raise BadRequest(f"{span.topic!r} at {span.broker!r} is no name of a topic and a broker")
    return folder.joinpath("messages", *parts, f"{span.queue}.trimq")


def delayed_file(folder: Path, broker: str) -> Path:
    """Where the messages stand that waited for their time at a broker."""
    return folder / "delayed" / f"{quote(broker, safe='')}.trimq"


def write_chunk(file: BinaryIO, chunk: Chunk) -> None:
    packed = zlib.compress(chunk.records, 1)
    head = _HEAD.pack(_MAGIC, chunk.messages, len(chunk.records), len(packed), chunk.first, chunk.next)
    file.write(b"".join((head, _CRC.pack(zlib.crc32(packed, zlib.crc32(head))), packed)))


def read_chunks(path: Path, *, ordered: bool = False) -> Iterator[Chunk]:
    """All chunks of a file; none when there is no file. Raises `BadInput` at the first damaged one.

    `ordered` also validates the offsets of the records, which ascend in a queue's file but not among delayed messages.
    """
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    with file:
        while (chunk := _read_chunk(file, path, ordered=ordered)) is not None:
            yield chunk


def _read_chunk(file: BinaryIO, path: Path, *, ordered: bool) -> Chunk | None:
    at = file.tell()
    head = file.read(_HEAD.size + _CRC.size)
    if not head:
        return None
    if len(head) == _HEAD.size + _CRC.size:
        magic, messages, size, packed_size, first, following = _HEAD.unpack_from(head)
        if magic == _MAGIC and size <= CHUNK_BYTES_MAX and packed_size <= CHUNK_BYTES_MAX:
            packed = file.read(packed_size)
            if _CRC.unpack_from(head, _HEAD.size)[0] == zlib.crc32(packed, zlib.crc32(head[: _HEAD.size])):
                with suppress(zlib.error, RecordError):
                    chunk = Chunk(first, following, messages, _inflate(packed, size))
                    if _matches_header(chunk, ordered=ordered):
                        return chunk
    raise BadInput(f"{path} is damaged, or ends in the middle, at byte {at}", advice=DAMAGED)


def _inflate(packed: bytes, size: int) -> bytes:
    """Decompress exactly `size` bytes, and never allocate more. Raises `zlib.error`."""
    inflater = zlib.decompressobj()
    records = inflater.decompress(packed, size + 1)
    if len(records) != size or not inflater.eof or inflater.unused_data:
        raise zlib.error(f"not a stream of {size} bytes")
    return records


def _matches_header(chunk: Chunk, *, ordered: bool) -> bool:
    """Count the records and validate each. Raises `RecordError`."""
    at, count, lowest = 0, 0, chunk.first
    while at < len(chunk.records):
        record = unpack_record(chunk.records, at)
        if ordered and not lowest <= record.queue_offset < chunk.next:
            return False
        at, count, lowest = at + record.size, count + 1, record.queue_offset + 1
    return count == chunk.messages <= chunk.next - chunk.first


def resume(path: Path, first: int) -> tuple[int, int]:
    """The offset at which an interrupted run goes on, and the messages that are there; cuts off half a chunk."""
    at, messages, size = first, 0, 0
    try:
        file = path.open("r+b")
    except FileNotFoundError:
        return at, messages
    with file:
        try:
            while (chunk := _read_chunk(file, path, ordered=True)) is not None:
                at, messages, size = chunk.next, messages + chunk.messages, file.tell()
        except BadInput:
            file.truncate(size)
    return at, messages
