"""The identity of a store (cluster, replica group, format), and the boot of the machine in which it was last open.

The **identity** is written when the store is first opened, and compared at every later start. A directory that was
copied to the wrong node or assigned to the wrong replica group is rejected before any of its data is read.

The **boot id** shows whether a stop may have lost unsynced writes. After a process crash, the operating system still
has them, but after a machine crash they are gone. The log alone cannot distinguish the two cases. So the store records
the boot in which it was last open, and whether its log was trusted then. That way, doubt caused by a power loss
survives the next process restart.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final
from zlib import crc32

import cbor2

from broker.store.entry import StoredEntryId
from broker.store.errors import StoreRefused
from broker.store.fs import FileSystem, read_whole, write_whole
from broker.store.tier import stubs_of

__all__ = [
    "FORMAT",
    "LastIncarnation",
    "LogTrust",
    "check_identity",
    "last_incarnation",
    "record_incarnation",
    "stored_group",
]


IDENTITY_PATH: Final = "identity"
FORMAT: Final = 2
"""Incremented when the files under the root change in a way that an older version would misread."""
_WITHOUT_TIER: Final = 1
"""The format of a store that has no tier."""

_LIMIT: Final = 64 * 1024


async def check_identity(fs: FileSystem, *, cluster: str, group: str, tiered: bool = False) -> None:
    """Check that the store matches the configuration, or write the identity file of a new store.

    Raises `StoreRefused` (another cluster or replica group, a newer format, or files in a tier without `tiered`) and
    `OSError`. A corrupt identity file is rewritten, since the log's lineage still detects files of another store.
    """
    try:
        found = _parse(await read_whole(fs, IDENTITY_PATH, limit=_LIMIT))
    except FileNotFoundError:
        found = None
    version, there_cluster, there_group = found or (0, cluster, group)
    if version > FORMAT:
        raise StoreRefused(
            f"the store has format {version}, but this version of trimq supports {FORMAT}; upgrade trimq"
        )
    for what, there, here in (("cluster", there_cluster, cluster), ("group", there_group, group)):
        if there != here:
            raise StoreRefused(
                f"the store belongs to {what} {there!r}, but the configuration has {here!r}; check "
                "storePathRootDir, brokerClusterName and brokerName"
            )
    wanted = FORMAT if tiered else _WITHOUT_TIER
    if version != wanted:
        if not tiered and (stubs := await stubs_of(fs)):
            raise StoreRefused(f"the store has files in a tier ({len(stubs)}); set tierLocation to its previous value")
        await write_whole(fs, IDENTITY_PATH, [_pack(wanted, cluster, group)])


def stored_group(root: Path) -> str:
    """Return the replica group that the store in a directory belongs to, or "" if that cannot be read."""
    try:
        found = _parse((root / IDENTITY_PATH).read_bytes())
    except OSError:  # opening the store reports it
        return ""
    return found[2] if found else ""


def _pack(version: int, cluster: str, group: str) -> bytes:
    body = cbor2.dumps([version, cluster, group], canonical=True)
    return struct.pack(">I", crc32(body)) + body


def _parse(data: bytes) -> tuple[int, str, str] | None:
    if len(data) < 5 or struct.unpack(">I", data[:4])[0] != crc32(data[4:]):
        return None
    fields = cbor2.loads(data[4:])
    if not isinstance(fields, list) or len(fields) < 3 or not isinstance(fields[0], int):
        return None
    return fields[0], str(fields[1]), str(fields[2])


BOOT_PATH: Final = "boot"


class LogTrust(Enum):
    """Whether the log is known to hold everything that this replica ever acknowledged."""

    WHOLE = ""
    DOUBTED = "doubted"
    """A stop may have lost entries, and no leader has since shown what the log must hold."""
    ACCEPTED = "accepted"
    """Entries may be missing, and an operator has chosen to continue without them."""
    DIVERGED = "parted"
    """The log has committed entries that differ from the group's, such as `LastIncarnation.diverged_at`."""


@dataclass(frozen=True, slots=True)
class LastIncarnation:
    """The state that was recorded when the store was last open."""

    same_boot: bool
    """Whether the machine has not rebooted since. False if unknown."""
    belief: LogTrust
    diverged_at: StoredEntryId | None = None


async def last_incarnation(fs: FileSystem, boot_id: str) -> LastIncarnation:
    """Read the state that was recorded when the store was last open. Raises `OSError`."""
    try:
        noted = (await read_whole(fs, BOOT_PATH)).decode(errors="replace")
    except FileNotFoundError:
        noted = ""
    boot, _, rest = noted.partition("\n")
    word, _, entry = rest.partition("\n")
    belief = next((each for each in LogTrust if each.value == word), LogTrust.DOUBTED)
    try:
        diverged_at = StoredEntryId(*map(int, entry.split())) if belief is LogTrust.DIVERGED else None
    except (TypeError, ValueError):  # the file has no checksum, and a damaged one vouches for nothing
        belief, diverged_at = LogTrust.DOUBTED, None
    return LastIncarnation(same_boot=bool(boot_id) and boot == boot_id, belief=belief, diverged_at=diverged_at)


async def record_incarnation(
    fs: FileSystem, boot_id: str, belief: LogTrust, diverged_at: StoredEntryId | None = None
) -> None:
    """Durably record this boot and the log's state for the next start. Raises `OSError`."""
    entry = (
        f"\n{diverged_at.index} {diverged_at.term} {diverged_at.crc} {diverged_at.end}"
        if diverged_at is not None
        else ""
    )
    await write_whole(fs, BOOT_PATH, [f"{boot_id}\n{belief.value}{entry}".encode()])
