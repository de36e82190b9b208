"""Placement of logical queues, and draining and removal of replica groups.

These operations are stateless. Each reads the current state of the replica groups and requests what is missing, and the
brokers finish every move that has started, so an interrupted operation can simply be run again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, replace

import anyio

from trimq.admin.catalog import NAMED_MAX, copy_catalog, summary, unshared
from trimq.admin.inner_account import REMEDY, lacks_account, stats_or_empty
from trimq.admin.session import Session, leader_of
from trimq.admin.topic_requests import not_drained, queue_offsets, readers_of, topic_table
from trimq.errors import BadRequest, BrokerError, Disconnected, NoRoute, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.names import DEFAULT_TOPIC, GIVEN_UP_TOPIC, check_topic, holds_work, is_derived
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.plural import plural
from trimq.wire.body.base import decode_body
from trimq.wire.body.route import BrokerData, ClusterInfo, MappingDetail, MappingItem
from trimq.wire.body.topic_config import (
    CLEANUP_POLICY,
    COMPACTION,
    LOGICAL_QUEUES_MAX,
    STRICT_ORDER,
    MoveQueues,
    TopicConfig,
    TopicConfigTable,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.group import RemoveGroupHeader

__all__ = [
    "Drain",
    "Placement",
    "even_shares",
    "not_drained",
    "release_name",
    "remove_group",
    "reopened_topics",
    "unclear_owners",
]

log = library_log(__name__)


POLL_S = 0.25
UNREGISTER_S = 30.0
DELIVERIES_S = 30.0
"""How long a removal waits for the gRPC consumers that have received messages through the replica group."""
CATALOG_S = 10
"""A cluster-wide change reaches the other replica groups within this time."""
QUIET_S = 35.0
"""Producers of plain topics cache routes for up to 30 s."""


def even_shares(owners: Mapping[int, str], total: int, groups: Sequence[str]) -> dict[int, str]:
    """Assign `total` queues to replica groups with the fewest moves, so that shares differ by at most one."""
    has = Counter(owners.values())
    fullest = sorted(set(groups), key=lambda group: (-has[group], group))
    capacity = Counter({group: len(range(at, total, len(fullest))) for at, group in enumerate(fullest)})
    wanted: dict[int, str] = {}
    for queue, group in sorted(owners.items()):
        if capacity[group]:
            capacity[group] -= 1
            wanted[queue] = group
    free = capacity.elements()
    return {queue: wanted.get(queue) or next(free) for queue in range(total)}


async def _leaders(session: Session) -> dict[str, str]:
    """Return an address for every replica group: the leader's, or else that of a replica, which waits for a leader."""
    groups = sorted((await session.cluster()).brokerAddrTable.items())
    return {name: leader_of(each) or min(each.brokerAddrs.values()) for name, each in groups}


def reopened_topics(table: TopicConfigTable, cluster: str, group: str) -> list[str]:
    """Return the plain topics that are still writable in a drained replica group, or none if it is not drained."""
    own, logical = table.topicConfigTable.get(group), table.topicQueueMappingInfoMap or ()
    if own is None or own.perm & (PERM_READ | PERM_WRITE) != PERM_READ:
        return []
    return [
        name
        for name, config in sorted(table.topicConfigTable.items())
        if config.perm & PERM_WRITE
        and holds_work(name, cluster, group)
        and not is_derived(name)
        and name not in logical
    ]


def unclear_owners(tables: Mapping[str, TopicConfigTable]) -> dict[str, dict[int, list[str]]]:
    """Return topic → logical queue → the replica groups that serve it, for the queues without exactly one."""
    owners: dict[str, dict[int, list[str]]] = {}
    for group, table in sorted(tables.items()):
        for topic, info in (table.topicQueueMappingInfoMap or {}).items():
            for queue in range(info.totalQueues):
                owners.setdefault(topic, {}).setdefault(queue, []).extend([group] * (queue in info.currIdMap))
    unclear = {topic: {q: each for q, each in queues.items() if len(each) != 1} for topic, queues in owners.items()}
    return {topic: queues for topic, queues in unclear.items() if queues}


@dataclass(frozen=True, slots=True)
class Placement:
    """The locations of a topic's logical queues, as reported by the replica groups."""

    session: Session
    topic: str
    leaders: Mapping[str, str]
    configs: Mapping[str, TopicConfig]
    """The topic's configuration in each replica group that has it."""
    chains: Mapping[int, Sequence[MappingItem]]
    epoch: int

    @classmethod
    async def of(cls, session: Session, topic: str) -> Placement:
        """Read a topic's placement, which has no queues if the topic does not exist.

        Raises `NoRoute` unless every queue has exactly one owner.
        """
        check_topic(topic)
        leaders = await _leaders(session)
        configs: dict[str, TopicConfig] = {}
        details: list[MappingDetail] = []
        ok = ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST
        for group, address in leaders.items():
            response = await session.request(
                address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"}, ok=ok
            )
            if response.code == ResponseCode.SUCCESS:
                config = configs[group] = TopicConfig.from_json(response.body)
                if not isinstance(config.mappingDetail, MappingDetail):
                    raise BadRequest(
                        f"topic {topic} has plain queues in {group}",
                        advice="choose another name, or delete the topic there",
                    )
                details.append(config.mappingDetail)
        if not details:
            await session.require_all(topic=topic)  # it may exist in a replica group that is down
        claims = Counter(queue for detail in details for queue in detail.hostedQueues)
        total = max((detail.totalQueues for detail in details), default=0)
        if unclear := [str(queue) for queue in range(total) if claims[queue] != 1]:
            raise NoRoute(
                f"cannot locate queue {', '.join(unclear)} of {topic}: a move is in progress, or the owner is down",
                advice="try again; a move completes automatically while both replica groups are up. If the owner is "
                "gone for good, delete the topic",
            )
        chains = {queue: chain for detail in details for queue, chain in detail.hostedQueues.items()}
        epoch = max((detail.epoch for detail in details), default=0)
        return cls(session, topic, leaders, configs, dict(sorted(chains.items())), epoch)

    @property
    def owners(self) -> dict[int, str]:
        return {queue: chain[-1].bname for queue, chain in self.chains.items()}

    def check(self, groups: Sequence[str]) -> None:
        """Raise `NoRoute` unless all of these replica groups are running."""
        if not groups or not self.leaders.keys() >= set(groups):
            unknown = ", ".join(sorted(set(groups) - self.leaders.keys())) or "for the queues"
            advice = f"available: {', '.join(self.leaders) or 'none'}"
            raise NoRoute(f"found no running replica group {unknown}", advice=advice)

    async def spread(
        self, queues: int | None, groups: Sequence[str] = (), cluster: str | None = None
    ) -> dict[int, str]:
        """Return the owners that balance `queues` queues, by default the existing ones, with the fewest moves.

        `groups` defaults to the cluster's replica groups that are not drained.
        """
        has = len(self.chains)
        if not has and queues is None:
            raise NoRoute(f"topic {self.topic} does not exist", advice="create it with --queues N")
        if queues is not None and queues < has:
            raise BadRequest(
                f"topic {self.topic} has {plural(has, 'logical queue')}, and the number cannot be reduced",
                advice="you can spread them over fewer replica groups",
            )
        if queues is not None and queues > LOGICAL_QUEUES_MAX:
            raise BadRequest(f"a topic can have at most {LOGICAL_QUEUES_MAX} logical queues, not {queues}", advice="")
        clusters = (await self.session.cluster(cluster)).clusterAddrTable
        if not groups and cluster is None and len(clusters) > 1:
            raise NoRoute(f"found {len(clusters)} clusters: {', '.join(clusters)}", advice="choose one with -c")
        chosen = groups or await not_drained(self.session, clusters[cluster] if cluster else list(self.leaders))
        self.check(chosen)
        return even_shares(self.owners, queues or has, chosen)

    def moved(self, queue: int, to: str) -> dict[int, str]:
        """Return the owners after one queue has moved."""
        self.check([to])
        if queue not in self.chains:
            raise NoRoute(f"{self.topic} has no logical queue {queue}", advice=f"see trimq topic show {self.topic}")
        return {**self.owners, queue: to}

    async def change(self, wanted: Mapping[int, str]) -> None:
        """Move each queue to the given owner, creating the queues that do not exist yet."""
        owners = self.owners
        new = range(len(owners), len(wanted))
        # A single log entry in one replica group creates all new queues, so creation is atomic.
        first = owners.get(0) or wanted[0]
        owners |= dict.fromkeys(new, first)
        moves = sorted({(owners[queue], to) for queue, to in wanted.items() if owners[queue] != to})
        await self._check_logins({group for move in moves for group in move})
        await self._notify(first, len(wanted), new)
        for group in sorted({*self.configs, *wanted.values()} - {first}):
            await self._notify(group, len(wanted), range(0))
        await self._reserve_name(self.leaders.keys() - {*self.configs, *wanted.values()}, first, len(wanted))
        for old, to in moves:
            queues = [queue for queue in wanted if (owners[queue], wanted[queue]) == (old, to)]
            body = MoveQueues(topic=self.topic, queues=queues, to=to).to_json()
            await self.session.request(self.leaders[old], RequestCode.MOVE_QUEUES, {"topic": self.topic}, body)

    async def check_route(self) -> None:
        """Raise `BadRequest` if the name server is too old to give clients the logical queues."""
        route = await self.session.route(self.topic)
        if route is not None and not route.logical_queues:
            raise BadRequest(
                f"the name server reports {self.topic} as a plain topic: upgrade the name server before clients use "
                "the topic",
                advice="",
            )

    async def _check_logins(self, groups: set[str]) -> None:
        """Raise `BadRequest` if one of these replica groups cannot authenticate to the others."""
        for group in sorted(groups) if self.session.logged_in else ():
            if lacks_account(await stats_or_empty(self.session, self.leaders[group])):
                raise BadRequest(
                    f"{self.topic} was not changed: authentication is enabled, and {group} has no credentials for "
                    "moving queues",
                    advice=REMEDY,
                )

    async def _reserve_name(self, others: set[str], owner: str, total: int) -> None:
        """Reserve the topic's name in the other replica groups of the cluster.

        Otherwise, while the topic's own replica groups are down, a send would auto-create it elsewhere as a plain
        topic, whose messages no consumer would find.
        """
        known = (await self.session.cluster()).brokerAddrTable if others else {}
        for group in sorted(others & known.keys()):
            if owner not in known or known[group].cluster == known[owner].cluster:
                try:
                    await self._notify(group, total, range(0))
                except (BrokerError, Disconnected) as error:
                    log.warning(
                        "a replica group may auto-create this topic as a plain topic: set "
                        "autoCreateTopicEnable=false there",
                        extra={"group": group, "topic": self.topic, "error": str(error)},
                    )

    async def _notify(self, group: str, total: int, new: range) -> None:
        used = self.configs[group].writeQueueNums if group in self.configs else 0
        hosted = {queue: [MappingItem(bname=group, queueId=used + at)] for at, queue in enumerate(new)}
        detail = MappingDetail(
            bname=group, epoch=self.epoch + 1, hostedQueues=hosted, topic=self.topic, totalQueues=total
        )
        like = next(iter(self.configs.values()), TopicConfig(topicName=self.topic))
        header = CreateTopicHeader.like(like, used + len(new), used + len(new), like.perm).to_ext()
        await self.session.request(
            self.leaders[group], RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, header, detail.to_json()
        )
        if like.attributes and group not in self.configs:  # such as retention limits
            await self.session.request(self.leaders[group], RequestCode.UPDATE_AND_CREATE_TOPIC, header)


@dataclass(frozen=True, slots=True)
class Drain:
    """The draining of one replica group."""

    session: Session
    group: str
    others: Sequence[str]
    logical: Sequence[str]
    plain: Sequence[TopicConfig]
    """The plain topics that producers send to, the template for new topics, and the topic named after the group."""
    cluster: str = ""

    @classmethod
    async def of(cls, session: Session, group: str, to: Sequence[str] = ()) -> Drain:
        info = await session.cluster()
        if down := sorted({group, *to} & info.missing.keys()):
            raise group_is_down(*down)
        known = info.brokerAddrTable
        if unknown := sorted({group, *to} - known.keys()):
            raise NoRoute(f"replica group {', '.join(unknown)} does not exist", advice=f"available: {', '.join(known)}")
        cluster = known[group].cluster
        others = [
            name
            for name in to or await not_drained(session, list(known))
            if name != group and known[name].cluster == cluster
        ]
        if not others:
            await session.require_all(cluster)
            raise BadRequest(f"no other replica group in {cluster} can take over from {group}", advice="add one first")
        return await cls(session, group, others, (), (), cluster)._with_current_topics()

    async def _with_current_topics(self) -> Drain:
        group, cluster = self.group, self.cluster
        response = await self.session.request(await self._address(), RequestCode.GET_ALL_TOPIC_CONFIG)
        table = TopicConfigTable.from_json(response.body)
        logical = sorted(table.topicQueueMappingInfoMap or ())
        own = {DEFAULT_TOPIC, group, cluster}.difference(logical)
        plain = [
            config
            for name, config in sorted(table.topicConfigTable.items())
            if name in own or (holds_work(name, cluster, group) and not is_derived(name) and name not in logical)
        ]
        return replace(self, logical=logical, plain=plain)

    @property
    def strict_topics(self) -> list[str]:
        """The topics with strict order whose keys `close` would move."""
        movable = (each for each in self.plain if each.attributes.get(CLEANUP_POLICY) != COMPACTION)
        return [
            each.topicName for each in movable if each.perm & PERM_WRITE and each.attributes.get(STRICT_ORDER) == "true"
        ]

    async def close(
        self,
        *,
        preview: bool,
        handed_over: Callable[[list[str]], None] = lambda _: None,
        guard: Callable[[str, Mapping[str, int]], AbstractAsyncContextManager[None]] = lambda *_: nullcontext(),
    ) -> list[str]:
        """Redirect new messages to the other replica groups, and return a description of each step.

        The other replica groups also receive the catalog. A preview cannot determine which entries they are missing, so
        those steps are reported separately, to `handed_over`. `guard` encloses the change of each strict topic.
        """
        steps: list[str] = []
        for name in self.logical:
            placement = await Placement.of(self.session, name)
            wanted = placement.owners
            for queue in [queue for queue, owner in wanted.items() if owner == self.group]:
                wanted[queue] = min(self.others, key=Counter(wanted.values()).__getitem__)
                steps.append(f"{name}: queue {queue} moves to {wanted[queue]}")
            if not preview and wanted != placement.owners:
                await placement.change(wanted)
        leaders = await _leaders(self.session)
        staying = {*self.others, *await not_drained(self.session, list(leaders))} - {self.group}
        strict_topics = set(self.strict_topics)
        for config in sorted(self.plain, key=lambda each: each.topicName not in strict_topics):  # which may refuse
            if config.attributes.get(CLEANUP_POLICY) == COMPACTION:
                continue  # its keys cannot move, which `left` reports
            name, is_open, perms = config.topicName, config.perm & PERM_WRITE, dict[str, int]()
            route = await self.session.route(name)
            having = {each.brokerName: each.perm for each in route.queueDatas} if route else {}
            if is_open:
                has_heir = any(having.get(other, 0) & PERM_WRITE for other in self.others)
            else:  # it needs one only for its idempotency keys
                has_heir = bool(staying.intersection(having) or (await self.session.cluster(topic=name)).missing)
            if name not in (DEFAULT_TOPIC, self.group) and not has_heir:
                heir = next((other for other in self.others if other not in having), None)
                if heir is None:
                    raise BadRequest(
                        f"topic {name} is not writable in any other replica group",
                        advice="make it writable in one with trimq topic update",
                    )
                perms[heir] = config.perm
                steps.append(f"{name}: created in {heir}")
            if is_open:
                perms[self.group] = config.perm & ~PERM_WRITE
                steps.append(f"{name}: becomes read-only in {self.group}")
                if name in strict_topics:
                    if sum(bool(perm & PERM_WRITE) for perm in having.values()) > 1:
                        perms = dict(reversed(perms.items()))  # a new heir is not paused, so it must come last
                    steps[-1] += ", and its keys move: that is refused until it is consumed, so first stop its senders"
            async with guard(name, {self.group: 0}) if name in strict_topics else nullcontext():
                for group, perm in () if preview else perms.items():
                    header = CreateTopicHeader.like(config, config.readQueueNums, config.writeQueueNums, perm).to_ext()
                    header["grace"] = "true"
                    await self.session.request(leaders[group], RequestCode.UPDATE_AND_CREATE_TOPIC, header)
        if not preview:
            handed_over(await self.hand_over())
        return steps

    async def hand_over(self) -> list[str]:
        """Copy this group's catalog entries to the replica groups that lack them, and describe each step."""
        known = (await self.session.cluster()).brokerAddrTable
        if down := sorted({self.group, *self.others} - known.keys()):
            raise group_is_down(*down)
        leaders = {  # any other replica group may have recorded a deletion
            name: leader_of(each) or min(each.brokerAddrs.values())
            for name, each in sorted(known.items())
            if name in (self.group, *self.others) or (leader_of(each) and each.cluster == known[self.group].cluster)
        }
        added = await copy_catalog(self.session, leaders, self.others, source=self.group)
        return [
            f"{name}: its version does not support the catalog"
            if entries is None
            else f"{name}: receives {summary(entries)}"
            for name, entries in added.items()
            if entries != []
        ]

    async def left(self, *, release: bool = False) -> list[str]:
        """Describe what would be lost if the replica group were removed now.

        With `release`, logical queues drop their mapping items in this group that have been fully consumed.
        """
        left: list[str] = []
        for name in self.logical:
            placement = await Placement.of(self.session, name)
            chains = [chain for chain in placement.chains.values() if any(each.bname == self.group for each in chain)]
            for owner in sorted({chain[-1].bname for chain in chains}):
                ext = {"topic": name, "group": self.group, "preview": str(not release).lower()}
                declared = (await self.session.request(placement.leaders[owner], RequestCode.RELEASE_ITEMS, ext)).ext
                if int(declared["unread"]):
                    left.append(
                        f"{name}: {plural(int(declared['unread']), 'message')} of queues now in {owner} not "
                        f"consumed by {declared['by']}"
                    )
        # Checked last, because a failed message is retried from the replica group that stores it.
        response = await self.session.request(await self._address(), RequestCode.LIST_LEFTOVERS)
        return left + decode_body(response.body, list[str])

    async def finish(self, wait_s: float, notify: Callable[[list[str]], None] = lambda _: None) -> list[str]:
        """Wait until the replica group is drained, then release it. Returns what remains after `wait_s` seconds."""
        deadline = anyio.current_time() + wait_s
        ends: list[object] = []
        quiet_at = 0.0
        while True:
            try:
                address, current = await self._address(), await self._with_current_topics()
                if (now := await current._ends(address)) != ends:
                    ends, quiet_at = now, anyio.current_time() + QUIET_S
                left = await current.left()
                if anyio.current_time() < quiet_at:
                    left.append(
                        f"producers may have stale routes: waiting until plain topics have been idle for {QUIET_S:g} s"
                    )
                if not left:
                    if steps := await current.close(preview=True):  # a topic was created or reopened
                        return [f"repeat the drain for {step}" for step in steps]
                    await self.hand_over()  # consumers may have subscribed in the meantime
                    await self._wait_for_catalog()
                left = left or await current.left(release=True)
                if not left:
                    await self._warn_of_given_up(address)
            except (BrokerError, Disconnected, NoRoute) as error:  # an election must not abort a long wait
                if isinstance(error, BrokerError) and error.code == ResponseCode.NO_PERMISSION:
                    raise
                left = [str(error)]
            if not left or anyio.current_time() >= deadline:
                return left
            notify(left)
            await anyio.sleep(POLL_S)

    async def _wait_for_catalog(self) -> None:
        """Let the others follow the changes that only this group has. A local change never spreads, so only warn."""
        known = await _leaders(self.session)
        leaders = {name: address for name, address in known.items() if name in (self.group, *self.others)}
        deadline = anyio.current_time() + CATALOG_S
        while subjects := await unshared(self.session, leaders, self.group):
            if anyio.current_time() >= deadline:
                log.warning(
                    "warning: %s disagrees with the other replica groups on %s. Repeat any change that they have"
                    " missed: see trimq doctor",
                    *(self.group, ", ".join(subjects[:NAMED_MAX]) + (" and more" if subjects[NAMED_MAX:] else "")),
                )
                return
            await anyio.sleep(1)

    async def _warn_of_given_up(self, address: str) -> None:
        """These cannot hold up the drain, because only retention deletes them, even if an operator has resumed them."""
        queues = await queue_offsets(self.session, GIVEN_UP_TOPIC, address) or {}
        if count := sum(queue.maxOffset - queue.minOffset for queue in queues.values()):
            log.warning(
                "warning: only %s has %s that no producer decided. Before you remove it, see: trimq consume %s"
                " --no-follow",
                *(self.group, plural(count, "transaction"), GIVEN_UP_TOPIC),
            )

    async def _ends(self, address: str) -> list[object]:
        """Return the offsets of the plain topics that may have producers."""
        ends: list[object] = []
        for name in [each.topicName for each in self.plain if each.topicName not in (DEFAULT_TOPIC, self.group)]:
            queues = await queue_offsets(self.session, name, address) or {}
            is_used = name != self.cluster or any(queue.maxOffset for queue in queues.values())
            if is_used or await readers_of(self.session, name, address):
                ends.append(queues)
        return ends

    async def _address(self) -> str:
        address = (await _leaders(self.session)).get(self.group)
        if address is None:
            raise NoRoute(f"{self.group} went down before it was drained", advice="restart it")
        return address


async def remove_group(session: Session, group: str, *, force: bool = False, preview: bool = False) -> list[str]:
    """Close the replicas of a drained replica group and wait until it disappears from the routes.

    Returns a line per replica with the location of its remaining files.
    """
    info = await session.cluster()
    known = info.brokerAddrTable
    if group in info.missing or (force and group not in known and _reports(await _tables(session), group)):
        if not force:
            raise group_is_down(group)
        if not preview:
            await forget_group(session, group)
        lines = [
            f"{group} is down: the name servers stop reporting it, and its files are left in place. Unless it was"
            " drained, its unfinished and delayed messages are given up, and its keys move"
        ]
        lines += await _give_up(session, group, preview=preview)
        if others := ", ".join(sorted(info.missing.keys() - {group})):
            lines.append(f"{others} is down too: a name server that restarts before it returns reports {group} again")
        return lines
    if group not in known:
        dropped, unreached = await _drop_items(session, group, preview=preview) if force else ([], {})
        if dropped:  # an earlier run left them
            return dropped + _reminders(group, unreached)
        advice = f"available: {', '.join(known)}"
        if causes := ", ".join(f"{name} ({cause})" for name, cause in unreached.items()):
            advice += f". If you removed {group} earlier, repeat this command once these can be asked: {causes}"
        elif force and not preview:
            advice += f". If you removed {group} earlier, nothing is left to do"
        raise NoRoute(f"replica group {group} does not exist", advice=advice)
    if force and _reports(await _tables(session, of_all=False), group):
        advice = f"run trimq broker forget {group}, which leaves its brokers running"
        raise BadRequest(f"{group} is running, although a name server reports it as down", advice=advice)
    addresses = [address for _, address in sorted(known[group].brokerAddrs.items(), reverse=True)]  # the leader last
    work = None if force else await Drain.of(session, group)
    if work is not None:  # first, because a broker's refusal advises steps that would give its messages up
        _require_drained(group, await work.close(preview=True) or await work.left())
    stays = []
    for address in addresses:
        header = RemoveGroupHeader(group=group, preview=True)
        declared = (await session.request(address, RequestCode.REMOVE_GROUP, header.to_ext())).ext
        advice = (
            ""
            if declared["forgotten"] == "true"
            else "; omit its -c file at the next start, or with trimq node delete its broker_*.conf"
        )
        stays.append(f"{address}: files remain in {declared['store']}{advice}")
    if work is None:
        stays += await _give_up(session, group, preview=preview)
    elif not preview:
        _require_drained(group, await work.finish(QUIET_S + 5))
    if preview:
        return stays
    await _finish_deliveries(session, group, addresses)
    for address in addresses:
        await session.request(address, RequestCode.REMOVE_GROUP, RemoveGroupHeader(group=group).to_ext())
    with anyio.move_on_after(UNREGISTER_S):
        while group in (await session.cluster()).brokerAddrTable:  # noqa: ASYNC110  (polls another process)
            await anyio.sleep(POLL_S)
        await forget_group(session, group, of_all=False)
        for leader in filter(None, map(leader_of, (await session.cluster()).brokerAddrTable.values())):
            with suppress(TrimqError):  # it would notice within seconds
                await session.request(leader, RequestCode.FORGET_GROUP, {"brokerName": group})
        return stays
    raise BadRequest(f"{group} is still registered", advice="a replica may have restarted; retry with --force")


def _require_drained(group: str, left: Sequence[str]) -> None:
    if left:
        raise BadRequest(f"{group} is not drained: {'; '.join(left)}", advice=f"trimq broker drain {group}")


async def _finish_deliveries(session: Session, group: str, addresses: Sequence[str]) -> None:
    """Stop a replica group's deliveries to gRPC consumers, and wait for the acknowledgements that it must relay."""
    ext = RemoveGroupHeader(group=group, preview=True, pause=True).to_ext()
    deadline = anyio.current_time() + DELIVERIES_S
    while True:
        responses = [await session.request(address, RequestCode.REMOVE_GROUP, ext) for address in addresses]
        in_flight = sum(int(each.ext.get("inFlight", 0)) for each in responses)
        if not in_flight:
            return
        if anyio.current_time() >= deadline:
            log.warning("gRPC consumers may get messages again", extra={"group": group, "unacknowledged": in_flight})
            return
        await anyio.sleep(POLL_S)


async def _give_up(session: Session, group: str, *, preview: bool) -> list[str]:
    """Give up a replica group's part in logical queues, and report what that loses."""
    dropped, unreached = await _drop_items(session, group, preview=preview)
    return dropped + _reminders(group, unreached) + await _lost_queues(session, group)


def _reminders(group: str, unreached: Mapping[str, str]) -> list[str]:
    return [
        f"{name} cannot be asked ({cause}), so its logical queues may wait for {group}: repeat this command once it can"
        for name, cause in unreached.items()
    ]


async def _drop_items(session: Session, group: str, *, preview: bool) -> tuple[list[str], dict[str, str]]:
    """Drop what moved logical queues have left in a replica group, or their consumers would wait for it forever.

    Returns lines on what was dropped, and the replica groups that could not be asked, each with the cause.
    """
    info = await session.cluster()
    lines, unreached = [], dict.fromkeys(sorted(info.missing.keys() - {group}), "it is down")
    for name, brokers in sorted(info.brokerAddrTable.items()):
        if name == group:
            continue
        try:
            if (leader := leader_of(brokers)) is None:
                raise NoRoute("it has no leader")
            for topic in sorted((await topic_table(session, leader)).topicQueueMappingInfoMap or ()):
                ext = {"topic": topic, "group": group, "preview": str(preview).lower(), "force": "true"}
                dropped = (await session.request(leader, RequestCode.RELEASE_ITEMS, ext)).ext.get("dropped", "0")
                if int(dropped):
                    lines.append(
                        f"{topic}: up to {plural(int(dropped), 'message')} of queues now in {name} are given up"
                    )
        except TrimqError as error:
            unreached[name] = error.message
    return lines, unreached


async def _lost_queues(session: Session, group: str) -> list[str]:
    """Report the logical queues that no other replica group is seen to own."""
    info, tables = await session.cluster(), {}
    others = {*info.brokerAddrTable, *info.missing} - {group}
    for name, brokers in info.brokerAddrTable.items():
        if name != group and (leader := leader_of(brokers)):
            with suppress(TrimqError):
                tables[name] = await topic_table(session, leader)
    silent = ", ".join(sorted(others - tables.keys()))
    lines = []
    for topic, queues in unclear_owners(tables).items():
        if lost := ", ".join(str(queue) for queue, owners in queues.items() if not owners):
            lines.append(
                f"{topic}: cannot locate queue {lost}, which may be in {silent}: run trimq doctor once that is back"
                if silent
                else f"{topic}: no other replica group owns queue {lost}. If trimq doctor still reports that in a "
                "minute, consume the other queues and delete the topic"
            )
    return lines


async def _tables(session: Session, *, of_all: bool = True) -> dict[str, ClusterInfo]:
    """Return each name server's view of the cluster. Unless `of_all` is false, every one must respond."""
    tables = {}
    for address, table in (await session.cluster_at_each()).items():
        if isinstance(table, ClusterInfo):
            tables[address] = table
        elif not isinstance(table, Disconnected):
            raise table
        elif of_all:
            advice = "start it, or leave it out of NAMESRV_ADDR if its process is not running"
            raise NoRoute(f"name server {address} must take part: {table.message}", advice=advice) from table
    return tables


def _reports(tables: Mapping[str, ClusterInfo], group: str) -> dict[str, BrokerData]:
    """Return the name servers that report a replica group as down, each with what it knows."""
    return {address: info.missing[group] for address, info in tables.items() if group in info.missing}


def _losses(tables: Mapping[str, ClusterInfo], group: str) -> dict[str, BrokerData]:
    """Like `_reports`, but also with the name servers that remember an earlier log of the group."""
    running = {address: info.brokerAddrTable.get(group) for address, info in tables.items()}
    return {address: each for address, each in running.items() if each and each.lostLog} | _reports(tables, group)


async def release_name(session: Session, group: str) -> list[str]:
    """Call `forget_group`, unless that would hide an outage. Raises `BadRequest`."""
    tables = await _tables(session)
    reports = _reports(tables, group)
    infos = [info for address, info in tables.items() if address not in reports]
    has_leader = any(group in info.brokerAddrTable and leader_of(info.brokerAddrTable[group]) for info in infos)
    if reports and not (has_leader or any(each.rivalAddrs for each in reports.values())):
        advice = f"start it, or if it is permanently gone, run trimq broker delete {group} --force"
        raise BadRequest(f"{group} is down, and no other broker is waiting for its name", advice=advice)
    return await forget_group(session, group)


async def forget_group(session: Session, group: str, *, of_all: bool = True) -> list[str]:
    """Make the name servers stop reporting a replica group as down, or its log as lost. Return those that did."""
    tables = await _tables(session, of_all=of_all)
    reports, ext = _losses(tables, group), {"brokerName": group}
    ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)  # such name servers keep no record of it
    refusal: BrokerError | None = None
    for address in tables:
        try:
            await session.request(address, RequestCode.FORGET_GROUP, ext, ok=ok)
        except BrokerError as error:
            refusal = error
    if refusal is not None:  # a broker can vouch for an admin on another machine
        brokers = [
            addr for each in (await session.cluster()).brokerAddrTable.values() for addr in each.brokerAddrs.values()
        ]
        for address in [*brokers, *(addr for each in reports.values() for addr in each.rivalAddrs or ())]:
            with suppress(Disconnected):
                await session.request(address, RequestCode.FORGET_GROUP, ext, ok=ok)
                break
        if _losses(await _tables(session, of_all=of_all), group):
            raise refusal
    return list(reports)
