"""The driver of one Raft group: the loop that owns the core and carries out its output.

Only a *turn* and `propose` touch the core. A turn drains all inputs (completed writes, messages, calls from the host, a
tick), calls `ready()` once and routes the results. There is no `await` in between, so no locks are needed. The loop
runs a turn on every wake-up. Events that a producer waits for bypass the loop: the scheduler pass that reads a peer's
messages or completes a write runs the turn itself (`turn_now`).

    links ──► inbox ─┐                      ┌─► links (control before data; requests via a Feeder per peer)
    writer ─► done ──┤                      ├─► writer
    node ───► tick ──┼─► loop: core ────────┼─► host: role, commit, membership
    host ───► calls ─┘                      └─► waiters of barriers and transfers

The *host* is the group's owner. It receives events through the callbacks of `GroupHost`.

A replica has no core until `Bootstrap` has bootstrapped it, and is then *running*. Whenever the log is found damaged
(at startup or later) or is about to be replaced, the replica is *repairing*, again without a core, and afterwards runs
with a new core. A broken invariant or a bug ends `run` with an exception. That stops this group, but not the process or
its other groups. The host must then complete its own pending requests.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Protocol, TypeVar

import trio

from raft.bootstrap import FORM, KNOW, Bootstrap, MembershipSender, WrongStore
from raft.codec import DRIVER_CODES, CodecError, decode_message, encode_message, take_int
from raft.core import RaftCore
from raft.core.messages import AppendReply, AppendRequest, InstallNeeded, Message, Ready, RoleChange, TransferEnd
from raft.core.types import (
    EntryId,
    EntryLike,
    Health,
    Membership,
    NodeId,
    RaftConfig,
    RaftRefused,
    Recovered,
    Role,
    StorageFault,
)
from raft.endpoint import Mismatch
from raft.env import Signal
from raft.feeder import Feeders
from raft.hard_state import HardStateFile
from raft.introduction import Fenced, Introduction, hello_fields
from raft.link import Address
from raft.log_writer import STALLED_S, DiskWatch, LogWriter
from raft.node import RaftNode
from raft.peers import PeerDirectory, RaftSettings
from raft.storage import LogStorage, StorageDamaged
from raft.transport import PeerTransport
from raft.witness import OldCopyDetector, OldCopyEvidence

__all__ = ["GroupHost", "RaftGroup", "RaftSettings", "WrongStore"]


log = logging.getLogger(__name__)

T = TypeVar("T")

REPAIRING = "entries from its peers to repair its damaged log"
INSTALLING = "an installation to finish"


class GroupHost(Protocol):
    """Callbacks from a Raft group to its owner. They run within a turn, so they must be short and must not raise."""

    def core_started(self, core: RaftCore) -> None:
        """Called when the replica starts to participate. `core.commit` is the commit index that recovery found."""
        ...

    def role_changed(self, change: RoleChange) -> None: ...

    def respond(self, core: RaftCore) -> None:
        """Called when a leader's indexes advance, before `advanced` and before a peer or the disk sees the change."""
        ...

    def advanced(self, core: RaftCore) -> None:
        """Called when at least one of `core.commit`, `core.acknowledged` and `core.durable` has advanced."""
        ...

    def rewind_needed(self, to: EntryId) -> None:
        """Rewind the store to `to`, because entries that were dispatched after it conflict with the leader's log."""
        ...

    def on_divergence(self, why: str) -> None:
        """Called when this log has diverged from the group's history. It must not be served to clients or peers."""
        ...

    def members_changed(self, membership: Membership) -> None: ...

    def ticked(self) -> None:
        """Called on every tick, for periodic checks."""
        ...

    def waiting(self) -> None:
        """Called at least on every tick while there is no core, because the log is empty or under repair."""
        ...

    def link_changed(self, node: NodeId, *, up: bool) -> None: ...

    def app_frame(self, node: NodeId, fields: Sequence[Any], body: memoryview) -> None:
        """Process a frame of the application channel. Raises CodecError."""
        ...

    def driver_message(self, node: NodeId, fields: Sequence[Any], body: memoryview) -> None:
        """Process a driver message that the group does not handle itself (installation, repair). Raises CodecError."""
        ...

    def install_needed(self, need: InstallNeeded) -> None: ...

    def core_stopped(self) -> None:
        """Called when the core stops until `RaftGroup.resume`, because the log is damaged or is being replaced."""
        ...

    def log_released(self) -> None:
        """Called when all writes of the stopped core have ended, so the log may be repaired."""
        ...


def _trusted(recovered: Recovered) -> Recovered:
    """Clear the suspect state in a single-replica group, where no peer could supply the missing entries."""
    health = Health.OK if recovered.health is Health.SUSPECT else recovered.health
    return replace(recovered, health=health, hard=replace(recovered.hard, suspect=False))


class RaftGroup:
    """The driver of one replica. Call `run` to start it."""

    def __init__(
        self,
        node: RaftNode,
        transport: PeerTransport,
        settings: RaftSettings,
        storage: LogStorage,
        hard: HardStateFile,
        host: GroupHost,
        rng: random.Random,
        incarnation: int,
        took: Callable[[float], None],
    ) -> None:
        """`incarnation` is a random number that identifies this run of the group. For `took`, see `LogWriter`."""
        self._took = took
        self.settings = settings
        self.node_id = settings.node_id
        self.core: RaftCore | None = None
        """None while the replica is unformed, rebuilding its hard state or repairing its log."""
        self.storage = storage
        self._node = node
        self._hard = hard
        self._host = host
        self._rng = rng
        self._transport = transport
        self._members = PeerDirectory(settings, transport)
        self._bootstrap = Bootstrap(settings, storage, hard, self._members, rng, incarnation)
        self._witness = OldCopyDetector(hard)
        self._unchecked_hellos: dict[NodeId, dict[str, Any]] = {}
        """Those that arrived while the log was damaged, so that its end was unknown."""
        self._objection: OldCopyEvidence | None = None
        """Evidence of an old copy that has not been passed to the core yet."""
        self.old_copy = ""
        """The reason why this store was found to be an old copy in this incarnation, or ""."""
        self._membership_sender = MembershipSender(settings, storage, self._members, self._known_commit)
        self._recovered_commit = 0
        self._nursery: trio.Nursery | None = None
        self._writer = LogWriter(storage, hard, self._written, self.turn_now, self._took)
        self._writer_scope = trio.CancelScope()
        self._repairing = False
        self._repairing_for = ""
        self._held = False
        self._resume = False
        self._stopped = trio.Event()
        self._reported_seq = self._reported_hard_seq = 0
        self._disk = DiskWatch(node.config.election_ms)
        self._inbox: deque[Message] = deque()
        self._calls: deque[tuple[Callable[[RaftCore, int], None], Callable[[], None] | None]] = deque()
        self._tick_due = False
        self.turning = False
        self._failure: Exception | None = None
        self._wake = Signal()
        self._feeders = Feeders(settings.group, storage, self._members, self._pending, self._found_damage)
        self._barriers: dict[int, Callable[[int | None], None]] = {}
        self._next_token = 1
        self._transfers: list[Callable[[TransferEnd], None]] = []

    # calls from the host

    @property
    def leads(self) -> bool:
        """Whether this replica is the leader, even if it is not ready or is transferring leadership."""
        return self.core is not None and self.core.role is Role.LEADER

    def may_form(self, *, full: bool) -> bool:
        """Return whether a new entry may be proposed now.

        That requires an idle writer, or a `full` batch and fewer than two entries that are not durable yet. Requests
        that arrive during a write are thus batched. Without this limit, a fast loop would create one entry per message.
        """
        core = self.core
        if core is None or core.role is not Role.LEADER or core.transferring:
            return False
        if self._interrupted or self._objection is not None:
            return False
        unflushed = core.log.last.index - core.log.durable
        return (unflushed == 0 and self._writer.idle) or (full and unflushed < 2)

    def propose(self, entries: Sequence[EntryLike]) -> None:
        """Append, write and send entries. Call only if `may_form`, between turns or from `GroupHost.advanced`."""
        core = self.core
        assert core is not None, "only a leader proposes"
        core.propose(entries, self._node.now_ms())
        self._carry_out(core, written=False)

    def fail(self, error: Exception) -> None:
        """Make `run` raise an error that occurred in another task."""
        self._failure = error
        self._wake.set()

    def wake(self) -> None:
        """Run a turn in the next pass of the scheduler."""
        self._wake.set()

    def call(self, function: Callable[[RaftCore, int], None], dropped: Callable[[], None] | None = None) -> None:
        """Run `function(core, now_ms)` in the next turn, or `dropped` if there is no core by then."""
        self._calls.append((function, dropped))
        self._wake.set()
        if self._nursery is None:
            self._drop_calls()

    async def request(self, function: Callable[[RaftCore, int], T]) -> T:
        """Run `function` in the next turn and return its result. Raises RaftRefused if it does, or if it is dropped."""
        results: list[T] = []
        refusal = RaftRefused(
            f"{self.node_id} stopped participating in its replica group: check its status, then retry"
        )
        done = trio.Event()

        def put(core: RaftCore, now_ms: int) -> None:
            nonlocal refusal
            try:
                results.append(function(core, now_ms))
            except RaftRefused as error:
                refusal = error
            finally:
                done.set()

        self.call(put, done.set)
        await done.wait()
        if not results:
            raise refusal
        return results[0]

    def barrier(self, done: Callable[[int | None], None], *, requested: Callable[[], None]) -> None:
        """Request a read index. `done` receives the index that must be dispatched, or None if leadership is lost.

        `requested` is called when the request is passed to the core. Later readers cannot share it and need their own.
        """

        def invoke(core: RaftCore, now_ms: int) -> None:
            requested()
            token = self._next_token
            self._next_token += 1
            self._barriers[token] = done
            try:
                core.barrier(token, now_ms)
            except RaftRefused:
                self._barriers.pop(token)(None)

        def drop() -> None:
            requested()
            done(None)

        self.call(invoke, drop)

    async def transfer(self, target: NodeId | None) -> TransferEnd:
        """Transfer leadership and return the result. Raises NotLeader or TransferRefused."""
        ended = trio.Event()
        result: list[TransferEnd] = []

        def end(how: TransferEnd) -> None:
            result.append(how)
            ended.set()

        def begin(core: RaftCore, now_ms: int) -> None:
            core.transfer(target, now_ms)
            self._transfers.append(end)

        await self.request(begin)
        await ended.wait()
        return result[0]

    def _drop_calls(self) -> None:
        """Fail all pending calls, barriers and transfers, because there is no core."""
        calls, self._calls = self._calls, deque()
        for _function, dropped in calls:
            if dropped is not None:
                dropped()
        barriers, self._barriers = self._barriers, {}
        for done in barriers.values():
            done(None)
        transfers, self._transfers = self._transfers, []
        for end in transfers:
            end(TransferEnd("", False, "the core was stopped"))

    @property
    def fault(self) -> tuple[StorageFault | None, str]:
        """The current storage fault, if any, and its reason."""
        writer = self._writer
        if writer.fault is None and (busy_s := writer.busy_for_s(trio.current_time())) > STALLED_S:
            return StorageFault.STALLED, f"disk hangs: a write has not finished for {busy_s:,.0f} s"
        return writer.fault, writer.reason

    # running

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Participate in the group until cancelled.

        Raises WrongStore before `started()`. Afterwards, InvariantBroken and any unexpected error propagate.
        """
        name = self.settings.group
        await self._bootstrap.identify()
        self._members.uuid = self.store_uuid
        remove = self._node.add(name, self)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._members.use(Membership(self.settings.peers))
                if self.storage.formed:
                    self._start_core()
                elif self._members.alone:
                    self._wake.set()  # a single replica forms its group without waiting for a hello
                self._transport.register(name, self)
                nursery.start_soon(self._loop)
                task_status.started()
        finally:
            self._nursery = None
            self._drop_calls()
            remove()
            self._transport.unregister(name)

    def _start_core(self) -> None:
        """Start a core from the log and the hard state, unless the hard state is lost or the log is damaged."""
        recovered = self.storage.recovered(self._hard.state)
        self._recovered_commit = recovered.commit
        if recovered.memberships:
            self._use_membership(*recovered.memberships[-1])
        if self._members.alone:
            recovered = _trusted(recovered)
        if self._bootstrap.waiting_for:
            log.error(
                "hard state lost; waiting for all voters to report their terms", extra={"group": self.settings.group}
            )
            return
        if self.storage.damage is not None:
            self._repairing_for = REPAIRING
            self._repairing = True
            self._host.log_released()
            return
        while self._unchecked_hellos:
            self._check_old_copy(*self._unchecked_hellos.popitem(), self.introduction)
        config = self._node.config
        self._start_writer()
        self.core = RaftCore(
            RaftConfig(
                node_id=self.node_id,
                heartbeat_ms=config.heartbeat_ms,
                election_ms=config.election_ms,
                tick_ms=config.tick_ms,
            ),
            random.Random(self._rng.getrandbits(64)),
            self.storage,
            self.storage.maker,
            recovered,
            self._node.now_ms(),
            self.settings.rules,
        )
        self._writer.sync = self.core.rules.wants_sync(self.core)
        self._repairing_for = ""
        self._note_members()
        self._host.core_started(self.core)
        for node in self._members.connected_ids:
            self.core.link_up(node, self._node.now_ms())
        self.tick() if self.core.alone else self._wake.set()

    def _start_writer(self) -> None:
        assert self._nursery is not None, "a writer starts only while the group runs"
        self._writer = writer = LogWriter(self.storage, self._hard, self._written, self.turn_now, self._took)
        self._writer_scope = scope = trio.CancelScope()
        self._reported_seq = self._reported_hard_seq = 0
        self._disk = DiskWatch(self._node.config.election_ms)

        async def run() -> None:
            with scope:
                await writer.run()

        self._nursery.start_soon(run)

    async def _loop(self) -> None:
        while True:
            await self._wake.wait()
            if self._failure is not None:
                raise self._failure
            if self.core is None:
                self._host.waiting()
            if self.core is not None and (self._held or self.storage.damage is not None):
                await self._stop_core()
            elif self._held and not self._repairing:
                self._suspend_bootstrap()
            elif self.core is not None:
                self._turn(self.core)
            elif self._repairing:
                self._drop_calls()
                if self._resume:
                    self._repairing = self._resume = False
                    self._start_core()
            else:
                await self._step_bootstrap()
            await self._membership_sender.send_pending()

    async def _step_bootstrap(self) -> None:
        ticked, self._tick_due = self._tick_due, False
        self._drop_calls()
        if await self._bootstrap.step(ticked=ticked):
            self._start_core()
            # Peers must receive the hello that shows this replica as formed before any of its requests.
            self._members.reintroduce()

    async def _stop_core(self) -> None:
        """Stop the core until `resume`, because the log is damaged or about to be replaced."""
        self.core = None
        self._repairing_for = INSTALLING if self._held else REPAIRING
        self._inbox.clear()
        self._drop_calls()
        self._feeders.clear_all()
        self._host.core_stopped()
        self._writer_scope.cancel()
        await self._writer.ended.wait()
        self._repairing = True
        self._stopped.set()
        self._stopped = trio.Event()
        self._host.log_released()

    def _suspend_bootstrap(self) -> None:
        """Suspend bootstrapping, because the empty log is about to be replaced. There is no core to stop."""
        self._repairing_for = INSTALLING
        self._repairing = True
        self._stopped.set()
        self._stopped = trio.Event()

    async def hold(self) -> None:
        """Stop the core until `resume`, so that an installation can replace the log. Returns after the last write."""
        self._held = True
        self._wake.set()
        while not self._repairing:
            await self._stopped.wait()

    def resume(self) -> None:
        """Start a new core after the log was repaired or replaced."""
        self._held = False
        self._resume = True
        self._wake.set()

    def tick(self) -> None:
        """Schedule a tick. However late it is, it counts as one."""
        self._tick_due = True
        self._wake.set()

    @property
    def _interrupted(self) -> bool:
        """Whether the core is about to be stopped."""
        return self._held or self._failure is not None or self.storage.damage is not None

    def turn_now(self) -> None:
        """Run a turn in the current scheduler pass, unless the loop must act first. An exception ends the loop."""
        core = self.core
        if core is None or self.turning or self._interrupted:
            self._wake.set()
            return
        try:
            self._turn(core)
        except Exception as error:
            self.fail(error)

    def _turn(self, core: RaftCore) -> None:
        self.turning = True
        try:
            self._take_turn(core)
        finally:
            self.turning = False

    def _take_turn(self, core: RaftCore) -> None:
        now_ms = self._node.now_ms()
        if self._objection is not None:  # must precede any message that arrived after it
            core.doubt(self._objection.starts, now_ms)
            self._objection = None
        writer = self._writer
        written = writer.done_seq > self._reported_seq
        if written:
            self._reported_seq = writer.done_seq
            core.append_done(writer.done_seq, now_ms)
        full = writer.fault is StorageFault.FULL
        if full and writer.hard_seq > max(self._reported_seq, self._reported_hard_seq):
            self._reported_hard_seq = writer.hard_seq
            core.hard_state_done(writer.hard_seq, now_ms)
        inbox, calls = self._inbox, self._calls
        while inbox:
            core.step(inbox.popleft(), now_ms)
        while calls:
            function, _dropped = calls.popleft()
            function(core, now_ms)
        if self._tick_due:
            self._tick_due = False
            core.tick(now_ms)
            self._witness.check(core)
            self._disk.check(core, writer, trio.current_time(), now_ms)
            self._host.ticked()
        self._carry_out(core, written=written)

    def _carry_out(self, core: RaftCore, *, written: bool) -> None:
        ready = core.ready()
        if ready.membership is not None or not core.plain:
            self._writer.sync = core.rules.wants_sync(core)
        advanced = written or ready.committed is not None or ready.acknowledged
        if advanced and core.role is Role.LEADER and ready.role is None:
            self._host.respond(core)
        self._route(ready)
        if advanced:
            self._host.advanced(core)
        self._notify(ready)

    def _written(self) -> None:
        """Called when the writer completes a write or encounters a fault."""
        if self._writer.fault is not None:
            fault = self._writer.fault
            self.call(lambda core, now_ms: self._disk.notify(core, fault, now_ms))
        self._wake.set()

    def _route(self, ready: Ready) -> None:
        group = self.settings.group
        if ready.appends:
            self._writer.put(ready.appends)  # first, so that the disk works while messages are sent
        for message in ready.send:
            if type(message) is AppendRequest:
                assert self._nursery is not None, "messages are sent only while the group runs"
                self._feeders.push(message, self._nursery)
            else:
                link = self._members.link(message.to)
                if link is not None:
                    # A producer is waiting for an append reply. Other messages can share a frame with other groups.
                    link.send_control(group, encode_message(message), prompt=type(message) is AppendReply)
        if ready.membership is not None:
            self._use_membership(*ready.membership)
            self._host.members_changed(ready.membership[1])
        if ready.role is not None:
            self._host.role_changed(ready.role)

    def _notify(self, ready: Ready) -> None:
        if ready.divergence:
            self._host.on_divergence(ready.divergence)
        if ready.rewind is not None:
            self._host.rewind_needed(ready.rewind)
        for grant in ready.reads:
            done = self._barriers.pop(grant.token, None)
            if done is not None:
                done(grant.index)
        for need in ready.installs:
            self._host.install_needed(need)
        if ready.transfer is not None:
            waiting, self._transfers = self._transfers, []
            for end in waiting:
                end(ready.transfer)

    def _found_damage(self, error: StorageDamaged) -> None:
        self._wake.set()  # the loop checks `storage.damage` first

    def _pending(self, first: int, last: int) -> Sequence[EntryLike]:
        return self.core.pending(first, last) if self.core is not None else ()

    # members and links

    @property
    def members(self) -> PeerDirectory:
        """The members of the group, and the links to them."""
        return self._members

    @property
    def store_uuid(self) -> str:
        """The identity of this store. It changes if the replica's disk is replaced."""
        return self._bootstrap.introduction().store_uuid

    @property
    def introduction(self) -> Introduction:
        return self._bootstrap.introduction()

    @property
    def waiting_for(self) -> str:
        """The reason why there is no core, for status and logs, or "" if there is one."""
        return self._repairing_for or self._bootstrap.waiting_for

    def _use_membership(self, index: int, membership: Membership) -> None:
        self._members.use(membership, index)
        self._membership_sender.use(index, membership)
        self._note_members()

    def _note_members(self) -> None:
        if self.core is not None:
            self.core.retired, self.core.alone = self._members.removed, self._members.alone

    def _known_commit(self) -> int:
        return self.core.commit if self.core is not None else self._recovered_commit

    def joinable(self) -> list[NodeId]:
        """Return the members with an empty store that need an installation, because entry 1 was deleted here."""
        return self._membership_sender.joinable()

    def send_bulk(self, node: NodeId, fields: Sequence[Any], body: Sequence[bytes]) -> bool:
        """Send one of the host's driver messages at the lowest priority. Return False if it was dropped."""
        link = self._members.link(node)
        return link is not None and link.send_bulk(self.settings.group, fields, body)

    def hello(self) -> dict[str, Any]:
        known = self._witness.notify()
        return hello_fields(self.settings.cluster, self.settings.group, self._bootstrap.introduction(), known)

    def check_hello(self, addr: Address, hello: dict[str, Any]) -> Mismatch | None:
        me = self._bootstrap.introduction()
        try:
            met = self._members.meet(addr, hello, me)
        except Fenced as fenced:
            self.fail(fenced)
            return Mismatch("recovery", str(fenced))
        if isinstance(met, Mismatch):
            return met
        if met.formed and me.formed:
            self._compare_memories(met, hello, me)
        self._bootstrap.hello(met)
        self._membership_sender.hello(met.node_id)
        self._wake.set()
        return None

    def _compare_memories(self, peer: Introduction, hello: dict[str, Any], me: Introduction) -> None:
        if self._witness.note(peer, [member.id for member in self._members.all]):
            self.call(lambda core, now_ms: core.remember(now_ms))
        self._check_old_copy(peer.node_id, hello, me)

    def _check_old_copy(self, peer: NodeId, hello: dict[str, Any], me: Introduction) -> None:
        last: int | None = self.core.last.index if self.core is not None else self.storage.last.index
        if self.core is None and self.storage.damage is not None:
            self._unchecked_hellos[peer], last = hello, None
        objection = self._witness.objection(hello, me, self._bootstrap.first_starts, last)
        if objection is None or self.old_copy:
            return
        self._objection, self.old_copy = objection, objection.reason
        log.error(
            "this store is an old copy; the replica will not vote until it has caught up with a leader",
            extra={
                "group": self.settings.group,
                "node": self.node_id,
                "peer": peer,
                "reason": objection.reason,
            },
        )

    def link_up(self, addr: Address) -> None:
        node = self._members.id_of(addr)
        if node is not None:
            self.call(lambda core, now_ms: core.link_up(node, now_ms))
            self._host.link_changed(node, up=True)

    def link_down(self, addr: Address) -> None:
        node = self._members.lost(addr)
        if node is None:
            return
        self._bootstrap.lost(node)
        self._feeders.clear(node)
        self._host.link_changed(node, up=False)

    def peer_gone(self, addr: Address) -> None:
        node = self._members.id_of(addr)
        if node is not None:
            self.call(lambda core, now_ms: core.link_down(node, now_ms))

    def receive(self, addr: Address, messages: Sequence[tuple[list[Any], memoryview]]) -> None:
        sender = self._members.id_of(addr)
        if sender is None:
            return
        for fields, body in messages:
            code = fields[0]
            if type(code) is int and code >= DRIVER_CODES:
                self._driver_message(sender, fields, body)
                continue
            message = decode_message(fields, body, sender, self.node_id, self.storage.parse)
            if self.core is not None:
                if not self.core.plain and (refusal := self.settings.rules.refuses(self.core, message)):
                    raise CodecError(refusal)
                if type(message) is AppendRequest:
                    self._witness.observe(message)
                self._inbox.append(message)
        self.turn_now()

    def receive_app(self, addr: Address, fields: list[Any], body: memoryview) -> None:
        sender = self._members.id_of(addr)
        if sender is not None:
            self._host.app_frame(sender, fields, body)

    def _driver_message(self, sender: NodeId, fields: list[Any], body: memoryview) -> None:
        if fields[0] == FORM and len(fields) == 4 and take_int(fields[1], 1) == KNOW and isinstance(fields[3], bytes):
            membership = self.storage.unpack_membership(fields[3])
            self._members.observe(take_int(fields[2], 1), membership)
            self._note_members()
        elif fields[0] == FORM:
            self._bootstrap.offered(sender, fields, body)
        else:
            self._host.driver_message(sender, fields, body)
