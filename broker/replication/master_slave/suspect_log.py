"""Suspect logs, which may lack entries that this replica acknowledged, and logs that must be rewound.

**Trust** (`Trust`). Under ASYNC_FLUSH a replica acknowledges entries before the fsync. After an unclean shutdown they
are known to have survived only if the machine has not rebooted. Otherwise the log is in doubt, across restarts, until a
leader has committed an entry of its own term here. That leader had every acknowledged entry (or an operator accepted
the loss), and this log matches its log up to that entry.

A log that has diverged from the group's history stays marked as such across restarts, for as long as it
contains the conflicting entry, that is, until it is replaced.

**Operator override** (`trust_log`), for when no leader can be elected to resolve the doubt. A suspect replica does not
vote until it has caught up with the commit index of a leader that was elected without it. If too many replicas are
suspect or lost, no leader can be elected: the group stays unavailable rather than continue without acknowledged
entries. Only a person can know that the other replicas will not return. The operator is first shown what may be lost,
and confirms it with a flag.

This does not help a *damaged* replica, which lacks entries in the middle of its log that only a peer can supply.

The same command resolves the other side of such a loss. A replica that returns with the abandoned entries has diverged:
its committed entries conflict with the group's. Once the loss is accepted, it installs a peer's log.

**Rewinding** (`rewind_store`) rolls a store back to before an entry that may have been served but is not part of
the group's history. A master can acknowledge and serve entries on its own (under `async`, or with too few slaves in
sync). If another replica is then promoted, the old master's tail is abandoned. Its log is truncated like any
follower's, but to before the applied state, so the tables and indexes must be rebuilt: from an older snapshot that is
still valid, or else from the start of the log, or else by an installation. The replica is then reopened.

A rewind deletes the snapshots that include the tail, lowers the marks, and truncates the log. Each step is durable
before the next. After a crash in between, the same master causes the rewind again.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from broker.replication.base import ReopenPlanned, ReplicatorError
from broker.store.commit_log import LogCondition
from broker.store.entry import StoredEntryId
from broker.store.identity import LogTrust, last_incarnation, record_incarnation
from broker.store.snapshot import META_DIR, list_snapshots
from raft.core import RaftCore
from raft.core.types import Health, RaftRefused
from raft.group import RaftGroup

if TYPE_CHECKING:
    from broker.replication.diverged import DivergedMessages
    from broker.replication.master_slave.rules import GroupRules
    from broker.store.commit_log import CommitLog
    from broker.store.fs import FileSystem
    from raft.core.types import EntryId as CoreEntryId

__all__ = ["Rewinding", "Trust", "TrustRefused", "advice", "rewind_store", "trust_log"]


log = logging.getLogger(__name__)


class Trust:
    """Maintains and persists one replica's `GroupRules.belief`. All methods that write raise OSError."""

    def __init__(self, fs: FileSystem, boot_id: str, rules: GroupRules) -> None:
        self._fs = fs
        self._boot_id = boot_id
        self._rules = rules
        self._one_at_a_time = trio.Lock()
        self._diverged_at: StoredEntryId | None = None
        self.accepted_in = 0
        """The last term in which this replica began to lead with a log that an operator had accepted."""
        self.lost_tail_in = 0
        """The last term in which it began to lead with a log that may lack what an earlier leader had served."""

    async def validate(self, commit_log: CommitLog) -> None:
        """Determine the belief at startup, from the last shutdown and the belief recorded before it."""
        last = await last_incarnation(self._fs, self._boot_id)
        lost_nothing = commit_log.result is LogCondition.NORMAL or last.same_boot
        belief = last.belief if lost_nothing else LogTrust.DOUBTED
        self._diverged_at = last.diverged_at
        if last.diverged_at is not None:
            held = commit_log.entry_id(last.diverged_at.index) == last.diverged_at
            belief = LogTrust.DIVERGED if held else LogTrust.DOUBTED
        self._rules.belief = LogTrust.WHOLE if commit_log.result is LogCondition.UNFORMED else belief
        if not last.same_boot or last.belief is not self._rules.belief:
            await self._note(self._rules.belief)

    async def accept(self) -> None:
        """Record that an operator accepts this log although it may be incomplete. It never overrides another log."""
        await self._note(LogTrust.ACCEPTED)
        self._rules.belief = LogTrust.ACCEPTED

    def lead(self, core: RaftCore, term: int) -> None:
        if self._rules.may_lack_served(core, core.votes):
            self.lost_tail_in = term
        if self._rules.belief is LogTrust.ACCEPTED:
            self.accepted_in = term

    @property
    def whole(self) -> bool:
        """Whether the log is known to have every entry that this replica acknowledged."""
        return self._rules.belief is LogTrust.WHOLE

    @property
    def has_diverged(self) -> bool:
        """Whether the log has diverged from the group's history."""
        return self._rules.belief is LogTrust.DIVERGED

    def part(self, at: StoredEntryId) -> Callable[[], Awaitable[None]]:
        """Mark the log as diverged at the committed entry `at`. Return a function that persists this."""
        self._rules.belief, self._diverged_at = LogTrust.DIVERGED, at
        return partial(self._note, LogTrust.DIVERGED)

    def prove(self) -> Callable[[], Awaitable[None]]:
        """Clear the doubt once a leader has committed an entry of its term here. Return a function that saves this."""
        self._rules.belief = LogTrust.WHOLE
        return partial(self._note, LogTrust.WHOLE)

    async def _note(self, belief: LogTrust) -> None:
        async with self._one_at_a_time:
            diverged_at = self._diverged_at if belief is LogTrust.DIVERGED else None
            await record_incarnation(self._fs, self._boot_id, belief, diverged_at)


class TrustRefused(ReplicatorError):
    """The log's state was not changed. The message gives the reason, or describes what would be lost."""


async def trust_log(group: RaftGroup, kept: Trust, replace_log: Callable[[], None], *, accept_loss: bool) -> str:
    """Let this replica vote and lead with its current log, and return a description of what may be lost.

    A diverged replica installs a peer's log instead (`replace_log`). The operator's decision is persisted before it
    takes effect. Raises TrustRefused or OSError.
    """

    def trust(core: RaftCore, now_ms: int) -> str:
        loss = may_be_lost(core)
        if not accept_loss and core.health is Health.SUSPECT:
            raise RaftRefused(f"{loss}. To accept the loss, pass --accept-loss")
        core.force_trust(now_ms)
        return loss

    if group.core is None:
        raise TrustRefused(
            f"{group.node_id} is waiting for {group.waiting_for}: only a peer can restore it (or replace it with "
            "an empty replica)"
        )
    if kept.has_diverged:
        loss = given_up(group.core)
        if not accept_loss:
            raise TrustRefused(f"{loss}. To discard them and install the group's log, pass --accept-loss")
        replace_log()
        return loss
    try:
        if accept_loss and group.core.health is Health.SUSPECT:
            await kept.accept()
        return await group.request(trust)
    except RaftRefused as error:
        raise TrustRefused(str(error)) from None


def given_up(core: RaftCore) -> str:
    """Describe, for an operator, the data that a diverged replica discards."""
    reason = f" ({core.divergence})" if core.divergence else ""
    return (
        f"{core.id} has committed entries up to {core.last.index} (term {core.last.term}) that conflict with its "
        f"group's log{reason}: messages that only {core.id} has are discarded"
    )


def advice(group: str, node: str) -> str:
    """Return the command that recovers a diverged or suspect replica."""
    return f"trimq broker trust-log {group} {node} --accept-loss"


def may_be_lost(core: RaftCore) -> str:
    """Describe, for an operator, the data that may be lost by trusting a suspect log."""
    membership = core.membership
    voters = ", ".join(membership.voter_ids) if membership is not None else "unknown"
    return (
        f"{core.id} has entries up to {core.last.index} (term {core.last.term}, position {core.last.end}) and may "
        f"have acknowledged more: later messages that no other voter has are lost (voters: {voters}). Try to "
        "restore the other replicas first. If several are suspect, trust the one with the longest log. A replica "
        "that returns later with more entries cannot participate until they are discarded"
    )


class Rewinding:
    """Rewinds the store of a running replica. This happens at most once, because the replica is then reopened."""

    def __init__(self, group: str, commit_log: CommitLog, fs: FileSystem, diverged: DivergedMessages) -> None:
        self.begun = False
        self._diverged = diverged
        self._name = group
        self._log = commit_log
        self._fs = fs

    async def run(self, group: RaftGroup, to: CoreEntryId) -> None:
        """Rewind to `to`, then raise ReopenPlanned. Raises OSError or LogUnusable on failure."""
        log.warning(
            "the log conflicts with the master's: discarding entries that only this replica acknowledged",
            extra={"group": self._name, "after": to.index, "last": self._log.last.index},
        )
        await group.hold()
        await self._diverged.save_from(to.end)
        await rewind_store(self._log, self._fs, StoredEntryId(to.index, to.term, to.crc, to.end))
        raise ReopenPlanned(f"rewound to entry {to.index}, after which the master's log differs; reopening the store")


async def rewind_store(commit_log: CommitLog, fs: FileSystem, to: StoredEntryId) -> None:
    """Truncate the log after `to`, even if later entries were dispatched.

    There must be no concurrent writes. Raises OSError or LogUnusable.
    """
    for index in await list_snapshots(fs):
        if index > to.index:
            await fs.unlink(f"{META_DIR}/{index:020d}")
    await fs.sync_dir(META_DIR)
    marks = commit_log.marks
    floor = to if marks.values.floor.index > to.index else marks.values.floor
    await marks.put(floor=floor, dispatched=min(marks.values.dispatched, to.index), clean=None)
    await commit_log.truncate_after(to.index)
