"""The file format of a backup: `backup.json` with the metadata, and one file per non-empty queue.

A queue's file is a sequence of chunks. Each holds the result of one read, with a checksum over its header and content:

| bytes | field |
|---|---|
| 4 | `TQB1` |
| 4, 4, 4 | number of messages; size of their records; size after zlib compression |
| 8, 8 | queue offset at which this chunk starts; at which the next one starts |
| 4 | CRC32 of the fields above and the content |
| n | the compressed records, in the brokers' format (`trimq.message.record`) |

So an interrupted run resumes after the last complete chunk, and corruption is detected. `backup.json` is written when
the backup starts, and again with `finished` when every queue has been saved. Delayed messages are saved in one file of
such chunks per broker. These files and `accounts.json`, which contains secrets, are complete before `backup.json` is
first written.
"""

from __future__ import annotations

import zlib
from collections.abc import Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import BinaryIO, Literal
from urllib.parse import quote

import msgspec

from trimq.backup.catalog import ACCOUNTS, SAVEPOINTS, SCHEDULES, SUBSCRIPTIONS, SavedCatalog
from trimq.backup.cluster import BrokerLayout, QueueSpan
from trimq.errors import BadInput, BadRequest, RecordError
from trimq.message.record import unpack_record
from trimq.platform import make_private_directory, open_private, sync_file, sync_path
from trimq.plural import plural
from trimq.wire.body.catalog import CatalogEntry
from trimq.wire.body.topic_config import CLEANUP_POLICY

__all__ = [
    "ACCOUNTS_FILE",
    "Chunk",
    "Manifest",
    "delayed_file",
    "load",
    "load_accounts",
    "open_chunks",
    "queue_file",
    "read_chunks",
    "resume",
    "store",
    "store_accounts",
    "write_chunk",
]

FORMAT = 2
"""Format 1 has no delayed messages, and comes from brokers that did not compact."""
ACCOUNTS_FILE = "accounts.json"
_HEAD = Struct(">4sIIIqq")
_CRC = Struct(">I")
_MAGIC = b"TQB1"
CHUNK_BYTES_MAX = 256 << 20
"""The maximum chunk size. A larger length field indicates corruption."""
DAMAGED = "make a new backup"


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `backup.json`."""

    format: int = FORMAT
    begun: str
    """The time of the snapshot (UTC). The backup contains the messages that existed then."""
    finished: str = ""
    only: list[str] = []
    """The topics that were requested, or empty for all."""
    brokers: dict[str, BrokerLayout]
    queues: list[QueueSpan]
    identities: dict[str, tuple[int, str]] = {}
    """Queue → its identity at the snapshot (`trimq.backup.identity`), if it has messages."""
    waiting: int = 0
    """The number of delayed messages that are not in the backup."""
    undecided: int = 0
    """The number of open transactions, which are not in the backup either."""
    delayed: dict[str, int] = {}
    """Broker → number of delayed messages in the backup."""
    expired: dict[str, int] = {}
    """Queue → number of offsets whose message no longer existed when it was read."""
    outdated: int = 0
    """How many of `expired` were compacted away or past their time to live. Retention deleted the rest."""
    catalog: SavedCatalog | None = None
    """None in backups from older versions, which ignore this field when they restore."""
    accounts: int | None = None
    """The number of accounts in `accounts.json`, or None if accounts were not requested."""
    accounts_checksum: int | None = None
    checksum: int | None = None
    """Of the other fields, as they are in the file. Backups from older versions have neither checksum."""

    @property
    def left_out(self) -> set[str]:
        """The kinds of cluster metadata that the backup does not include."""
        parts = {SUBSCRIPTIONS, SCHEDULES, SAVEPOINTS} if self.catalog is None else set(self.catalog.left_out)
        return parts | {ACCOUNTS} if self.accounts is None else parts

    @property
    def messages(self) -> int:
        return sum(span.count for span in self.queues) - sum(self.expired.values())


@dataclass(frozen=True, slots=True)
class Chunk:
    """Consecutive messages of one queue."""

    first: int
    next: int
    messages: int
    records: bytes


def load(folder: Path) -> Manifest | None:
    """Read a backup's manifest, or return None if the folder has no backup."""
    try:
        raw = (folder / "backup.json").read_bytes()
    except FileNotFoundError:
        return None
    try:
        found = msgspec.json.decode(raw, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadInput(f"cannot read {folder / 'backup.json'}: {error}", advice=DAMAGED) from None
    if found.format > FORMAT:
        raise BadInput(
            f"{folder} has backup format {found.format}, but this version supports up to {FORMAT}",
            advice="upgrade trimq",
        )
    if not _is_consistent(found):
        raise BadInput(f"{folder / 'backup.json'} is corrupt: its queues and brokers do not match", advice=DAMAGED)
    if found.checksum not in (None, _checksum(raw)):
        raise BadInput(
            f"{folder / 'backup.json'} is corrupt: its checksum does not match",
            advice="make a new backup, or remove the field `checksum` if you have edited the file",
        )
    if found.format == 1:
        for broker in found.brokers.values():
            for config in broker.topics.values():
                config.attributes.pop(CLEANUP_POLICY, None)  # it had no effect, so messages may lack keys
    return found


def _checksum(raw: bytes) -> int:
    """Return the CRC32 of a JSON file's values, whatever its layout and the order of its keys."""
    values = msgspec.json.decode(raw)
    if isinstance(values, dict):
        values.pop("checksum", None)
    return zlib.crc32(msgspec.json.encode(values, order="sorted"))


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
    """Write the manifest atomically and durably, after syncing the files that it refers to."""
    for written in folder.rglob("*"):
        sync_path(written)
    path = folder / "backup.json.new"
    manifest = msgspec.structs.replace(manifest, checksum=_checksum(msgspec.json.encode(manifest)))
    with open(path, "wb", opener=open_private) as file:
        file.write(msgspec.json.format(msgspec.json.encode(manifest), indent=1))
        file.flush()
        sync_file(file.fileno())
    path.replace(folder / "backup.json")
    sync_path(folder)


def store_accounts(folder: Path, accounts: Sequence[CatalogEntry]) -> int:
    """Write the accounts to a new file that only its owner can read, and return their checksum."""
    raw = msgspec.json.format(msgspec.json.encode(accounts), indent=1)
    with open(folder / ACCOUNTS_FILE, "xb", opener=open_private) as file:
        file.write(raw)
    return _checksum(raw)


def load_accounts(folder: Path, manifest: Manifest) -> list[CatalogEntry]:
    """Read a backup's accounts. Raises `BadInput` if the file is missing or corrupt."""
    path = folder / ACCOUNTS_FILE
    try:
        accounts = msgspec.json.decode(raw := path.read_bytes(), type=list[CatalogEntry])
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadInput(f"cannot read {path}: {error}", advice="make a new backup") from None
    if len(accounts) != manifest.accounts:
        raise BadInput(
            f"{path} has {plural(len(accounts), 'account')}, expected {manifest.accounts}", advice="make a new backup"
        )
    if manifest.accounts_checksum not in (None, _checksum(raw)):
        raise BadInput(f"{path} is corrupt: its checksum does not match", advice="make a new backup")
    return accounts


def queue_file(folder: Path, span: QueueSpan) -> Path:
    """Return the path of the file with a queue's messages."""
    parts = [quote(part, safe="%|") for part in (span.broker, span.topic)]
    if set(parts) & {"", ".", ".."}:
        raise BadRequest(f"invalid topic or broker name: {span.topic!r} at {span.broker!r}")
    if len(parts[1]) > 255:  # too long for a file name, which only the quoted + of a pop retry topic can cause
        parts[1] = quote(span.topic, safe="%|+")
    return folder.joinpath("messages", *parts, f"{span.queue}.trimq")


def delayed_file(folder: Path, broker: str) -> Path:
    """Return the path of the file with a broker's delayed messages."""
    return folder / "delayed" / f"{quote(broker, safe='')}.trimq"


def open_chunks(folder: Path, path: Path, mode: Literal["wb", "ab"]) -> BinaryIO:
    """Open a file of the backup in `folder` for writing. Only the owner can read it and its directories."""
    for parent in reversed(path.relative_to(folder).parents):
        make_private_directory(folder / parent)
    return open(path, mode, opener=open_private)


def write_chunk(file: BinaryIO, chunk: Chunk) -> None:
    packed = zlib.compress(chunk.records, 1)
    head = _HEAD.pack(_MAGIC, chunk.messages, len(chunk.records), len(packed), chunk.first, chunk.next)
    file.write(b"".join((head, _CRC.pack(zlib.crc32(packed, zlib.crc32(head))), packed)))


def read_chunks(path: Path, *, ordered: bool = False) -> Generator[Chunk, None, None]:
    """Yield the chunks of a file, if it exists. Raises `BadInput` at the first corrupt chunk.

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
    # Only a queue's file is ordered. All topics share that of the delayed messages.
    advice = f"{DAMAGED}, or restore only the other topics with -t" if ordered else DAMAGED
    raise BadInput(f"{path} is corrupt or truncated at byte {at}", advice=advice)


def _inflate(packed: bytes, size: int) -> bytes:
    """Decompress exactly `size` bytes, and never allocate more. Raises `zlib.error`."""
    inflater = zlib.decompressobj()
    records = inflater.decompress(packed, size + 1)
    if len(records) != size or not inflater.eof or inflater.unused_data:
        raise zlib.error(f"expected a stream of {size} bytes")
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
    """Truncate a file after its last valid chunk. Returns the offset to resume at and the number of messages saved."""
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
