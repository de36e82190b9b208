"""Places logical queues on replica groups, and drains and removes replica groups.

These operations keep no state. Each reads what the groups have and requests what is missing, and the brokers finish
every move that has started, so an interrupted operation can simply be run again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import anyio

from trimq.admin.catalog import copy_catalog, summary
from trimq.admin.inner_account import REMEDY, figures_at, lacks_account
from trimq.admin.session import Session, leader_of
from trimq.admin.topics import queue_offsets
from trimq.errors import BadRequest, BrokerError, Disconnected, NoRoute, group_is_down
from trimq.logs import library_log
from trimq.message.names import DEFAULT_TOPIC, check_topic, holds_work, is_derived
from trimq.wire.body.base import decode_body
from trimq.wire.body.route import MappingDetail, MappingItem
from trimq.wire.body.topic_config import CLEANUP_POLICY, COMPACTION, MoveQueues, TopicConfig, TopicConfigTable
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.group import RemoveGroupHeader

__all__ = ["Drain", "Placement", "even_shares", "not_drained", "remove_group", "reopened_topics"]

log = library_log(__name__)


_READ, _WRITE = 4, 2
AGAIN_S = 0.25
GONE_S = 30.0
QUIET_S = 35.0
"""Producers of plain topics go by routes that are up to 30 s old."""


def even_shares(owners: Mapping[int, str], total: int, groups: Sequence[str]) -> dict[int, str]:
    """A group for each of `total` queues: shares that differ by one at most, reached with the fewest moves."""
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
    """An address of every group. Where nobody leads at the moment, another replica waits for the leader."""
    groups = sorted((await session.cluster()).brokerAddrTable.items())
    return {name: leader_of(each) or min(each.brokerAddrs.values()) for name, each in groups}


async def not_drained(session: Session, groups: Sequence[str]) -> list[str]:
    """Every group has a topic of its own name. That is read only where the group is to take no messages."""
    routes = {group: await session.route(group) for group in sorted(groups)}
    return [
        group
        for group, route in routes.items()
        if route is None or not any(each.perm & (_READ | _WRITE) == _READ for each in route.queueDatas)
    ]


def reopened_topics(table: TopicConfigTable, cluster: str, group: str) -> list[str]:
    """The plain topics that producers may send to in a replica group, if that is drained."""
    own, logical = table.topicConfigTable.get(group), table.topicQueueMappingInfoMap or ()
    if own is None or own.perm & (_READ | _WRITE) != _READ:
        return []
    return [
        name
        for name, config in sorted(table.topicConfigTable.items())
        if config.perm & _WRITE and holds_work(name, cluster, group) and not is_derived(name) and name not in logical
    ]


@dataclass(frozen=True, slots=True)
class Placement:
    """Where the logical queues of a topic are, as the groups themselves say it."""

    session: Session
    topic: str
    leaders: Mapping[str, str]
    configs: Mapping[str, TopicConfig]
    """Of the groups that have the topic."""
    chains: Mapping[int, Sequence[MappingItem]]
    epoch: int

    @classmethod
    async def of(cls, session: Session, topic: str) -> Placement:
        """Raises unless every queue has exactly one home. A topic that does not exist has no queues."""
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
                        f"{topic} has plain queues in {group}", advice="choose another name, or delete it there"
                    )
                details.append(config.mappingDetail)
        claims = Counter(queue for detail in details for queue in detail.hostedQueues)
        total = max((detail.totalQueues for detail in details), default=0)
        if unclear := [str(queue) for queue in range(total) if claims[queue] != 1]:
            raise NoRoute(
                f"queues {', '.join(unclear)} of {topic} are being moved, or their replica group is down",
                advice="a move ends by itself while both groups run: try again",
            )
        chains = {queue: chain for detail in details for queue, chain in detail.hostedQueues.items()}
        epoch = max((detail.epoch for detail in details), default=0)
        return cls(session, topic, leaders, configs, dict(sorted(chains.items())), epoch)

    @property
    def owners(self) -> dict[int, str]:
        return {queue: chain[-1].bname for queue, chain in self.chains.items()}

    def check(self, groups: Sequence[str]) -> None:
        """Raises `NoRoute` unless these are groups that run."""
        if not groups or not self.leaders.keys() >= set(groups):
            unknown = ", ".join(sorted(set(groups) - self.leaders.keys())) or "for the queues"
            raise NoRoute(f"there is no replica group {unknown}", advice=f"known: {', '.join(self.leaders) or 'none'}")

    async def change(self, wanted: Mapping[int, str]) -> None:
        """Give every queue this home; those beyond the present ones are created."""
        owners = self.owners
        new = range(len(owners), len(wanted))
        # One entry of one group makes all new queues: either they exist or they do not.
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

    async def _check_logins(self, groups: set[str]) -> None:
        """Raises `BadRequest` if one of these replica groups would be refused by the others."""
        for group in sorted(groups) if self.session.logged_in else ():
            if lacks_account(await figures_at(self.session, self.leaders[group])):
                raise BadRequest(
                    f"{self.topic} was not changed: accounts are on, and {group} has none to move queues with",
                    advice=REMEDY,
                )

    async def _reserve_name(self, others: set[str], owner: str, total: int) -> None:
        """Tell the rest of the cluster too. While a topic's own groups are away, a send would create it there as a
        plain one, whose messages no consumer finds."""
        known = (await self.session.cluster()).brokerAddrTable if others else {}
        for group in sorted(others & known.keys()):
            if owner not in known or known[group].cluster == known[owner].cluster:
                try:
                    await self._notify(group, total, range(0))
                except (BrokerError, Disconnected) as error:
                    log.warning(
                        "a group may create this topic as a plain one: set autoCreateTopicEnable=false there",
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
        if like.attributes and group not in self.configs:  # limits of its retention, for example
            await self.session.request(self.leaders[group], RequestCode.UPDATE_AND_CREATE_TOPIC, header)


@dataclass(frozen=True, slots=True)
class Drain:
    """Empties one replica group."""

    session: Session
    group: str
    others: Sequence[str]
    logical: Sequence[str]
    plain: Sequence[TopicConfig]
    """The topics that producers send to, the template of new ones, and the one of the group's name."""

    @classmethod
    async def of(cls, session: Session, group: str, to: Sequence[str] = ()) -> Drain:
        known = (await session.cluster()).brokerAddrTable
        if unknown := sorted({group, *to} - known.keys()):
            raise NoRoute(f"there is no replica group {', '.join(unknown)}", advice=f"known: {', '.join(known)}")
        cluster = known[group].cluster
        others = [
            name
            for name in to or await not_drained(session, list(known))
            if name != group and known[name].cluster == cluster
        ]
        if not others:
            raise BadRequest(f"no other group of {cluster} could take the work of {group}", advice="add one first")
        response = await session.request((await _leaders(session))[group], RequestCode.GET_ALL_TOPIC_CONFIG)
        table = TopicConfigTable.from_json(response.body)
        logical = sorted(table.topicQueueMappingInfoMap or ())
        plain = [
            config
            for name, config in sorted(table.topicConfigTable.items())
            if name in (DEFAULT_TOPIC, group)
            or (holds_work(name, cluster, group) and not is_derived(name) and name not in logical)
        ]
        return cls(session, group, others, logical, plain)

    async def close(self, *, preview: bool, handed_over: Callable[[list[str]], None] = lambda _: None) -> list[str]:
        """Have new messages go to the other groups; returns what that takes, in sentences.

        They also get the catalog. A preview cannot tell what they lack of it, so that is reported to `handed_over`.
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
        for config in [config for config in self.plain if config.perm & _WRITE]:
            if config.attributes.get(CLEANUP_POLICY) == COMPACTION:
                continue  # its keys cannot go elsewhere, and `left` says so
            name, perms = config.topicName, {self.group: config.perm & ~_WRITE}
            route = await self.session.route(name)
            having = {each.brokerName: each.perm for each in route.queueDatas} if route else {}
            if name not in (DEFAULT_TOPIC, self.group) and not any(
                having.get(other, 0) & _WRITE for other in self.others
            ):
                heir = next((other for other in self.others if other not in having), None)
                if heir is None:
                    raise BadRequest(
                        f"no other group takes messages of {name}",
                        advice="make it writable in one with trimq topic update",
                    )
                perms = {heir: config.perm, **perms}
                steps.append(f"{name}: is created in {heir}")
            steps.append(f"{name}: becomes read only in {self.group}")
            for group, perm in () if preview else perms.items():
                header = CreateTopicHeader.like(config, config.readQueueNums, config.writeQueueNums, perm).to_ext()
                await self.session.request(
                    leaders[group], RequestCode.UPDATE_AND_CREATE_TOPIC, header | {"grace": "true"}
                )
        if not preview:
            handed_over(await self.hand_over())
        return steps

    async def hand_over(self) -> list[str]:
        """Give the other groups what they lack of this one's catalog; returns what that took, in sentences."""
        known = (await self.session.cluster()).brokerAddrTable
        if down := sorted({self.group, *self.others} - known.keys()):
            raise group_is_down(*down)
        leaders = {  # any other replica group may know of a deletion
            name: leader_of(each) or min(each.brokerAddrs.values())
            for name, each in sorted(known.items())
            if name in (self.group, *self.others) or (leader_of(each) and each.cluster == known[self.group].cluster)
        }
        added = await copy_catalog(self.session, leaders, self.others, source=self.group)
        return [
            f"{name}: its version takes no catalog" if entries is None else f"{name}: gets {summary(entries)}"
            for name, entries in added.items()
            if entries != []
        ]

    async def left(self, *, release: bool = False) -> list[str]:
        """What would be lost with the group. `release`: logical queues let go of what was read of them there."""
        left: list[str] = []
        for name in self.logical:
            placement = await Placement.of(self.session, name)
            chains = [chain for chain in placement.chains.values() if any(each.bname == self.group for each in chain)]
            for owner in sorted({chain[-1].bname for chain in chains}):
                ext = {"topic": name, "group": self.group, "preview": str(not release).lower()}
                declared = (await self.session.request(placement.leaders[owner], RequestCode.RELEASE_ITEMS, ext)).ext
                if int(declared["unread"]):
                    left.append(
                        f"{name}: {declared['unread']} messages of queues now in {owner} not read by {declared['by']}"
                    )
        # Last, since a message that fails at its consumer is retried from the group that has it.
        response = await self.session.request(await self._address(), RequestCode.LIST_LEFTOVERS)
        return left + decode_body(response.body, list[str])

    async def finish(self, wait_s: float, notify: Callable[[list[str]], None] = lambda _: None) -> list[str]:
        """Wait until nothing is left, then release the group. Returns what is left after `wait_s`."""
        deadline = anyio.current_time() + wait_s
        ends: list[object] = []
        quiet_at = 0.0
        while True:
            try:
                address = await self._address()
                names = [each.topicName for each in self.plain if each.topicName not in (DEFAULT_TOPIC, self.group)]
                now: list[object] = [await queue_offsets(self.session, name, address) for name in names]
                if now != ends:
                    ends, quiet_at = now, anyio.current_time() + QUIET_S
                left = await self.left()
                if anyio.current_time() < quiet_at:
                    left.append(f"producers may have old routes: plain topics must get no message for {QUIET_S:g} s")
                if not left:
                    await self.hand_over()  # consumers may have subscribed meanwhile
                left = left or await self.left(release=True)
            except (BrokerError, Disconnected, NoRoute) as error:  # an election must not end a long wait
                if isinstance(error, BrokerError) and error.code == ResponseCode.NO_PERMISSION:
                    raise
                left = [str(error)]
            if not left or anyio.current_time() >= deadline:
                return left
            notify(left)
            await anyio.sleep(AGAIN_S)

    async def _address(self) -> str:
        address = (await _leaders(self.session)).get(self.group)
        if address is None:
            raise NoRoute(f"{self.group} has gone before it was drained", advice="start it again")
        return address


async def remove_group(session: Session, group: str, *, force: bool = False, preview: bool = False) -> list[str]:
    """Close the replicas of a drained group, and wait until the routes are without it. Says what stays of each."""
    info = await session.cluster()
    known = info.brokerAddrTable
    if group in info.missing:
        if not force:
            raise group_is_down(group)
        if not preview:
            await _forget(session, group)
        return [f"{group} is down: the name servers stop reporting it, and its files stay where they are"]
    if group not in known:
        raise NoRoute(f"there is no replica group {group}", advice=f"known: {', '.join(known)}")
    addresses = [address for _, address in sorted(known[group].brokerAddrs.items(), reverse=True)]  # the leader last
    stays = []
    for address in addresses:
        header = RemoveGroupHeader(group=group, preview=True)
        declared = (await session.request(address, RequestCode.REMOVE_GROUP, header.to_ext())).ext
        advice = "" if declared["forgotten"] == "true" else "; leave its -c file out at the next start"
        stays.append(f"{address}: its files stay in {declared['store']}{advice}")
    if not force:
        work = await Drain.of(session, group)
        left = await work.close(preview=True) or await work.left()
        if left or (not preview and (left := await work.finish(QUIET_S + 5))):
            raise BadRequest(f"{group} is not drained: {'; '.join(left)}", advice=f"trimq broker drain {group}")
    if preview:
        return stays
    for address in addresses:
        await session.request(address, RequestCode.REMOVE_GROUP, RemoveGroupHeader(group=group).to_ext())
    with anyio.move_on_after(GONE_S):
        while group in (await session.cluster()).brokerAddrTable:  # noqa: ASYNC110  (another process)
            await anyio.sleep(AGAIN_S)
        if group in (await session.cluster()).missing:
            await _forget(session, group)
        return stays
    raise BadRequest(f"{group} is still in the routes", advice="a replica may have come back: repeat with --force")


async def _forget(session: Session, group: str) -> None:
    ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)  # such name servers never remembered it
    for address in session.namesrvs:
        await session.request(address, RequestCode.FORGET_GROUP, {"brokerName": group}, ok=ok)
