"""The hard state on disk: the term and vote, which must survive any crash (Raft paper §5.2, figure 2).

It is one preallocated file with two slots that are written alternately. Each slot holds two copies of the same record,
in different 4 KiB blocks:

    block 0, 1: slot 0 (copy a, copy b)          block 2, 3: slot 1 (copy a, copy b)

A record is `magic u32, version u32, sequence u64, payload length u32, payload (canonical CBOR), CRC32 u32`. The valid
slot with the higher sequence number is current.

With only one copy, corruption of the newest slot would look like a torn write, and falling back to the older slot would
forget a vote. With two, corruption of one copy is harmless, and is repaired when the file is opened.

A save has two steps:

1. Both copies of the slot that is *not* in use are written and synced in one call. A crash during this step leaves
   either the old state in the other slot, which is correct because the new state has not been announced yet, or one
   complete copy of the new state, which is also correct.
2. `save` returns. Only then may this replica send anything that depends on the new state.

The record that is read at startup may exist only in the page cache, if an earlier fsync failed. So the first save
rewrites that slot in place, one copy at a time, before it overwrites the slot that is certainly on disk.

After the file is created, a save needs no rename, directory fsync or free space, so a full disk cannot prevent a vote.
"""

from __future__ import annotations

import enum
import logging
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import cbor2
import trio

from raft.env import RaftFile, RaftFileSystem

__all__ = [
    "SPENT_VOTE",
    "HardStateDamaged",
    "HardStateFile",
    "HardStateTooNew",
    "Peers",
    "StateCondition",
    "StoredState",
]

log = logging.getLogger(__name__)

BLOCK_BYTES = 4096
SLOT_BYTES = 2 * BLOCK_BYTES
FILE_BYTES = 2 * SLOT_BYTES
MAGIC = 0x74514853
VERSION = 1
_HEAD = struct.Struct(">IIQI")
_CRC = struct.Struct(">I")
PAYLOAD_MAX_BYTES = BLOCK_BYTES - _HEAD.size - _CRC.size


class StateCondition(enum.Enum):
    """The condition in which the file was found when it was opened."""

    FRESH = "fresh"
    """The store is empty and no save has ever completed."""
    FOUND = "found"
    DAMAGED = "damaged"
    """The store is not empty, but no record is valid. Earlier votes are lost."""


class HardStateDamaged(Exception):
    """An earlier write failed, so the file cannot be written until it is reopened."""


class HardStateTooNew(Exception):
    """The record was written by a newer version of this software."""


@dataclass(frozen=True, slots=True)
class StoredState:
    """The persistent state. `term` never decreases, and `vote` is never cleared within a term."""

    term: int = 0
    vote: str = ""
    """The node id voted for in `term`, "" if none, or `SPENT_VOTE`."""
    starts: int = 0
    """Number of times a core was started on this store. It identifies replies from earlier incarnations."""
    suspect: bool = False
    """Whether the log may have lost acknowledged data. The replica neither votes nor counts until it catches up."""
    store_uuid: str = ""
    """Generated once for an empty store. It distinguishes a wiped replica from the original member."""
    cluster: str = ""
    """The cluster (and below, the group) that owns the store, so that a wrong directory is rejected."""
    group: str = ""

    def _fields(self) -> dict[str, Any]:
        return {
            "term": self.term,
            "vote": self.vote,
            "starts": self.starts,
            "suspect": self.suspect,
            "uuid": self.store_uuid,
            "cluster": self.cluster,
            "group": self.group,
        }


SPENT_VOTE = "-"
"""A vote for no replica. It is set when the vote in a term is unknown, as after a rebuild of the hard state."""


Peers = Mapping[str, tuple[str, int, int]]
"""The last known (uuid, starts, incarnation) of each peer's store. See `raft.witness`."""


def _encode(sequence: int, state: StoredState, peers: Peers = MappingProxyType({})) -> bytes:
    payload = cbor2.dumps(
        {**state._fields(), "peers": {n: list(incarnation) for n, incarnation in peers.items()}}, canonical=True
    )
    assert len(payload) <= PAYLOAD_MAX_BYTES, "the hard state does not fit in its block"
    body = _HEAD.pack(MAGIC, VERSION, sequence, len(payload)) + payload
    return (body + _CRC.pack(zlib.crc32(body))).ljust(BLOCK_BYTES, b"\0")


def _decode(block: bytes) -> tuple[int, StoredState, Peers] | None:
    """Return the record in a block, or None if it is invalid. Raises HardStateTooNew."""
    if len(block) < _HEAD.size + _CRC.size:
        return None
    magic, version, sequence, length = _HEAD.unpack_from(block)
    end = _HEAD.size + length
    if magic != MAGIC or length > PAYLOAD_MAX_BYTES or len(block) < end + _CRC.size:
        return None
    if _CRC.unpack_from(block, end)[0] != zlib.crc32(block[:end]):
        return None
    if version != VERSION:
        raise HardStateTooNew(f"hard state has version {version}; this software reads version {VERSION}")
    fields = cbor2.loads(block[_HEAD.size : end])
    state = StoredState(
        term=fields["term"],
        vote=fields["vote"],
        starts=fields["starts"],
        suspect=fields["suspect"],
        store_uuid=fields["uuid"],
        cluster=fields["cluster"],
        group=fields["group"],
    )
    return (
        sequence,
        state,
        {
            node: (incarnation[0], incarnation[1], incarnation[2])
            for node, incarnation in fields.get("peers", {}).items()
        },
    )


class HardStateFile:
    """The open hard state file. Only one task (the group's writer) may save at a time."""

    def __init__(self, file: RaftFile, result: StateCondition, state: StoredState, sequence: int) -> None:
        self.result = result
        self.state = state
        self.peers: Peers = {}
        """Written with the next save."""
        self._stored_peers: Peers = {}
        self._file = file
        self._sequence = sequence
        self._unsynced_copies: tuple[int, ...] = ()
        """Copies in the current slot that may not be durable, in rewrite order: the copy that was read comes last."""
        self._failed = False

    @classmethod
    async def open(cls, fs: RaftFileSystem, path: str, *, store_empty: bool) -> HardStateFile:
        """Open or create the file, and repair a corrupt copy from the valid one.

        `store_empty` states whether the log is empty. It determines whether a file without a valid record is FRESH or
        DAMAGED. Raises OSError or HardStateTooNew.
        """
        file = await fs.open(path, create=True)
        try:
            content = await file.pread(0, FILE_BYTES)
            blocks = [_decode(content[at : at + BLOCK_BYTES]) for at in range(0, FILE_BYTES, BLOCK_BYTES)]
            found = max((block for block in blocks if block is not None), key=lambda block: block[0], default=None)
            if found is None:
                if not store_empty:
                    return cls(file, StateCondition.DAMAGED, StoredState(), 0)
                await file.write(0, [bytes(FILE_BYTES)], sync=True)
                await fs.sync_dir("")
                return cls(file, StateCondition.FRESH, StoredState(), 0)
            sequence, state, peers = found
            opened = cls(file, StateCondition.FOUND, state, sequence)
            opened.peers = opened._stored_peers = peers
            slot = sequence % 2
            opened._unsynced_copies = (1, 0) if blocks[2 * slot] == found else (0, 1)
            if blocks[2 * slot] != found or blocks[2 * slot + 1] != found:
                log.warning("one copy of the hard state was corrupt; repaired from the other", extra={"path": path})
                await opened._advance(state)
            return opened
        except BaseException:
            await file.aclose()
            raise

    async def save(self, state: StoredState) -> None:
        """Make `state` durable. Raises OSError, after which every further save fails.

        The write is shielded from cancellation, and waits only for the disk.
        """
        if self._failed:
            raise HardStateDamaged("an earlier write of the hard state failed")
        assert state.term >= self.state.term, "the term never decreases"
        same_term = state.term == self.state.term
        assert not same_term or self.state.vote in ("", state.vote), "a vote is never changed within its term"
        await self._advance(state)

    async def _advance(self, state: StoredState) -> None:
        """Write the slot that is not in use. Repairs also use this, so that the only valid copy is not overwritten."""
        peers = self.peers
        self._failed = True
        with trio.CancelScope(shield=True):  # waits only for the disk; keeps memory and disk consistent
            for copy in self._unsynced_copies:
                at = self._sequence % 2 * SLOT_BYTES + copy * BLOCK_BYTES
                await self._file.write(at, [_encode(self._sequence, self.state, self._stored_peers)], sync=True)
            self._unsynced_copies = ()
            sequence = self._sequence + 1
            block = _encode(sequence, state, peers)
            await self._file.write(sequence % 2 * SLOT_BYTES, [block, block], sync=True)
        self._failed = False
        self._stored_peers = peers
        self._sequence = sequence
        self.state = state
        self.result = StateCondition.FOUND

    async def aclose(self) -> None:
        """Close the file without writing."""
        await self._file.aclose()
