"""Deliberate bugs that the simulation must find, each within 500 seeds.

They are known bugs of other Raft implementations, and failures that any broker's tests should catch. There are three
kinds: a faulty Raft core (`core_type`, shared with the core's tests), a faulty environment (`prepare`), and patched
code in the driver, store, dispatch, admission or client (`patch`). Each lists the faults that can trigger it. The
workload, clocks and everything else are drawn as in any run.
"""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import trio

import broker.log.sequences
import broker.store.recovery
import trimq.client.in_flight
import trimq.client.queue_reader
from broker.consuming.pop.selector import PopSelector
from broker.consuming.subscriptions.registry import SubscriptionRegistry
from broker.log.batch import PendingBatches
from broker.log.leader_term import LeaderTerm
from broker.log.leader_view import LeaderView
from broker.log.offset_commits import CommitBuffer
from broker.log.requests import plain_ok
from broker.log.resends import Resend
from broker.metadata import producers
from broker.metadata.offsets import Offsets
from broker.metadata.producers import Producers
from broker.replication.base import EntryFate as Fate
from broker.replication.base import WriteOutcome
from broker.replication.proposals import Proposals
from broker.replication.receipts import ReceiptLog
from broker.store.commit_log import CommitLog
from broker.store.dispatch import EntryDispatcher
from broker.store.fs_memory import _MemoryFile
from broker.store.message_store import MessageStore
from broker.store.recovery import LogCondition
from broker.topics.queue import LocalQueue
from raft.core import AppendRequest, InvariantBroken, RaftCore
from raft.group import RaftGroup
from raft.hard_state import SLOT_BYTES, HardStateFile, StateCondition, StoredState, _encode
from raft.witness import OldCopyDetector
from tests.raft.core import planted as core_bugs
from tests.raft.core.checker import Violation
from tests.raft.core.fuzz import run_seed
from tests.sim.bug import SEEDS_MAX, Bug, find, replaced
from tests.sim.features.planted import FEATURE_BUGS, MOVE_BUGS
from tests.sim.plan import IN_TURN, Plan, with_resends
from tests.sim.world import World
from trimq.client.options import ProducerOptions
from trimq.client.producer import Producer
from trimq.errors import NotStored
from trimq.sim.deterministic import HOST

__all__ = ["BUGS", "SEEDS_MAX", "Bug", "find", "print_table"]


def _lying_disks(world: World) -> None:
    """Syncs succeed without making anything durable, like a write cache without a battery."""
    for node in world.nodes:
        for disk in node.disks.values():
            disk.lying = True


# -- the driver and the store -----------------------------------------------------------------------------------------


@contextmanager
def _unsynced_log() -> Iterator[None]:
    def make(original: Any) -> Any:
        async def append(self: CommitLog, entries: Any, *, sync: bool = True) -> None:
            await original(self, entries, sync=False)
            self.durable = self.last

        return append

    with replaced(CommitLog, "append", make), replaced(CommitLog, "begin_append", lambda _: lambda *_, **__: False):
        yield


def _unsynced_hard_state() -> AbstractContextManager[None]:
    def make(_: Any) -> Any:
        async def advance(self: HardStateFile, state: StoredState) -> None:
            self._sequence += 1
            block = _encode(self._sequence, state)
            await self._file.write(self._sequence % 2 * SLOT_BYTES, [block, block], sync=False)
            self.state, self.result = state, StateCondition.FOUND

        return advance

    return replaced(HardStateFile, "_advance", make)


def _vote_not_stored() -> AbstractContextManager[None]:
    def make(original: Any) -> Any:
        async def save(self: HardStateFile, state: StoredState) -> None:
            await original(self, replace(state, vote=""))

        return save

    return replaced(HardStateFile, "save", make)


def _sync_error_ignored() -> AbstractContextManager[None]:
    def make(original: Any) -> Any:
        async def write(self: Any, at: int, parts: Any, *, sync: bool) -> None:
            try:
                await original(self, at, parts, sync=sync)
            except OSError as error:
                if "injected" not in str(error):
                    raise
                self._fault = 0  # "a later sync will do"

        return write

    return replaced(_MemoryFile, "write", make)


def _syncs_again_and_hopes() -> AbstractContextManager[None]:
    """A failed sync is retried and succeeds, because the dirty pages have been dropped."""

    def make(original: Any) -> Any:
        async def write(self: Any, at: int, parts: Any, *, sync: bool) -> None:
            try:
                await original(self, at, parts, sync=sync)
            except OSError as error:
                if "injected: sync" not in str(error):
                    raise
                self._fault = 0
                await self.sync()

        return write

    return replaced(_MemoryFile, "write", make)


def _damage_is_cut_off() -> AbstractContextManager[None]:
    """Recovery treats any corruption as a torn write and truncates it."""

    def make(_: Any) -> Any:
        return lambda **_facts: (LogCondition.TORN, "planted")

    return replaced(broker.store.recovery, "classify", make)


@contextmanager
def _retention_needs_nobody() -> Iterator[None]:
    """Retention deletes segments that no snapshot covers."""

    def never(_: Any) -> Any:
        async def run_snapshots(self: MessageStore) -> None:
            await trio.sleep_forever()

        return run_snapshots

    def make(original: Any) -> Any:
        async def retain(self: MessageStore, *, removable: int | None = None) -> int:
            found: int = await original(self, removable=self.log.last.index)
            return found

        return retain

    with replaced(MessageStore, "retain", make), replaced(MessageStore, "run_snapshots", never):
        yield


def _failed_write_is_done() -> AbstractContextManager[None]:
    """A write error is swallowed, and the entry counts as written."""

    def make(original: Any) -> Any:
        async def write(self: Any, at: int, parts: Any, *, sync: bool) -> None:
            try:
                await original(self, at, parts, sync=sync)
            except OSError as error:
                if "injected: write" not in str(error):
                    raise
                self._fault = 0

        return write

    return replaced(_MemoryFile, "write", make)


# -- returning replicas -----------------------------------------------------------------------------------------------


class _ProvesNothing(RaftCore):
    """Acknowledges anything below the commit index without comparing it."""

    def _check_committed_prefix(self, request: AppendRequest) -> bool:
        if request.prev.index < self.commit:
            self._accept(request, self.commit)
            return True
        return False


def _old_copies_are_believed() -> AbstractContextManager[None]:
    """Peers do not object to a store that was rolled back to an old copy."""
    return replaced(OldCopyDetector, "objection", lambda _: staticmethod(lambda *_given: None))


# -- dispatch and applied state ---------------------------------------------------------------------------------------


def _dispatch_before_commit() -> AbstractContextManager[None]:
    def make(_: Any) -> Any:
        def allow(self: Proposals, core: RaftCore) -> None:
            self._store.allow(core.durable)

        return allow

    return replaced(Proposals, "allow_dispatch", make)


def _restart_skips_an_entry() -> AbstractContextManager[None]:
    """After a restart, dispatch assumes that the snapshot covers one more entry than it does."""

    def make(original: Any) -> Any:
        def start_at(self: EntryDispatcher, index: int, end: int) -> None:
            following = self._log.entry_id(index + 1)
            if following is not None:
                index, end = index + 1, following.end
            original(self, index, end)

        return start_at

    return replaced(EntryDispatcher, "start_at", make)


def _leader_skips_its_own_offsets() -> AbstractContextManager[None]:
    """One node does not apply consumer offsets, as if it already had them in memory."""

    def make(original: Any) -> Any:
        def put(self: Offsets, gid: int, key: int, offset: int) -> None:
            if HOST.get() != "n0":
                original(self, gid, key, offset)

        return put

    return replaced(Offsets, "put", make)


def _snapshot_without_producers() -> AbstractContextManager[None]:
    """The deduplication table is not restored from snapshots."""

    def make(_: Any) -> Any:
        return lambda self, data: None

    return replaced(Producers, "restore", make)


# -- admission --------------------------------------------------------------------------------------------------------


def _no_tail_scan() -> AbstractContextManager[None]:
    """A new leader takes queue offsets from the dispatched state and ignores the undispatched tail of its log."""

    def make(_: Any) -> Any:
        return lambda self, index, changes, heads, ids: None

    return replaced(LeaderView, "_take_in", make)


def _duplicates_not_looked_for() -> AbstractContextManager[None]:
    def make(_: Any) -> Any:
        return lambda state, epoch, first, count, floor: (producers.SequenceResult.NEW, first)

    return replaced(broker.log.sequences, "validate", make)


def _duplicate_responded_early() -> AbstractContextManager[None]:
    """A duplicate is acknowledged at once, while the original is still in flight."""

    def make(_: Any) -> Any:
        def respond_with(self: Any, position: int, response: Any, frame: bytes) -> None:
            response.reply.send(frame)

        return respond_with

    return replaced(LeaderTerm, "respond_with", make)


def _responded_when_proposed() -> AbstractContextManager[None]:
    def make(original: Any) -> Any:
        def take(self: PendingBatches, *given: Any, short: bool) -> Any:
            entries = original(self, *given, short=short)
            self.settle(lambda _: WriteOutcome(Fate.OK))
            return entries

        return take

    return replaced(PendingBatches, "take", make)


def _offsets_responded_unapplied() -> AbstractContextManager[None]:
    """An offset commit is acknowledged before it is in the log."""

    def make(original: Any) -> Any:
        def commit(self: Any, gid: int, key: int, offset: int, now_ms: int, **rest: Any) -> bool:
            response = rest["response"]
            taken: bool = original(self, gid, key, offset, now_ms, **{**rest, "response": None})
            if response is not None and not response.oneway:
                response.reply.send(plain_ok(response))
            return taken

        return commit

    return replaced(CommitBuffer, "commit", make)


# -- retries of clients without sequence numbers ----------------------------------------------------------------------


@contextmanager
def _replicates_before_it_responds() -> Iterator[None]:
    """The leader replicates the next entry, which marks the previous one committed, before responding to producers."""

    def make(original: Any) -> Any:
        def carry_out(self: RaftGroup, core: RaftCore, *, written: bool) -> None:
            proposals = self._host.proposals  # type: ignore[attr-defined]
            if proposals._leading.term and core.commit > proposals.commit and not nested:
                nested.append(self)
                try:
                    self._host.respond = proposals.respond = lambda _: None  # type: ignore[method-assign]
                    original(self, core, written=written)
                finally:
                    nested.clear()
                    del proposals.respond
                    self._host.respond = proposals.respond  # type: ignore[method-assign]
                proposals.advanced(core)
            else:
                original(self, core, written=written)

        return carry_out

    nested: list[RaftGroup] = []
    with replaced(RaftGroup, "_carry_out", make):
        yield


def _forwarded_counts_as_delivered() -> AbstractContextManager[None]:
    """A response that reached the follower counts as received, although the client had disconnected."""
    return replaced(ReceiptLog, "receipt", lambda _: lambda self, send, id_hash: 0)


def _resends_are_retries() -> AbstractContextManager[None]:
    """The same id with the same content is never stored again."""
    return replaced(Resend, "is_retry_of", lambda _: lambda self, suspect, record: True)


# -- the client library -----------------------------------------------------------------------------------------------


class _CalledFailed(NotStored):
    """Raised in place of `SendUnknown`, so that an unknown outcome is reported as definitely not stored."""

    def __init__(self, text: str, *, id: str = "", reason: str = "") -> None:
        super().__init__(text)


def _unknown_is_called_failed() -> AbstractContextManager[None]:
    return replaced(trimq.client.in_flight, "SendUnknown", lambda _: _CalledFailed)


def _reader_drops_the_last() -> AbstractContextManager[None]:
    """The reader drops the last message of a large response and continues after it."""

    def make(original: Any) -> Any:
        def decode(*given: Any) -> Any:
            found = original(*given)
            return found[:-1] if len(found) > 3 else found

        return decode

    return replaced(trimq.client.queue_reader, "decode_records", make)


def _repeats_with_new_numbers() -> AbstractContextManager[None]:
    """After a lost connection, in-flight messages are resent without sequence numbers and are not deduplicated."""

    def make(original: Any) -> Any:
        def init(self: Producer, instance: Any, options: ProducerOptions, tasks: Any) -> None:
            original(self, instance, replace(options, idempotent=False), tasks)

        return init

    return replaced(Producer, "__init__", make)


def _no_id_window(world: World) -> None:
    for node in world.nodes:
        made = node.config
        node.config = lambda group, made=made: replace(made(group), duplicate_window_s=0)  # type: ignore[method-assign,misc]


# -- plan changes that help to trigger a bug --------------------------------------------------------------------------


def _old(plan: Plan) -> Plan:
    """Use small segments, large messages and a retention of two seconds."""
    return replace(plan, segment_bytes=64 << 10, body_bytes=6000, retention_s=2, pause_s=0.3, bursts=(1, 4, 16))


def _dense(plan: Plan) -> Plan:
    """Use frequent faults on a cluster that restarts quickly."""
    return replace(_busy(plan), fault_every_s=0.4, groups=1, disk_ms=0.1, disk_jitter_ms=0.0)


def _busy(plan: Plan) -> Plan:
    return replace(plan, pause_s=0.3, bursts=(1, 4, 16), election_ms=400, beat_ms=100)


def _impatient(plan: Plan) -> Plan:
    return replace(_busy(plan), client_timeout_s=1.0)


CRASHES = ("kill", "power", "kill all", "power all")

# -- consumer groups --------------------------------------------------------------------------------------------------


@contextmanager
def _begins_by_memory() -> Iterator[None]:
    """A group's start offset depends on what is in memory.

    A queue, even a retry queue, counts as young only while its first index unit is in memory, and the start of a group
    that has only polled is not recorded.
    """

    def begins(_: Any) -> Any:
        def young(self: LocalQueue) -> bool:
            return self.bounds()[1] == 0 or self.position_of(0) > 0

        return young

    def worth(original: Any) -> Any:
        def worth_logging(self: PopSelector, wait: Any, part: Any) -> bool:
            return (part.start > 0 or part.next > part.start) and bool(original(self, wait, part))

        return worth_logging

    with (
        replaced(LocalQueue, "young", begins),
        replaced(PopSelector, "worth_logging", worth),
        replaced(SubscriptionRegistry, "tracked", lambda _: lambda *_: None),
    ):
        yield


BUGS: tuple[Bug, ...] = (
    Bug("disk: a sync does nothing", ("power all",), prepare=_lying_disks),
    Bug("core: counts itself before its sync", ("power all", "slow disk"), core_type=core_bugs.CountsItselfEarly),
    Bug("core: match is one too high", ("isolate", "kill", "power"), core_type=core_bugs.MatchOffByOne),
    Bug("core: acknowledges before the write", ("power all", "slow disk"), core_type=core_bugs.AcksBeforeTheWrite),
    Bug("core: grants before the write", ("kill", "slow disk"), core_type=core_bugs.GrantsBeforeTheWrite),
    Bug("driver: log written without a sync", ("kill",), patch=_unsynced_log),
    Bug("driver: hard state written without a sync", ("kill",), patch=_unsynced_hard_state),
    Bug("driver: the vote is not stored", ("kill",), patch=_vote_not_stored),
    Bug("driver: a failed sync is tried again later", ("sync error",), patch=_sync_error_ignored),
    Bug("driver: syncs again after a failed sync", ("sync error",), patch=_syncs_again_and_hopes),
    Bug("store: damage is cut off as if torn", ("rot", "rot", "kill"), patch=_damage_is_cut_off, change=_dense),
    Bug("store: retention without a snapshot", ("kill",), patch=_retention_needs_nobody, change=_old, fault_s=12.0),
    Bug("store: a failed write counts as done", ("write error", "kill"), patch=_failed_write_is_done),
    Bug("returns: another history is not seen", ("other history", "kill"), core_type=_ProvesNothing),
    Bug("returns: an old copy votes", ("old copy",), patch=_old_copies_are_believed, change=_busy),
    Bug("dispatch: before the commit", ("isolate", "kill"), patch=_dispatch_before_commit),
    Bug("dispatch: a restart skips an entry", ("stop", "rolling"), patch=_restart_skips_an_entry),
    Bug("dispatch: a leader skips its own offsets", ("kill",), patch=_leader_skips_its_own_offsets),
    Bug("dispatch: producers missing in snapshots", ("stop",), patch=_snapshot_without_producers),
    Bug("admission: no scan of the tail", (*CRASHES, "isolate"), patch=_no_tail_scan, change=_busy),
    Bug("admission: no duplicate check", ("kill", "resets"), patch=_duplicates_not_looked_for, change=_busy),
    Bug(
        "admission: a duplicate is acknowledged early",
        ("resets", "isolate", "kill", "slow disk"),
        patch=_duplicate_responded_early,
        change=_busy,
    ),
    Bug(
        "admission: responds before the commit",
        ("power all", "isolate", "kill"),
        patch=_responded_when_proposed,
        change=_busy,
    ),
    Bug(
        "admission: offsets acknowledged before they apply",
        ("kill", "isolate", "power all"),
        patch=_offsets_responded_unapplied,
    ),
    Bug(
        "client: unknown is called failed",
        ("isolate", "kill majority"),
        patch=_unknown_is_called_failed,
        change=_impatient,
    ),
    Bug("client: a reader drops a message", ("kill",), patch=_reader_drops_the_last, change=_busy),
    Bug(
        "client: repeats with new numbers",
        ("resets", "kill"),
        patch=_repeats_with_new_numbers,
        prepare=_no_id_window,
        change=_dense,
    ),
    Bug("pop: a group begins where memory says", ("slow link",), patch=_begins_by_memory, fault_s=1.0),
    Bug(
        "resends: replicates before it responds",
        IN_TURN,
        patch=_replicates_before_it_responds,
        feature="resends",
        change=lambda plan: replace(with_resends(plan), fault_every_s=0.7),
    ),
    Bug(
        "resends: forwarded counts as delivered",
        ("resets",),
        patch=_forwarded_counts_as_delivered,
        feature="resends",
        change=with_resends,
    ),
    Bug(
        "resends: every resend is a retry",
        ("resets",),
        patch=_resends_are_retries,
        feature="resends",
        change=with_resends,
    ),
    *FEATURE_BUGS,
    *MOVE_BUGS,
)


def find_in_core(mutant: type[RaftCore], seeds: int = SEEDS_MAX) -> tuple[int, str]:
    """Like `find`, for a bug in the Raft core alone, using the core's fuzzer (tests/raft/core/fuzz.py)."""
    focus = core_bugs.FOCUS.get(mutant, ())
    for seed in range(seeds):
        try:
            run_seed(seed, mutant, focus=focus)
        except (Violation, InvariantBroken) as error:
            return seed + 1, str(error)
    return seeds, ""


def _rows() -> list[tuple[str, Callable[[], tuple[int, str]]]]:
    cores = [(f"pure core: {mutant.__name__}", partial(find_in_core, mutant)) for mutant in core_bugs.PLANTED]
    return [*cores, *((bug.name, partial(find, bug)) for bug in BUGS)]


def _search(number: int) -> tuple[int, int, str, float]:
    begun = time.process_time()
    used, violation = _rows()[number][1]()
    return number, used, violation, time.process_time() - begun


def print_table(jobs: int = 1, only: str = "") -> int:
    """Search for each planted bug and print the results. Return 1 if any was not found."""
    names = [name for name, _ in _rows()]
    wanted = [number for number, name in enumerate(names) if only in name]
    missed, total = 0, 0.0
    print(f"{'planted bug':45} {'seeds':>5} {'cpu s':>6}  found as")
    with multiprocessing.get_context("spawn").Pool(jobs, maxtasksperchild=4) as pool:
        for number, used, violation, seconds in pool.imap(_search, wanted):
            missed += not violation
            total += seconds
            print(f"{names[number]:45} {used:5} {seconds:6.1f}  {violation[:100] or 'NOT FOUND'}", flush=True)
    print(f"{len(wanted) - missed} of {len(wanted)} planted bugs found, each within {SEEDS_MAX} seeds")
    print(f"{total:.0f} s of one processor")
    return 1 if missed else 0
