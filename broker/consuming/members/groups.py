"""Consumer group coordination: members, departures and queue locks, all of which survive a failover.

**Members** (`GroupMembers`). Every replica tracks the clients that send it heartbeats. The ready leader serves consumer
lists, sends change notifications, and logs each group's member set when it changes, at most once per second (op 9). For
35 s, a new leader merges the logged sets with its own live table (clients send a heartbeat every 30 s), and then drops
the members that stayed silent. Consumer lists therefore stay complete through a failover, and no consumer takes over
queues that still have an owner. A member's silence under earlier leaders counts towards those 35 s (`silence.py`).

A gRPC client is connected to only one replica. If it shares queues with members that pull, it requests its assignment
from the leader every few seconds, and counts as a member for 35 s after each request. Otherwise the leaders of a
topic's replica groups would have different lists, leaving some queues with two readers and others with none.

A notification makes every member request the list, so n members joining one by one would cost n² notifications and
lists. The first change is therefore sent immediately, and further changes are coalesced for five milliseconds per
member.

**Departures.** A client unregisters from every broker that it is connected to, and disconnects. The leader removes it
from its consumer group and logs the remaining members. Around a failover that is not enough: the old leader may have
lost the majority needed to log the change, and a new leader that has just started never had a connection to the client.
It would wait the full 35 s for the member, whose queues would have no reader in the meantime. So a follower forwards a
departure like any request for the leader, and every replica remembers departures for as long as inherited members
count. The leader also logs a departure before it serves a list without that member.

**Queue locks** (`Leases`) for ordered consumption are served by the ready leader. Their owners are in the log (op 10)
and their leases in memory (see `broker.metadata.locks` for both tables and the rule). This service starts the leases
with each term, logs changes of owner, and responds only once they are applied. It also waits until the client's logged
silence is cleared, or the next leader would shorten the lease that the response promises.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

import trio

from broker.config import BrokerConfig
from broker.consuming.members.silence import STEP_S, Client, Silence
from broker.hooks import Component, leader_task, on_term_begin, on_term_end
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.clients import NOT_SUBSCRIBED, ClientTable
from broker.metadata.groups import settings_of
from broker.metadata.locks import LockLeases
from broker.metadata.member_filters import MEMBER_FILTERS, described
from broker.metadata.ops import LocksPut, MembersPut, Op, queue_of, tid_of
from broker.metadata.row_kinds import LOCK_SILENCE, MEMBER_SILENCE
from broker.metadata.state import GroupState
from broker.metadata.tables import Overlaid
from broker.replication.base import NO_LEADER, NotLeading, Overloaded
from broker.replication.forwarding import Forwarder
from broker.replication.replicator import RaftReplicator
from broker.server.worker_pool import outside_pool
from broker.slices import Sliced
from trimq.wire.codes import RequestCode
from trimq.wire.command import FLAG_ONEWAY, Command, encode
from trimq.wire.headers.client import UnregisterClientHeader

__all__ = ["INHERIT_S", "PERIOD_S", "Departures", "GroupMembers", "Leases", "warn_of_conflict"]


log = logging.getLogger(__name__)

INHERIT_S = 35.0
"""How long a new leader keeps logged members without a heartbeat: slightly more than one heartbeat interval."""
CONFLICT_CHARS_MAX = 300
RECONNECT_S = 1.8
"""How long a member keeps its holds without a connection. trimq's client notices the loss within a second."""
PERIOD_S = 1.0
"""The minimum interval between writes of member sets to the log."""
PAUSE_PER_MEMBER_S = 0.005
"""The minimum interval between a group's change notifications, per member."""


@dataclass(slots=True)
class _LockTerm:
    """What a leader knows about locks besides the log."""

    leases: LockLeases
    silence: Silence
    silent: set[Client]
    """The inherited owners that have not requested a lock in this term."""


class Leases(Component):
    """The lock service of one replica. It is usable between `begin_term` and `end_term`."""

    def __init__(self, admission: Admission, members: GroupMembers) -> None:
        self._admission = admission
        self._members = members
        self._term: _LockTerm | None = None

    @on_term_begin
    def begin_term(self) -> None:
        """Give every lock in the log a lease, now that this replica is the ready leader."""
        tables = self._admission.view.tables
        silence = Silence(self._admission, LOCK_SILENCE, tables.rows.all(LOCK_SILENCE))
        leases = LockLeases(tables.locks, trio.current_time(), silence.earlier_s)
        self._term = _LockTerm(leases, silence, self._owners())

    @on_term_end
    def end_term(self) -> None:
        self._term = None

    @leader_task
    async def watch_inherited(self) -> None:
        """Log the silence of the inherited owners, until each has shown up or has lost its locks."""
        term = self._current()
        while True:
            await trio.sleep(STEP_S)
            with suppress(Overloaded, Refused):  # the next step tries again
                for gid, keys in term.leases.expired(trio.current_time()).items():
                    self._admission.put_ops([_locks_op(gid, "", keys)])
                term.silent &= self._owners()
                term.silence.log(term.silent)
                if not term.silent:
                    return

    def _owners(self) -> set[Client]:
        return {(gid, client) for (gid, _), client in self._admission.view.tables.locks.all()}

    async def lock(self, gid: int, client: str, keys: Sequence[int]) -> list[int]:
        """Acquire or renew the locks on these queue keys, and return the keys that `client` now owns.

        Wait until any change of owner is applied, and the end of its silence. Raises `NotLeading` if leadership is lost
        meanwhile, which the client can safely retry.
        """
        info = self._admission.view.tables.groups.by_id.get(gid)
        there = frozenset(self._members.consumer_ids(info.name)) if info is not None else frozenset()
        term = self._current()
        result = term.leases.lock(
            gid, client, list(dict.fromkeys(keys)), trio.current_time(), gone=lambda owner: owner not in there
        )
        term.silent.discard((gid, client))
        ops = term.silence.clearing((gid, client))
        if result.changed:
            ops.append(_locks_op(gid, client, result.changed))
        if ops:
            await self._admission.apply(ops)
            term.silence.cleared((gid, client))
        return result.granted

    async def unlock(self, gid: int, client: str, keys: Sequence[int]) -> None:
        """Release the locks that `client` owns among these, and wait until that is applied."""
        freed = self._current().leases.unlock(gid, client, list(dict.fromkeys(keys)))
        if freed:
            await self._admission.apply([_locks_op(gid, "", freed)])

    def holder(self, gid: int, key: int) -> str:
        """Return the client that holds an unexpired lock on a queue, or ""."""
        owner = self._admission.view.tables.locks.owner(gid, key)
        return owner if owner and trio.current_time() < self._current().leases.deadline(gid, key) else ""

    def inherit(self, gid: int, key: int, client: str) -> list[Op]:
        """Return the ops that give the lock of a queue that has moved here to its owner, who gets a full lease."""
        term = self._current()
        term.leases.inherit(gid, key, client, trio.current_time())
        term.silent.discard((gid, client))
        return [_locks_op(gid, client, [key]), *term.silence.clearing((gid, client))]

    def _current(self) -> _LockTerm:
        if self._term is None:
            raise NotLeading(NO_LEADER)
        return self._term


def _locks_op(gid: int, client: str, keys: Iterable[int]) -> LocksPut:
    return LocksPut(gid, client, [(tid_of(key), queue_of(key)) for key in keys])


class Departures:
    """The departures that one replica received in the last `keep_s` seconds. `now` is a monotonic clock."""

    def __init__(self, forwarder: Forwarder, now: Callable[[], float], keep_s: float) -> None:
        self._forwarder = forwarder
        self._now = now
        self._keep_s = keep_s
        self._departed: dict[tuple[str, str], float] = {}
        """(consumer group, client id) → time of departure, oldest first."""

    def record(self, group: str, client_id: str, *, pass_on: bool) -> None:
        """Record that a consumer left its group. With `pass_on`, forward that to the current or next leader."""
        self._forget_old()
        self._departed.pop((group, client_id), None)
        self._departed[group, client_id] = self._now()
        if pass_on:
            header = UnregisterClientHeader(client_id=client_id, consumer_group=group)
            self._forwarder.notify(
                encode(Command(code=RequestCode.UNREGISTER_CLIENT, flag=FLAG_ONEWAY, ext=header.to_ext()))
            )

    def all(self) -> dict[str, set[str]]:
        """Return the client ids that left, by consumer group. Any that have rejoined are also in the live table."""
        self._forget_old()
        left: dict[str, set[str]] = {}
        for group, client_id in self._departed:
            left.setdefault(group, set()).add(client_id)
        return left

    def _forget_old(self) -> None:
        since = self._now() - self._keep_s
        while self._departed:
            key, when = next(iter(self._departed.items()))
            if when >= since:
                return
            del self._departed[key]


def warn_of_conflict(group: str, subscriptions: Mapping[str, tuple[str, ...]]) -> None:
    log.warning(
        "members of a consumer group have different subscriptions, so messages that only some subscribe "
        "to wait in the queues of the others: give every member the same subscriptions",
        extra={"group": group, "subscriptions": subscriptions},
    )


class GroupMembers(Component):
    """The consumer lists and change notifications of one replica."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        departures: Departures,
    ) -> None:
        self._config = config
        self._state = state
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._departures = departures
        self._notify_changes = self._config.notify_ids_changed
        self._inherited: dict[str, set[str]] = {}
        self._requesting: dict[str, dict[str, float]] = {}
        """Consumer group → member that requested its assignment → when that membership expires."""
        self._reconnecting: dict[str, float] = {}
        """Client id → until when it may reconnect, in ascending order of that time."""
        self._silence: Silence | None = None
        self._dirty: dict[str, None] = {}
        self._wake = trio.Event()
        self._opaque = 0
        self._reported: dict[str, float] = {}
        """Consumer group → the earliest time for its next notification."""
        self._unnotified: dict[str, None] = {}
        """The consumer groups with a pending notification."""
        self._wait = trio.Event()
        self._conflicts: dict[str, dict[str, tuple[str, ...]]] = {}
        self.in_conflict = self._conflicts.keys()
        """Includes every group whose members subscribe differently."""
        self.on_conflict: list[Callable[[], None]] = []
        """Called when members have begun to subscribe differently."""
        self.on_left: list[Callable[[str, str], None]] = []
        """Called with a consumer group and a client id that has unregistered, at any replica."""
        self._outdated: set[str] = set()
        """The groups whose conflicts may have ended with a member's departure."""
        self._doubled: frozenset[str] = frozenset()

    # --- called synchronously by request handlers and when a connection closes

    def consumer_ids(self, group: str) -> list[str]:
        """Return a consumer group's sorted client ids: connected, inherited, or recently requesting an assignment."""
        live = self._clients.consumer_group(group)
        ids = live.client_ids if live is not None else []
        others = {*self._inherited.get(group, ()), *self._requesting.get(group, ())}
        return sorted({*ids, *others}) if others else list(ids)

    def tasks(self, group: str) -> Sequence[str]:
        """Return the functions that a consumer group's connected workers run. More than one is a clash of names."""
        live = self._clients.consumer_group(group)
        return live.tasks if live is not None else ()

    def note_assignment_request(self, group: str, client_id: str) -> None:
        """Record that a member requested its assignment. It may be connected to any replica."""
        known = client_id in self.consumer_ids(group)
        self._requesting.setdefault(group, {})[client_id] = trio.current_time() + INHERIT_S
        if not known:
            self.changed([group])

    def expire_queries(self) -> None:
        """Drop the members that no longer request their assignment. Called periodically."""
        self._update_conflicts()
        now = trio.current_time()
        self._reported = {group: until for group, until in self._reported.items() if until > now}
        for group, requesting in list(self._requesting.items()):
            if silent := [each for each, until in requesting.items() if until <= now]:
                self.changed([group], gone=silent)
            if not requesting:
                del self._requesting[group]

    def changed(self, groups: Iterable[str], *, gone: Iterable[str] = ()) -> None:
        """Record that the members or subscriptions of these consumer groups changed. `gone` lists departed client ids.

        The ready leader notifies every member, including a new one.
        """
        left = set(gone)
        for group in groups:
            if self._silence is not None or self._replicator.admitting:  # a new term marks all groups
                self._dirty[group] = None
            if left and (inherited := self._inherited.get(group)) is not None:
                inherited -= left
            for client_id in left:
                self._requesting.get(group, {}).pop(client_id, None)
            if not left:
                self._warn_of_conflicts(group)
            elif group in self._conflicts:  # a departure starts no conflict, and a whole group may leave at once
                self._outdated.add(group)
            if self._replicator.is_ready:
                self._notify_soon(group)
        self._wake.set()

    def disconnected(self, groups: Iterable[str], client_ids: Collection[str]) -> None:
        """Record that members lost their connection without unregistering."""
        now, reconnecting = trio.current_time(), self._reconnecting
        for client_id in [*takewhile(lambda known: reconnecting[known] <= now, reconnecting), *client_ids]:
            reconnecting.pop(client_id, None)
        reconnecting.update(dict.fromkeys(client_ids, now + RECONNECT_S))
        self.changed(groups, gone=client_ids)

    @property
    def is_complete(self) -> bool:
        """Whether this replica has inherited the members that are not connected to it, as a leader does."""
        return self._silence is not None

    def is_alive(self, group: str, client_id: str) -> bool:
        """Return whether a client is a member, or has lost its connection too recently to be taken for dead."""
        if client_id in self._reconnecting and trio.current_time() < self._reconnecting[client_id]:
            return True
        return client_id in self.consumer_ids(group)

    def left(self, group: str, client_id: str, *, was_live: bool, passed_on: bool) -> None:
        """Record that a consumer unregistered.

        `was_live` means that it was connected to this replica, and `passed_on` that another replica forwarded the
        request.
        """
        self._departures.record(group, client_id, pass_on=not (passed_on or self._replicator.admitting))
        for listener in self.on_left:
            listener(group, client_id)
        if was_live or client_id in self._inherited.get(group, ()) or client_id in self._requesting.get(group, ()):
            self.changed([group], gone=[client_id])

    def _notify_soon(self, group: str) -> None:
        if trio.current_time() >= self._reported.get(group, 0.0):
            self._notify(group)
        else:
            self._unnotified[group] = None
            self._wait.set()

    async def _notify_pending(self) -> None:
        """Send each group's coalesced notification when it is due."""
        while True:
            await self._wait.wait()
            now = trio.current_time()
            for group in [each for each in self._unnotified if self._reported.get(each, 0.0) <= now]:
                self._notify(group)
            if self._unnotified:
                await trio.sleep_until(min(self._reported.get(group, now) for group in self._unnotified))
            else:
                self._wait = trio.Event()

    def _notify(self, group: str) -> None:
        self._unnotified.pop(group, None)
        found = self._clients.consumer_group(group)
        if found is None or found.broadcast or not self._notify_changes:
            return
        info = self._state.groups.get(group)
        if info is not None and not settings_of(info.settings).notify_consumer_ids_changed_enable:
            return
        links = self._clients.links(group)
        self._reported[group] = trio.current_time() + PAUSE_PER_MEMBER_S * len(links)
        self._opaque += 1
        notice = encode(
            Command(
                code=RequestCode.NOTIFY_CONSUMER_IDS_CHANGED,
                opaque=self._opaque,
                flag=FLAG_ONEWAY,
                ext={"consumerGroup": group},
            )
        )
        for link in links:
            link.send(notice)

    def _warn_of_conflicts(self, group: str) -> None:
        found = self._clients.consumer_group(group)
        conflicts = found.conflicts() if found is not None else {}
        if conflicts and self._conflicts.get(group) != conflicts:
            warn_of_conflict(group, conflicts)
            for listener in self.on_conflict:
                listener()
        if conflicts:
            self._conflicts[group] = conflicts
        else:
            self._conflicts.pop(group, None)

    @property
    def conflicts(self) -> Mapping[str, Mapping[str, tuple[str, ...]]]:
        """Consumer group → topic → the conflicting subscriptions of its members."""
        self._update_conflicts()
        return self._conflicts

    def differences(self, group: str) -> Mapping[str, tuple[str, ...]]:
        """Like `conflicts` for one group, with the logged filters of members that are connected elsewhere."""
        info = self._state.groups.get(group)
        rows = {} if info is None else self._state.tables.rows.of_group(MEMBER_FILTERS, info.gid)
        return {topic: described(filters) for (_, topic), filters in rows.items()} | {**self.conflicts.get(group, {})}

    def count_differing(self) -> int:
        """Return the number of consumer groups that have `differences`."""
        logged = (self._state.groups.by_id.get(gid) for gid, _ in self._state.tables.rows.keys(MEMBER_FILTERS))
        return len({*self.conflicts, *(group.name for group in logged if group is not None)})

    def _update_conflicts(self) -> None:
        while self._outdated:
            self._warn_of_conflicts(self._outdated.pop())

    def losing_conflict(self, group: str) -> str:
        """Describe a subscription conflict that makes the group lose messages, or return "" if there is none.

        Broadcast members do not share messages, and members that pop may read different topics.
        """
        found = self._clients.consumer_group(group)
        if found is None or group not in self.conflicts or found.broadcast:
            return ""
        for topic, texts in self._conflicts[group].items():
            if found.has_push_members or sum(text != NOT_SUBSCRIBED for text in texts) > 1:
                return f"{topic}: {' / '.join(texts)}"[:CONFLICT_CHARS_MAX]
        return ""

    @property
    def doubled(self) -> frozenset[str]:
        """The client ids that the last check found on several connections."""
        return self._doubled

    def warnings(self, group: str) -> list[str]:
        """Return warnings about a consumer group for operators, one sentence each."""
        declared = [
            f"members subscribe differently to {topic}: {' / '.join(texts)}"
            for topic, texts in self.differences(group).items()
        ]
        found = self._clients.consumer_group(group)
        ids = {each for each in self._doubled if len(found.with_id(each)) > 1} if found is not None else set()
        return declared + [
            f"client id {each} is used by several clients, so they read the same queues and other queues have no "
            "consumer"
            for each in sorted(ids)
        ]

    def check_duplicate_ids(self) -> None:
        """Log a warning for each newly duplicated client id. Called periodically."""
        doubled = frozenset(self._clients.duplicate_ids.all())
        for client_id in sorted(doubled - self._doubled):
            log.warning(
                "several clients use the same client id, so in a consumer group they read the same queues and "
                "other queues have no consumer: give each client a unique id (instance name)",
                extra={"client": client_id},
            )
        self._doubled = doubled

    # --- the leader's loop

    @leader_task
    async def run_term(self) -> None:
        """Write member sets to the log while this replica is the ready leader. Cancelled when the term ends."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._notify_pending)
            while True:
                if not self._inherited:
                    await self._wake.wait()
                self._wake = trio.Event()
                self.log_sets()
                await trio.sleep(PERIOD_S)
                await self._expire_inherited()

    @on_term_begin
    def begin_term(self) -> None:
        """Inherit the members in the log."""
        self._silence = Silence(self._admission, MEMBER_SILENCE, self._state.rows.all(MEMBER_SILENCE))
        left = self._departures.all()
        for gid, logged in self._state.members.all():
            info = self._state.groups.by_id.get(gid)
            if info is not None and logged:
                self._inherited[info.name] = set(logged) - left.get(info.name, set())
                self._dirty[info.name] = None
        for name in *self._clients.consumer_groups(), *self._requesting:
            self._dirty[name] = None
        self._wake.set()

    @on_term_end
    def end_term(self) -> None:
        """Send the pending notifications and drop the inherited members. The next leader inherits from the log."""
        for group in list(self._unnotified):
            self._notify(group)
        self._inherited.clear()
        self._silence = None

    def _silent(self) -> list[Client]:
        """Return the inherited members that are neither connected nor requesting an assignment."""
        silent: list[Client] = []
        for group, ids in self._inherited.items():
            if (info := self._state.groups.get(group)) is not None:
                silent += [(info.gid, client_id) for client_id in ids - self._present(group)]
        return silent

    async def _expire_inherited(self) -> None:
        """Drop the inherited members whose time to send a heartbeat has run out."""
        async for group, ids in Sliced(sorted(self._inherited.items())):
            info = self._state.groups.get(group)
            if info is None or self._silence is None:
                expired = set(ids)
            else:
                expired = {client_id for client_id in ids if self._silence.seconds((info.gid, client_id)) >= INHERIT_S}
            ids -= expired
            if not ids:
                del self._inherited[group]
            if expired - self._present(group):
                self.changed([group])

    def _present(self, group: str) -> set[str]:
        live = self._clients.consumer_group(group)
        return {*(live.client_ids if live is not None else ()), *self._requesting.get(group, ())}

    def log_if_new(self, group: str, gid: int, client_id: str) -> None:
        """Log a new member now, because it acquires queues that the next leader must keep for it."""
        if group in self._dirty and client_id not in (self._state.members.get(gid) or ()):
            self.log_sets()

    def log_if_missing(self, groups: Iterable[str]) -> None:
        """Log the members that stayed connected while their consumer group was deleted and created again."""
        if not self._replicator.is_ready:
            return
        for group in groups:
            info, live = self._state.groups.get(group), self._clients.consumer_group(group)
            if info is not None and live is not None and not live.broadcast and not self._state.members.get(info.gid):
                self._dirty[group] = None
                self._wake.set()

    async def readers(self, group: str) -> list[str]:
        """Return the members that share the queues: `logged_ids` without the stopped ones, unless all are stopped."""
        ids, live = await self.logged_ids(group), self._clients.consumer_group(group)
        members = () if live is None else live.members.values()
        stopped = {each.client_id for each in members if each.is_stopped}
        stopped -= {each.client_id for each in members if not each.is_stopped}
        return [each for each in ids if each not in stopped] or ids

    async def logged_ids(self, group: str) -> list[str]:
        """Like `consumer_ids`, but log departures first, or the next leader could undo them. Raises `NotLeading`."""
        info, ids = self._state.groups.get(group), self.consumer_ids(group)
        if info is None or not self._replicator.is_ready:
            return ids
        admitted = set(self._admitted.members.get(info.gid) or ())
        if admitted.union(self._state.members.get(info.gid) or ()).issubset(ids):
            return ids
        # Consumers must be able to rebalance while the log is stalled or takes no writes.
        with outside_pool(), trio.move_on_after(PERIOD_S), suppress(Overloaded, Refused):
            if not admitted.issubset(ids):
                self._admission.put_ops([MembersPut(info.gid, tuple(ids))])
            await self._admission.settle()
        return sorted({*ids, *self.consumer_ids(group)})  # with those that have joined meanwhile

    @property
    def _admitted(self) -> Overlaid | GroupState:
        """The tables as they will be once the writes in flight are applied."""
        return self._admission.view.tables if self._admission.admitting else self._state

    def log_sets(self) -> None:
        """Log the changed member sets and silences. Also called ahead of time when leadership is transferred."""
        ops: list[Op] = []
        dirty, self._dirty = self._dirty, {}
        for name in dirty:
            info = self._admitted.groups.get(name)
            if info is None:
                continue  # not created yet, or deleted; the heartbeat that creates it marks it dirty again
            found = self._clients.consumer_group(name)
            ids = () if found is not None and found.broadcast else tuple(self.consumer_ids(name))
            if tuple(self._admitted.members.get(info.gid) or ()) != ids:
                ops.append(MembersPut(info.gid, ids))
        try:
            if ops:
                self._admission.put_ops(ops)
            if self._silence is not None:
                self._silence.log(self._silent())
        except (NotLeading, Overloaded, Refused):
            # Retry with the next change, or leave it to the next leader. This leader's lists stay correct meanwhile.
            self._dirty.update(dirty)
