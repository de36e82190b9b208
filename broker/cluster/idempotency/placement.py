"""Makes all senders of a key meet in one replica group, also while a topic gains or loses queues.

A sender maps its key to a queue by the topic's *placement*, and names that placement in its request. A replica group
accepts only the one in its log. To change that, it first tells every other replica group of the topic. Each stops
accepting other placements, and hands over its keys. So no two placements are in use at once, and whichever replica
group a key now maps to knows whether it was sent before.

A replica group that is down stays in the placement, so that its keys do not go elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from broker.cluster.idempotency.keys import Keys
from broker.cluster.other_groups import OtherGroups
from broker.hooks import Component, leader_task, on_term_end
from broker.log.admission import Admission
from broker.metadata.idempotency import KEYS, KEYS_ADOPTED, PLACEMENTS, KeyPlacement
from broker.metadata.ops import LEVEL_7, Op
from broker.metadata.topics import Topic
from broker.peers import Peers
from broker.replication.base import ReplicatorError
from broker.replication.replicator import RaftReplicator
from broker.server.metrics import Counters
from broker.server.request import Refused, Request
from broker.server.routes import route
from broker.slices import Sliced
from broker.topics.keys import key_map, route_flags
from broker.topics.owners import Owners, succeeded
from trimq.errors import TrimqError
from trimq.message.keys import takes_keys
from trimq.wire.body.once import KeyPage, Placement
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.base import Header

__all__ = ["Placements"]

FRESH_S: Final = 1.0
"""For how long after a check the placement is taken to be newer than a sender's."""
FOLLOW_S: Final = 0.1
"""The pause before following another replica group's change. It paces the two while their routes differ."""
PAGE_ROWS: Final = 1_000
OFFER_S: Final = 2.0
"""For how long one request of a drain offers keys. Its next request continues with the remaining topics."""


class _HandOverHeader(Header, frozen=True, kw_only=True):
    """The header of a HAND_OVER_KEYS request, whose body is the new placement."""

    topic: str
    group: str
    start: int = 0


class _AdoptHeader(Header, frozen=True, kw_only=True):
    """The header of an ADOPT_KEYS request."""

    topic: str
    group: str
    """The replica group that is being drained."""
    preview: bool = False


@dataclass(slots=True)
class _Check:
    """The leader's last look at one topic's placement."""

    ended_s: float = -math.inf
    own_queues: int = 0
    """The number of this replica group's queues that took keys when it began."""
    is_running: bool = False
    is_outdated: bool = False
    """Whether another replica group has announced a different placement since it began."""
    problem: str = ""


def _unavailable(remark: str) -> Refused:
    return Refused(ResponseCode.SERVICE_NOT_AVAILABLE, remark)


def _described(error: Exception) -> str:
    return error.remark if isinstance(error, Refused) else str(error)


class Placements(Component):
    def __init__(
        self,
        name: str,
        admission: Admission,
        replicator: RaftReplicator,
        peers: Peers,
        others: OtherGroups,
        owners: Owners,
        keys: Keys,
        counters: Counters,
    ) -> None:
        self._name = name
        self._counters = counters
        self._admission = admission
        self._replicator = replicator
        self._peers = peers
        self._others = others
        self._owners = owners
        self._keys = keys
        self._checks: dict[int, _Check] = {}
        self._listings: dict[tuple[int, str], list[int | str]] = {}
        """The digests that are being handed over, by topic id and receiver."""
        self._adopted: dict[int, Topic] = {}
        """The closed topics whose keys the others have confirmed. Any change of a topic makes that outdated."""
        self._adopters: set[str] = set()
        """The other replica groups at that time."""
        self._request, self._requested = trio.open_memory_channel[tuple[int, str, float]](math.inf)
        admission.state.on_topic_removed.append(self._topic_removed)

    def correction(self, topic: Topic, checksum: int, queue: int) -> Placement | None:
        """Return the placement that a sender must use instead of its own, or None if that is right.

        Raises `Refused` while the placement is being checked. The sender then retries.
        """
        known = self._known(topic.tid)
        is_here = known is not None and known.is_ready and self._is_consistent(topic, known.placement, queue)
        if known is not None and is_here and known.placement.checksum == checksum:
            return None
        check = self._checks.setdefault(topic.tid, _Check())
        is_fresh = trio.current_time() - check.ended_s < FRESH_S and check.own_queues == self._own_queues(topic)
        if known is not None and known.is_ready and is_fresh and known.placement.checksum != checksum:
            return known.placement
        if not (is_fresh and check.problem):
            self._start_check(topic)
        raise Refused(
            ResponseCode.SYSTEM_BUSY, f"the idempotency keys of {topic.name} are not ready: {check.problem or 'wait'}"
        )

    def _start_check(self, topic: Topic, after_s: float = 0.0) -> None:
        if not (check := self._checks.setdefault(topic.tid, _Check())).is_running:
            check.is_running = True
            self._request.send_nowait((topic.tid, topic.name, after_s))

    def _known(self, tid: int) -> KeyPlacement | None:
        return self._admission.view.tables.rows.get(PLACEMENTS, tid)

    def _is_consistent(self, topic: Topic, placement: Placement, queue: int) -> bool:
        """Return False if this replica group lacks queues of the placement. Senders decide when to use added ones."""
        if topic.renumbers:
            return placement.owners[queue : queue + 1] == (self._name,) and topic.physical(queue) is not None
        return 0 < dict(placement.groups).get(self._name, 0) <= self._own_queues(topic)

    def _own_queues(self, topic: Topic) -> int:
        return topic.write_count if takes_keys(topic.perm, route_flags(self._admission.latest_tables, topic)) else 0

    # --- changing the placement

    @leader_task
    async def run_term(self) -> None:
        async with trio.open_nursery() as nursery:
            async for tid, name, after_s in self._requested:
                if tid in self._checks:
                    nursery.start_soon(self._check, tid, name, self._checks[tid], after_s)

    async def _check(self, tid: int, name: str, check: _Check, after_s: float) -> None:
        await trio.sleep(after_s)
        check.is_outdated = False
        try:
            await self._update(tid, name, check)
            check.problem = ""
        except (Refused, ReplicatorError, TrimqError) as error:
            check.problem = _described(error)
        finally:
            check.is_running, check.ended_s = False, trio.current_time()

    async def _update(self, tid: int, name: str, check: _Check) -> None:
        check.own_queues = self._own_queues(self._topic(tid))
        await self._peers.require_level_7("idempotency keys")
        addresses = await self._others.groups()
        if addresses is None:
            raise _unavailable("no name server responds")
        found = await self._owners.route(name, max_age_s=0) if addresses else TopicRouteData()
        down = await self._owners.down(name) if addresses else []
        topic, known = self._topic(tid), self._known(tid)
        before = Placement() if known is None else known.placement
        silent = {group for group, address in addresses.items() if not address}
        # A running replica group may be about to create the topic, or to register it.
        expected = {group: n for group, n in key_map(self._admission.state, topic).items() if addresses.get(group)}
        wanted = self._derive(topic, found, before, silent, expected)
        if known == (wanted, True):
            return
        routed = [each.brokerName for each in found.brokerDatas]
        others = {*before.members, *down, *expected, *routed} & addresses.keys()
        if absent := sorted(group for group in others if not addresses[group]):
            raise _unavailable(f"{', '.join(absent)} is down, and may have some")
        if others and not self._others.may_log_in:
            self._counters.keys_without_account += 1
            raise _unavailable("the brokers have no account for each other: set innerClientAuthenticationCredentials")
        await self._admission.apply([PLACEMENTS.put(tid, KeyPlacement(wanted, is_ready=False))])
        for group in sorted(others):
            await self._fetch_keys(topic, addresses[group], wanted)
        if check.is_outdated:
            raise _unavailable("the replica groups do not agree on its queues yet")
        ops: list[Op] = [PLACEMENTS.put(self._topic(tid).tid, KeyPlacement(wanted, is_ready=True))]
        if self._name in wanted.members:
            self._adopted.pop(tid, None)
            ops.append(KEYS_ADOPTED.delete(tid))
        await self._admission.apply(ops)

    def _topic(self, tid: int) -> Topic:
        if (topic := self._admission.view.tables.topics.by_id.get(tid)) is None:
            raise _unavailable("the topic was deleted")
        return topic

    def _derive(
        self, topic: Topic, found: TopicRouteData, before: Placement, down: set[str], expected: Mapping[str, int]
    ) -> Placement:
        """Return the placement according to a route, in which this replica group's own part may lag."""
        if topic.renumbers:
            owners = {number: group for number, group in enumerate(before.owners) if group in down}
            owners |= {number: group for number, group in found.owners().items() if group != self._name}
            owners |= dict.fromkeys(topic.writable_queues, self._name)
            if missing := [number for number in range(topic.write_count) if number not in owners]:
                raise _unavailable(f"queue {missing[0]} is moving, or its owner is down")
            return Placement(owners=tuple(owners[number] for number in range(topic.write_count)))
        counts = {**expected, **{group: count for group, count in before.groups if group in down}}
        for each in found.queueDatas:
            counts[each.brokerName] = each.writeQueueNums if takes_keys(each.perm, each.topicSysFlag) else 0
        if counts.get(self._name) != 0:  # only the route shows `wipeWritePerm`, and the others follow it
            counts[self._name] = self._own_queues(topic)
        return Placement(groups=tuple(sorted((group, count) for group, count in counts.items() if count)))

    async def _fetch_keys(self, topic: Topic, address: str, placement: Placement) -> None:
        start = 0
        while True:
            ext = _HandOverHeader(topic=topic.name, group=self._name, start=start).to_ext()
            request = Command(code=RequestCode.HAND_OVER_KEYS, ext=ext, body=placement.to_json())
            response = await self._others.request(address, request)
            if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return  # such a broker has no keys
            page = KeyPage.from_json(succeeded(response).body)
            for digest, left_ms, rows in page.keys:
                await self._replicator.capacity()
                if not self._keys.is_loaded:
                    raise _unavailable("the new leader is still counting them")
                if self._keys.get(self._topic(topic.tid).tid, digest) is None:
                    bodies = page.bodies.get(digest, "")
                    copy = self._keys.remember(topic.tid, digest, rows, left_ms, bodies=bodies, is_copy=True)
                    self._admission.put_ops([copy])
            if not (start := page.next):
                return

    # --- draining

    async def leftovers(self, topics: Sequence[Topic], *, preview: bool) -> list[str]:
        """Have the other replica groups fetch these topics' keys, and describe those that they may still lack.

        A preview only asks them, about the topics that no drain has handed over. It needs no leader here.
        """
        left, deadline = list[str](), math.inf if preview else trio.current_time() + OFFER_S
        rows = self._admission.state.rows
        keyed = [topic async for topic in Sliced(topics) if rows.count(KEYS, tid=topic.tid)]
        if preview:
            keyed = [topic for topic in keyed if not rows.get(KEYS_ADOPTED, topic.tid)]
        if not keyed:
            return left
        try:
            if (addresses := await self._others.groups()) is None:
                raise _unavailable("no name server responds")
            if addresses.keys() != self._adopters:
                self._adopted, self._adopters = {}, set(addresses)
            keyed = [topic for topic in keyed if preview or self._adopted.get(topic.tid) is not topic]
            for done, topic in enumerate(keyed):
                if done and trio.current_time() >= deadline:
                    return [*left, f"topics whose idempotency keys are not handed over yet: {len(keyed) - done}"]
                if problem := await self._offer_keys(topic, addresses, preview):
                    left.append(f"{topic.name}: idempotency keys are not handed over yet: {problem}")
                elif not preview:
                    self._note_adopted(topic)
        except (Refused, TrimqError) as error:
            left.append(f"idempotency keys cannot be handed over: {_described(error)}")
        return left

    def _note_adopted(self, topic: Topic) -> None:
        self._adopted[topic.tid] = topic
        if (known := self._known(topic.tid)) is not None and self._name not in known.placement.members:
            self._admission.put_ops([KEYS_ADOPTED.put(topic.tid, True)])

    async def _offer_keys(self, topic: Topic, addresses: Mapping[str, str], preview: bool) -> str:
        """Return "" if all replica groups that now take a topic's keys have this one's, or else the obstacle."""
        if down := await self._owners.down(topic.name):
            return f"{', '.join(down)} is down"
        found = await self._owners.route(topic.name, max_age_s=0)
        heirs, problem = self._derive(topic, found, Placement(), set(), {}).members, ""
        if self._name in heirs:
            return "the topic is still writable here"
        heirs = heirs or {each.brokerName for each in found.queueDatas}  # any of them may become writable again
        if heirs.isdisjoint(addresses):
            return "no other replica group has the topic"
        for group in sorted(heirs & addresses.keys()):
            if not addresses[group]:
                return f"{group} has no leader"
            ext = _AdoptHeader(topic=topic.name, group=self._name, preview=preview).to_ext()
            response = await self._others.request(addresses[group], Command(code=RequestCode.ADOPT_KEYS, ext=ext))
            if response.code != ResponseCode.SUCCESS:
                problem = f"{group}: {response.remark}"
        return problem

    # --- for the other replica groups

    @route(RequestCode.ADOPT_KEYS)
    async def adopt(self, request: Request) -> bytes:
        """Succeed if a topic's placement is ready and omits a replica group, so its keys are here. Else check it."""
        header = _AdoptHeader.from_ext(request.ext)
        await self._replicator.barrier()
        if (topic := self._admission.view.topic(header.topic.encode())) is not None:
            known = self._known(topic.tid)
            if known is None or not known.is_ready or header.group in known.placement.members:
                if header.preview:
                    raise _unavailable("it has not fetched them")
                self._start_check(topic)
                raise _unavailable(self._checks[topic.tid].problem or "fetching them")
        await self._admission.settle()
        return request.success()

    @route(RequestCode.HAND_OVER_KEYS)
    async def hand_over(self, request: Request) -> bytes:
        """Stop accepting any other placement than the one in the body, and list a page of the topic's keys."""
        header, placement = _HandOverHeader.from_ext(request.ext), Placement.from_json(request.command.body)
        await self._replicator.barrier()
        topic = self._admission.view.topic(header.topic.encode())
        if topic is None or self._admission.view.tables.settings.feature_level < LEVEL_7:
            return request.success(body=KeyPage().to_json())
        if (known := self._known(topic.tid)) is None or known.placement != placement:
            self._checks.setdefault(topic.tid, _Check()).is_outdated = True
            self._admission.put_ops([PLACEMENTS.put(topic.tid, KeyPlacement(placement, is_ready=False))])
            self._start_check(topic, FOLLOW_S)  # now, because the other replica group may be down at the first send
        await self._admission.settle()
        return request.success(body=self._page(topic.tid, header).to_json())

    def _page(self, tid: int, header: _HandOverHeader) -> KeyPage:
        rows, listing = self._admission.state.rows, (tid, header.group)
        if not header.start:
            self._listings[listing] = rows.stored_keys_of_topic(KEYS, tid)
        if (stored := self._listings.get(listing)) is None:
            raise _unavailable("the leader changed during the hand-over")
        keys, at, size = [], header.start, 0
        bodies = {}
        while at < len(stored) and size < PAGE_ROWS:
            place = KEYS.decode_key(stored[at])
            if (key := rows.get(KEYS, place)) is not None:
                keys.append((place[1], self._keys.left_ms(key), key.rows))
                bodies[place[1]] = key.bodies
                size += len(key.rows)
            at += 1
        if at >= len(stored):
            del self._listings[listing]
        return KeyPage(keys=tuple(keys), bodies=bodies, next=at if at < len(stored) else 0)

    def _topic_removed(self, tid: int) -> None:
        self._checks.pop(tid, None)
        self._adopted.pop(tid, None)

    @on_term_end
    def end_term(self) -> None:
        self._checks.clear()
        self._listings.clear()
        self._adopted.clear()
