"""The in-memory route table: which brokers serve which topics, and the leader of each replica group.

The table does no I/O. The caller passes `now` (seconds on any monotonic clock) and the id of the connection on which a
request arrived. Brokers register all of the data and refresh it within 30 s, so a name server stores no routes on disk,
and name servers are independent of each other.

- A **closed connection** immediately removes the entries that were registered through it. Otherwise an entry expires if
  it is not refreshed within its heartbeat timeout (120 s unless the broker specifies one). That covers machines that
  disappear without closing their connections (`expire_silent_brokers`).
- An address has **one id** per broker name, and registering under a new id removes the old one. So a leader that became
  a follower is no longer listed as the leader.
- **A stale leader cannot reclaim the route.** `DataVersion.stateVersion` carries the term, and id 0 is refused to a
  term below the highest one that has held it. That term is forgotten with the broker name's last entry, because a
  replica group that was wiped and formed again starts at term 1.
- Topic data is accepted from **id 0 only**, and only if its data version differs from the stored one. A topic that is
  missing from a registration is removed only if the sender marks the table as complete (`full`), because RocketMQ 5's
  brokers also send partial tables. Otherwise, topics are removed by `delete_topic`, by `put_topic` without queues, or
  with their last broker.
- A large table arrives in **pages**, each complete for a range of names. A group's first table, and its leader, appear
  only with the last page: a producer would take a topic without a route for a new one. Later tables apply page by page,
  so a new leader has the routes with its first.
- When its last replica leaves, a replica group disappears from the routes but is recorded as **missing**, so that tools
  do not mistake the remaining groups for the whole cluster. A read-only group that shuts down cleanly and without work
  is not recorded. After a restart, the name server learns of missing groups from the others.

Queries have no side effects. `generation` increases with every change, so it can be used as a cache key.

Based on RocketMQ's RouteInfoManager (tables, 120 s timeout, connection close, the stateVersion check of 5.x).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import merge
from itertools import groupby, takewhile
from typing import NoReturn

import trio

from namesrv.group_topics import GroupTopics, TopicQueues
from trimq.message.keys import KEYED_S
from trimq.message.names import is_users_topic
from trimq.message.permissions import PERM_WRITE
from trimq.wire.body.route import DataVersion

__all__ = [
    "HEARTBEAT_LIMIT_S",
    "BrokerGroup",
    "BrokerRegistration",
    "DataVersion",
    "MissingGroup",
    "Registered",
    "RegisteredReplica",
    "RouteTable",
    "TableFull",
    "TopicQueues",
    "TopicRoute",
    "expire_silent_brokers",
]


log = logging.getLogger(__name__)

HEARTBEAT_LIMIT_S = 120.0
LEADER_ID = 0
NO_VERSION = DataVersion()

GROUPS_MAX = 10_000
"""Maximum number of broker names. A cluster has tens; the limit keeps a faulty client from exhausting memory."""
REPLICAS_MAX = 64
"""Maximum number of addresses per broker name."""
TOPICS_MAX = 5_000_000
"""A topic counts once for each replica group that has it."""
MISSING_MAX = 256
LINEAGES_MAX = 8


class TableFull(Exception):
    """A registration would exceed one of the table's limits. None of it was applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerRegistration:
    """The contents of a broker's registration request."""

    cluster: str
    broker_name: str
    addr: str
    broker_id: int
    ha_addr: str = ""
    version: DataVersion = NO_VERSION
    topics: Mapping[str, TopicQueues] | None = None
    """The topic table, or None if the request contained none."""
    full: bool = False
    """Whether `topics` is complete, so that topics which it omits are removed."""
    paged: bool = False
    """Whether this is a page of the table (with `full`) or of changes. Several may have the same version."""
    after: str = ""
    through: str = ""
    """The bounds of the names for which a page is complete. An empty one is open."""
    deleted: Sequence[str] = ()
    heartbeat_s: float = HEARTBEAT_LIMIT_S
    acting_master: bool | None = None
    zone: str = ""
    lineage: int = 0
    """The random id of the broker's log, or 0 if it has none or is RocketMQ's."""

    @property
    def ends_table(self) -> bool:
        return self.full and not self.through

    def replica(self, conn_id: int, now: float) -> RegisteredReplica:
        return RegisteredReplica(
            self.addr, self.broker_id, self.ha_addr, self.version, conn_id, self.heartbeat_s, now, self.lineage
        )

    def apply_to(self, table: GroupTopics) -> None:
        topics = self.topics or {}
        if self.full:
            table.keep_only(topics, self.after, self.through)
        for topic in self.deleted:
            table.drop(topic)
        for topic, queues in topics.items():
            table.put(topic, queues)


@dataclass(slots=True)
class RegisteredReplica:
    """One registered replica of a replica group."""

    addr: str
    broker_id: int
    ha_addr: str
    version: DataVersion
    conn_id: int
    heartbeat_s: float
    refreshed_at: float
    lineage: int = 0

    def expires_at(self) -> float:
        return self.refreshed_at + self.heartbeat_s


@dataclass(slots=True)
class BrokerGroup:
    """All replicas that share a broker name."""

    name: str
    cluster: str
    replicas: dict[int, RegisteredReplica] = field(default_factory=dict)
    """By broker id."""
    rivals: dict[str, RegisteredReplica] = field(default_factory=dict)
    """By address, the connected brokers whose id another has. An empty or unrelated store picks its id by itself."""
    topics: GroupTopics = field(default_factory=GroupTopics)
    leader_version: int = 0
    """The highest stateVersion that has registered as id 0."""
    lineage: int = 0
    """That of the last leader. The versions of different lineages cannot be compared."""
    lineages: tuple[int, ...] = ()
    """The last few that have registered with this name, also before an outage, in order of their first appearance."""
    topics_version: DataVersion | None = None
    """Version of the stored topic table, or None if the next table must be accepted."""
    acting_master: bool | None = None
    zone: str = ""
    wiped: bool = False
    """Whether an administrator removed the write permission from all its topics, including future ones."""
    last_leader: str = ""
    """The address that last held id 0. Only that replica is sure to have applied all that was acknowledged."""
    is_empty: bool = False
    """Whether that replica has unregistered, and reported no work."""

    def permitted(self, queues: TopicQueues) -> TopicQueues:
        return replace(queues, perm=queues.perm & ~PERM_WRITE) if self.wiped else queues

    def writable_topics(self) -> dict[str, TopicQueues]:
        """Return the users' plain topics that producers are routed to here."""
        return {
            name: queues
            for name, queues in self.topics.queues.items()
            if self.permitted(queues).perm & PERM_WRITE
            and is_users_topic(name, self.cluster, self.name)
            and name not in self.topics.logical
        }

    def addrs(self) -> dict[int, str]:
        """Return the addresses by broker id, in ascending order."""
        return {broker_id: self.replicas[broker_id].addr for broker_id in sorted(self.replicas)}

    def forget_version(self) -> None:
        """Accept the leader's next topic table regardless of its version."""
        self.topics_version = None
        if (leader := self.replicas.get(LEADER_ID)) is not None:
            leader.version = NO_VERSION

    def is_unrelated(self, reg: BrokerRegistration) -> bool:
        return bool(self.lineage and reg.lineage) and self.lineage != reg.lineage

    def add_rival(self, replica: RegisteredReplica) -> None:
        if len(self.rivals) < REPLICAS_MAX:
            self.rivals[replica.addr] = replica

    def find(self, addr: str) -> RegisteredReplica | None:
        return next((replica for replica in self.replicas.values() if replica.addr == addr), None)


@dataclass(frozen=True, slots=True)
class MissingGroup:
    """A replica group whose last replica has left."""

    name: str
    cluster: str
    addrs: Mapping[int, str]
    """The address of the last replica, by broker id."""
    topics: Mapping[str, TopicQueues]
    """The group's topics. Empty if none of its leaders ever registered here, and then it may have any."""
    since: float
    wiped: bool = False
    lineages: tuple[int, ...] = ()
    refused: Mapping[str, int] = field(default_factory=dict)
    """By address, the lineages that were waiting for its name when it went down, and so are not it after a wipe."""


@dataclass(frozen=True, slots=True)
class Registered:
    """The result of a registration."""

    accepted: bool
    reason: str = ""
    """The reason for a rejection."""
    is_outranked: bool = False
    """Whether it is rejected because an unrelated log has the name."""
    master_addr: str = ""
    """The address of id 0, if it is known and the registering replica has another id."""
    ha_addr: str = ""


@dataclass(frozen=True, slots=True)
class TopicRoute:
    """The location of a topic's queues."""

    queues: tuple[tuple[str, TopicQueues], ...]
    """(broker name, queues) pairs, sorted by name."""
    groups: tuple[BrokerGroup, ...]


class RouteTable:
    """The registered brokers and their topics."""

    def __init__(self) -> None:
        self._groups: dict[str, BrokerGroup] = {}
        self._loading: dict[int, GroupTopics] = {}
        """First tables whose last page has not arrived, by connection."""
        self._missing: dict[str, MissingGroup] = {}
        self._retired: dict[str, MissingGroup] = {}
        """Forgotten groups with their writable topics. They may be restarting, so their order keys wait as usual."""
        self._known: dict[str, None] = {}
        """The broker names that have had a leader or were forgotten. One that is no longer listed has been removed."""
        self._members: set[str] = set()
        """The replica groups that have a part in a directory. One that a key map omits lacks the topic."""
        self._first_logs: dict[str, int] = {}
        """By broker name, the lineage of its first leader since an administrator last ran `forget`."""
        self.generation = 0
        """Increases whenever the result of a query may change."""

    # -- updates from brokers --------------------------------------------------------------------------------------

    def register(self, reg: BrokerRegistration, *, conn_id: int, now: float) -> Registered:
        """Apply a broker's registration. Raises `TableFull`."""
        group = self._groups.get(reg.broker_name)
        if group is not None and (refusal := self._refusal(group, reg)):
            if group.find(reg.addr) is None:
                group.add_rival(reg.replica(conn_id, now))
            return Registered(False, refusal, group.is_unrelated(reg))
        if (down := self._missing.get(reg.broker_name)) is not None and reg.lineage in down.refused.values():
            advice = f"if the other is gone for good, run trimq broker forget {down.name}"
            reason = f"{down.name} is down, and ran beside the unrelated log of {reg.addr}: {advice}"
            return Registered(False, reason, is_outranked=True)
        if (
            not (reg.full or reg.paged)
            and len(reg.topics or ()) == 1
            and (group is None or group.find(reg.addr) is None)
        ):
            # RocketMQ 5 registers single topics as they change. As the first table, that would be taken as complete.
            return Registered(False, "register broker failed: unknown address, send the whole topic table")
        has_table = group is not None and bool(group.topics.queues)
        if not reg.paged or (reg.full and not reg.after):
            self._loading.pop(conn_id, None)
            if reg.paged and not has_table:
                self._loading[conn_id] = GroupTopics()
        elif not has_table and conn_id not in self._loading:
            return Registered(False, "register broker failed: the first page is missing, send the whole topic table")
        self._check_limits(group, reg)
        if conn_id in self._loading and not reg.ends_table:
            reg.apply_to(self._loading[conn_id])
            return Registered(True)
        if group is None:
            group = self._groups[reg.broker_name] = BrokerGroup(reg.broker_name, reg.cluster)
            if (before := self._missing.get(group.name)) is not None:
                group.lineages = before.lineages
        if reg.lineage and reg.lineage not in group.lineages:
            group.lineages = (*group.lineages, reg.lineage)[-LINEAGES_MAX:]
        self._place(group, reg, conn_id, now)
        if reg.broker_id == LEADER_ID:
            if group.is_unrelated(reg):
                group.leader_version, group.topics_version = 0, None
            group.leader_version = max(group.leader_version, reg.version.stateVersion)
            group.lineage = reg.lineage
            group.last_leader, group.is_empty = reg.addr, False
            self._note_log(group)
            self._note_name(group.name)
            group.topics = self._loading.pop(conn_id, group.topics)
            self._take_topics(group, reg)
            self._missing.pop(group.name, None)
            self._retired.pop(group.name, None)
            return Registered(True)
        leader = group.replicas.get(LEADER_ID)
        return Registered(True, master_addr=leader.addr, ha_addr=leader.ha_addr) if leader else Registered(True)

    @staticmethod
    def _refusal(group: BrokerGroup, reg: BrokerRegistration) -> str:
        """Return the reason why `reg` may not register, or "" if it may.

        Of two unrelated logs, a later one keeps the name only until an earlier one has a leader.

        The address that currently holds id 0 may register with a lower version. It must be a new process, because its
        predecessor at that address cannot still be running.
        """
        if group.is_unrelated(reg):
            holders = {each.addr for each in group.replicas.values() if each.lineage == group.lineage} - {reg.addr}
            if not holders or reg.lineage in takewhile(lambda each: each != group.lineage, group.lineages):
                return ""
            where = ", ".join(sorted(holders))
            return f"{group.name} is registered at {where}, and the log of {reg.addr} is unrelated to that"
        if reg.broker_id != LEADER_ID:
            return ""
        version = reg.version.stateVersion
        leader = group.replicas.get(LEADER_ID)
        if version >= group.leader_version or (leader is not None and leader.addr == reg.addr):
            return ""
        holder = f", held by {leader.addr}" if leader is not None else ""
        return (
            f"{reg.addr} is no longer the leader of {group.name}: term {version} is older than "
            f"{group.leader_version}{holder}"
        )

    def _check_limits(self, group: BrokerGroup | None, reg: BrokerRegistration) -> None:
        if group is None and len(self._groups) >= GROUPS_MAX:
            raise TableFull(f"more than {GROUPS_MAX} broker names")
        if group is not None and reg.broker_id not in group.replicas and len(group.replicas) >= REPLICAS_MAX:
            raise TableFull(f"more than {REPLICAS_MAX} addresses under broker name {reg.broker_name}")
        self._check_room(sum(group is None or topic not in group.topics.queues for topic in reg.topics or ()))

    def _check_room(self, new: int) -> None:
        tables = [*self._loading.values(), *(group.topics for group in self._groups.values())]
        if new + sum(len(table.queues) for table in tables) > TOPICS_MAX:
            raise TableFull(f"more than {TOPICS_MAX} topics")

    def _place(self, group: BrokerGroup, reg: BrokerRegistration, conn_id: int, now: float) -> None:
        """Store the address under its broker id, and remove it from any other id."""
        for broker_id in [i for i, r in group.replicas.items() if r.addr == reg.addr and i != reg.broker_id]:
            del group.replicas[broker_id]
            self.generation += 1
        old = group.replicas.get(reg.broker_id)
        group.replicas[reg.broker_id] = reg.replica(conn_id, now)
        group.rivals.pop(reg.addr, None)
        if old is not None and old.addr != reg.addr:
            group.add_rival(old)
        shown = (reg.cluster, reg.acting_master, reg.zone)
        if old is None or old.addr != reg.addr or (group.cluster, group.acting_master, group.zone) != shown:
            group.cluster, group.acting_master, group.zone = shown
            self.generation += 1

    def _take_topics(self, group: BrokerGroup, reg: BrokerRegistration) -> None:
        if reg.topics is None or (reg.version == group.topics_version and not reg.paged):
            return
        if reg.paged and not reg.full and group.topics_version is None:
            group.forget_version()  # changes do not bring an outdated table up to date
        else:
            group.topics_version = reg.version
        reg.apply_to(group.topics)
        self.generation += 1

    def unregister(self, broker_name: str, addr: str, *, now: float, has_work: bool = False) -> bool:
        """Remove a broker that is shutting down. Return False if it was not registered."""
        group = self._groups.get(broker_name)
        replica = group.find(addr) if group else None
        if group is None or replica is None:
            return False
        self._remove(group, replica, now)
        if addr == group.last_leader:
            group.is_empty = not has_work
        if group.is_empty and self.is_closed(group) and (gone := self._missing.pop(broker_name, None)):
            self._retired[broker_name] = replace(gone, topics=group.writable_topics())
        return True

    def refresh(
        self, broker_name: str, addr: str, *, conn_id: int, now: float, heartbeat_s: float | None = None
    ) -> DataVersion | None:
        """Record a heartbeat. Return the replica's stored data version, or None if the address is unknown."""
        group = self._groups.get(broker_name)
        replica = group.find(addr) if group else None
        if group is None or replica is None:
            return None
        replica.refreshed_at = now
        replica.conn_id = conn_id
        if heartbeat_s is not None:
            replica.heartbeat_s = heartbeat_s
        return replica.version

    def connection_closed(self, conn_id: int, *, now: float) -> list[RegisteredReplica]:
        """Remove and return the replicas that were registered through a closed connection."""
        self._loading.pop(conn_id, None)
        return self._remove_where(lambda replica: replica.conn_id == conn_id, now)

    def expire(self, now: float) -> list[RegisteredReplica]:
        """Remove and return the replicas whose heartbeat has timed out."""
        self._retired = {name: group for name, group in self._retired.items() if now < group.since + KEYED_S}
        return self._remove_where(lambda replica: replica.expires_at() <= now, now)

    def expect(self, name: str, cluster: str, addr: str, *, now: float, is_member: bool = False) -> None:
        """Record a replica group that only another one has named as missing, until its leader registers."""
        if name not in self._missing and name not in self._known:
            self._missing[name] = MissingGroup(name, cluster, {LEADER_ID: addr}, {}, now)
            self._limit_missing()
        self._members.intersection_update(self._missing)
        if is_member and name in self._missing:
            self._members.add(name)

    def _note_name(self, name: str) -> None:
        self._known[name] = None
        if len(self._known) > GROUPS_MAX + MISSING_MAX:
            del self._known[next(iter(self._known))]

    # -- updates from administrators -------------------------------------------------------------------------------

    def forget(self, broker_name: str) -> bool:
        """Stop reporting a replica group, or its earlier log, as missing. Return False if neither was."""
        was_missing = self._missing.pop(broker_name, None) is not None
        self._retired.pop(broker_name, None)
        if broker_name not in self._groups:
            self._note_name(broker_name)
        had_lost_log = self.has_lost_log(broker_name)
        self._first_logs.pop(broker_name, None)
        if (group := self._groups.get(broker_name)) is not None:
            self._note_log(group)
        return was_missing or had_lost_log

    def has_lost_log(self, broker_name: str) -> bool:
        """Return whether a registered group's log is another than the first that has led under its name."""
        group = self._groups.get(broker_name)
        return group is not None and group.lineage not in (0, self._first_logs.get(broker_name, group.lineage))

    def _note_log(self, group: BrokerGroup) -> None:
        if group.lineage and group.name not in self._first_logs and len(self._first_logs) < GROUPS_MAX + MISSING_MAX:
            self._first_logs[group.name] = group.lineage

    def delete_topic(self, topic: str, cluster: str = "") -> bool:
        """Remove a topic from one cluster, or from all. Return False if the topic is unknown."""
        if (found := self.route(topic)) is None:
            return False
        for group in found.groups:
            if cluster in ("", group.cluster):
                group.topics.drop(topic)
                group.forget_version()  # a broker that still has the topic registers it again
        self._release_keys(topic)
        self.generation += 1
        return True

    def put_topic(self, topic: str, queues: Iterable[tuple[str, TopicQueues]]) -> None:
        """Set a topic's queues on the given registered brokers. Zero queues removes it there. Raises `TableFull`."""
        for name, wanted in queues:
            table = self._groups[name].topics
            if wanted.read_queues or wanted.write_queues:
                self._check_room(topic not in table.queues)
                table.put(topic, wanted)
            else:
                table.drop(topic)
            self.generation += 1
        self._release_keys(topic)

    def _release_keys(self, topic: str) -> None:
        """If a topic is gone, keep the next one with its name from waiting for the queues of retired groups."""
        if (retired := self.retired(topic)) and self.route(topic) is None:
            for group in retired:
                topics = {name: queues for name, queues in group.topics.items() if name != topic}
                self._retired[group.name] = replace(group, topics=topics)

    def leads_through(self, broker_name: str, conn_id: int) -> bool:
        """Return whether the leader of `broker_name` registered through this connection."""
        group = self._groups.get(broker_name)
        leader = group.replicas.get(LEADER_ID) if group is not None else None
        return leader is not None and leader.conn_id == conn_id

    def moved_on(self, broker_name: str, version: DataVersion) -> None:
        """Record that the stored topics match this version of the leader's table, if they matched the one before."""
        group = self._groups[broker_name]
        if group.topics_version is not None:
            group.topics_version = group.replicas[LEADER_ID].version = version

    def wipe_write_permission(self, broker_name: str) -> int:
        """Remove the write permission from all topics of a broker name, and return their number.

        This lasts until the permission is added again, or the last replica leaves.
        """
        if (group := self._groups.get(broker_name)) is None:
            return 0
        group.wiped = True
        self.generation += 1
        return len(group.topics.queues)

    def add_write_permission(self, broker_name: str) -> int:
        """Undo `wipe_write_permission`, and return the number of the broker name's topics."""
        if (group := self._groups.get(broker_name)) is None:
            return 0
        group.wiped = False
        self.generation += 1
        return len(group.topics.queues)

    # -- queries ---------------------------------------------------------------------------------------------------

    def route(self, topic: str) -> TopicRoute | None:
        """Return a topic's route, or None if no live broker has the topic."""
        groups = tuple(group for group in self.groups() if topic in group.topics.queues)
        if not groups:
            return None
        return TopicRoute(tuple((group.name, group.permitted(group.topics.queues[topic])) for group in groups), groups)

    def logical_topics(self) -> Counter[str]:
        """Return the number of topics with logical queues, by broker name."""
        return Counter({name: len(group.topics.logical) for name, group in self._groups.items()})

    def groups(self) -> list[BrokerGroup]:
        """Return all replica groups, sorted by name."""
        return [self._groups[name] for name in sorted(self._groups)]

    def missing(self, topic: str = "") -> list[MissingGroup]:
        """Return the groups with no registered replica, or those that the route of `topic` may lack, sorted by name."""
        found = [group for _, group in sorted(self._missing.items())]
        if not topic:
            return [group for group in found if not self._has_returned(group)]
        recorded = self.key_map(topic) if found else {}
        return [
            group
            for group in found
            if topic in group.topics
            or group.name in recorded
            or not (group.topics or (recorded and group.name in self._members))
        ]

    def key_map(self, topic: str) -> dict[str, int]:
        """Return the directory's key map, as the topic's running replica groups have it. It is empty without one."""
        tables = (group.topics.queues for group in self._groups.values())
        shares = sorted(share for table in tables if topic in table for share in table[topic].key_map)
        removed = {name for name, _ in shares if self.is_removed(name)}
        return {name: count for name, count in shares if name not in removed}

    @property
    def has_had_leader(self) -> bool:
        return bool(self._known)

    def is_removed(self, name: str) -> bool:
        return name in self._known and name not in self._groups and name not in self._missing

    def removed(self) -> list[str]:
        """Return the replica groups that have been removed for good since this name server started."""
        return sorted(filter(self.is_removed, self._known))

    def is_closed(self, group: BrokerGroup) -> bool:
        """Return whether the topic named after the group is read-only, and its writable topics are as open elsewhere.

        `updateTopic` for a whole cluster opens topics in its drained groups too.
        """
        own = group.topics.queues.get(group.name)
        if own is None or group.permitted(own).perm & PERM_WRITE:
            return False
        running = [each.topics.queues for each in self._groups.values() if each is not group and not each.wiped]
        down = [each.topics for each in self._missing.values() if each.name != group.name and not each.wiped]
        return all(
            any(name in table and not queues.perm & ~table[name].perm for table in (*running, *down))
            for name, queues in group.writable_topics().items()
        )

    def retired(self, topic: str) -> list[MissingGroup]:
        """Return the groups that were just forgotten although `topic` was writable there."""
        return [group for group in self._retired.values() if topic in group.topics and group.name not in self._missing]

    def _has_returned(self, down: MissingGroup) -> bool:
        """A broker with an empty store at another address is no sign of that."""
        group = self._groups.get(down.name)
        if group is None or not down.lineages:
            return group is not None
        return any(each.lineage or each.addr in down.addrs.values() for each in group.replicas.values())

    def group(self, broker_name: str) -> BrokerGroup | None:
        return self._groups.get(broker_name)

    def topics(self, after: str = "", cluster: str | None = None) -> Iterator[str]:
        """Yield the topics after a name in order, of one cluster or of all."""
        names = [group.topics.names.after(after) for group in self._groups.values() if cluster in (None, group.cluster)]
        return (name for name, _ in groupby(merge(*names)))

    def topics_with_flag(self, required: int, forbidden: int = 0) -> list[str]:
        """Return the topics whose system flag, on some broker, has all `required` and no `forbidden` bits, sorted."""
        found: set[str] = set()
        for group in self._groups.values():
            table = group.topics.queues
            found.update(name for name, queues in table.items() if queues.sys_flag & (required | forbidden) == required)
        return sorted(found)

    # -- internals -------------------------------------------------------------------------------------------------

    def _remove_where(self, gone: Callable[[RegisteredReplica], bool], now: float) -> list[RegisteredReplica]:
        removed: list[RegisteredReplica] = []
        for group in list(self._groups.values()):
            group.rivals = {addr: rival for addr, rival in group.rivals.items() if not gone(rival)}
            for replica in [r for r in group.replicas.values() if gone(r)]:
                self._remove(group, replica, now)
                removed.append(replica)
        return removed

    def _remove(self, group: BrokerGroup, replica: RegisteredReplica, now: float) -> None:
        del group.replicas[replica.broker_id]
        self.generation += 1
        if replica.broker_id == LEADER_ID:
            group.topics_version = None
        if not group.replicas:
            del self._groups[group.name]
        has_data = any(each.lineage or each.broker_id == LEADER_ID for each in group.replicas.values())
        if not group.replicas or (replica.lineage and not has_data):
            addrs = {replica.broker_id: replica.addr}
            gone = MissingGroup(group.name, group.cluster, addrs, group.topics.queues, now, group.wiped)
            known = self._missing.get(group.name, gone)
            rivals = {
                addr: each.lineage for addr, each in group.rivals.items() if each.lineage not in (0, *group.lineages)
            }
            refused = dict([*{**known.refused, **rivals}.items()][-REPLICAS_MAX:])
            self._missing[group.name] = replace(known, lineages=group.lineages, refused=refused)
            self._limit_missing()

    def _limit_missing(self) -> None:
        """Drop the oldest records of missing groups, so that they use no more memory than the live tables may."""
        topics = sum(len(group.topics) for group in self._missing.values())
        while len(self._missing) > MISSING_MAX or topics > TOPICS_MAX:
            topics -= len(self._missing.pop(next(iter(self._missing))).topics)


async def expire_silent_brokers(table: RouteTable, every_s: float) -> NoReturn:
    """Remove expired brokers every `every_s` seconds, until cancelled."""
    while True:
        await trio.sleep(every_s)
        for replica in table.expire(trio.current_time()):
            extra = {"addr": replica.addr, "id": replica.broker_id, "silent_s": replica.heartbeat_s}
            log.warning("broker removed: heartbeat timed out", extra=extra)
