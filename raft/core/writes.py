"""The queue of storage writes, which holds back each message until the state that it depends on is durable.

An acknowledgement, vote or rejection is attached to the write that it depends on, and `done` releases it, in order,
when that write completes. A message that needs no write of its own but may depend on a pending one is attached to an
empty batch. Durability is thus enforced by the structure, and not by each caller.

There is an ABA race to avoid. Entry 5 of term 1 is being written. A newer leader replaces it with entry 5 of term 2
(the second batch), and then the older leader's entry 5 of term 1 is replicated again (the third batch). When the first
write completes, memory matches what it wrote, yet the disk is about to change twice. Therefore **a completed write
advances `durable` at most to the lowest truncation point among the writes still queued** (`done`). Conversely, a
truncation lowers `durable` immediately (`RaftLog.truncate_after`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raft.core.messages import AppendBatch, AppendReply, Message, VoteReply
from raft.core.types import EntryId, EntryLike, HardState, InvariantBroken

__all__ = ["WriteQueue"]


class WriteQueue:
    """The batches that are open, waiting for the writer, or being written."""

    __slots__ = ("_open", "_taken", "_waiting", "seq")

    def __init__(self) -> None:
        self.seq = 0
        self._open: AppendBatch | None = None
        self._waiting: list[AppendBatch] = []
        self._taken: deque[AppendBatch] = deque()

    @property
    def idle(self) -> bool:
        """Whether no write is pending, so the state in memory is durable."""
        return self._open is None and not self._waiting and not self._taken

    def hard_state(self, state: HardState) -> None:
        self._batch().hard_state = state

    def entries(self, entries: Sequence[EntryLike], truncate_to: EntryId | None) -> None:
        """Queue entries, preceded by a truncation to `truncate_to` if it is given."""
        if truncate_to is not None:
            # The contents of the open batch precede the truncation, and its messages refer to those entries.
            if self._open is not None and (self._open.entries or self._open.truncate_to or self._open.release):
                self._seal()
            self._batch().truncate_to = truncate_to
        self._batch().entries.extend(entries)

    def release(self, message: Message) -> None:
        """Hold a message until everything that is queued so far is durable."""
        release = self._batch().release
        if release and _same_ack(release[-1], message):
            release.pop()
        release.append(message)

    def take(self) -> list[AppendBatch]:
        """Return the batches for the writer, oldest first. Each is returned once."""
        if self._open is None and not self._waiting:
            return []
        self._seal()
        taken, self._waiting = self._waiting, []
        self._taken.extend(taken)
        return taken

    def done(self, seq: int) -> tuple[int, list[Message]]:
        """Complete all batches up to `seq`. Return the new durable index (0 if unchanged) and the released messages."""
        if not self._taken or not self._taken[0].seq <= seq <= self._taken[-1].seq:
            raise InvariantBroken("S11", f"batch {seq} was reported as written, but is not being written")
        reached = 0
        released: list[Message] = []
        while self._taken and self._taken[0].seq <= seq:
            batch = self._taken.popleft()
            if batch.entries:
                reached = batch.entries[-1].index
            released.extend(batch.release)
        return self._capped(reached), released

    def hard_state_done(self, seq: int) -> list[Message]:
        """Release the votes for other replicas, when the hard states up to batch `seq` are durable but entries are not.

        All other messages stay queued. Acknowledgements, append rejections and this replica's own candidacy refer to a
        log that is not on disk yet.
        """
        released: list[Message] = []
        for batch in self._taken:
            if batch.seq > seq:
                break
            released += [message for message in batch.release if _is_vote_for_another(message)]
            batch.release[:] = [message for message in batch.release if not _is_vote_for_another(message)]
        return released

    def abandon(self) -> None:
        """Drop all batches and their messages, because storage has failed."""
        self._open = None
        self._waiting.clear()
        self._taken.clear()

    def _capped(self, reached: int) -> int:
        for batch in (*self._taken, *self._waiting, self._open):
            if batch is not None and batch.truncate_to is not None:
                reached = min(reached, batch.truncate_to.index)
        return reached

    def _batch(self) -> AppendBatch:
        if self._open is None:
            self.seq += 1
            self._open = AppendBatch(self.seq)
        return self._open

    def _seal(self) -> None:
        if self._open is not None:
            self._waiting.append(self._open)
            self._open = None


def _is_vote_for_another(message: Message) -> bool:
    return type(message) is VoteReply and message.to != message.sender


def _same_ack(old: Message, new: Message) -> bool:
    """Return whether `new` supersedes `old`, so that one acknowledgement covers all requests of a turn."""
    return (
        type(old) is AppendReply
        and type(new) is AppendReply
        and old.to == new.to
        and old.term == new.term
        and old.rejected < 0
        and new.rejected < 0
        and old.match <= new.match
    )
