"""Creation of logical queues, and their moves between replica groups.

The queue's owner carries out a move, no matter which tool requested it:

1. It *seals* the queue with one entry, which names the new owner. From that entry on, it accepts no messages, offsets
   or locks for the queue.
2. It *hands over* the chain and the consumers' offsets, locks, holds and in-flight messages. The new owner stores
   them and starts serving the queue.
3. It records that the queue has arrived.

A queue therefore never has two owners. Between steps 1 and 3, every leader of the old owner retries step 2, which the
new owner deduplicates by generation, so a move completes even if a process crashes. No message is copied.

mqadmin sends three requests. The first goes to the new owner, which only reserves the physical queue. The second goes
to the old owner, which runs the steps above. The third gives the new owner the logical offset to continue at. If it
never arrives, the new owner chooses that offset itself.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any, TypeAlias

import msgspec
import trio

from broker.auth.rights import CREATE_TOPIC
from broker.cluster import shared_groups
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.consuming.backlog.lag import Backlog
from broker.consuming.members.groups import Leases
from broker.consuming.position.cursor import Cursors
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.logical.handover import MovedInFlight
from broker.metadata.clients import ClientTable
from broker.metadata.holds import HOLDS, Hold
from broker.metadata.op_fields import I64_MAX, QUEUE_MAX
from broker.metadata.ops import LEVEL_5, LEVEL_7, LEVEL_OF, GroupDel, LogicalTopicPut, OffsetsPut, Op, Reset, key_of
from broker.metadata.queue_mapping import (
    UNDECIDED,
    Chain,
    ChainItem,
    QueueMapping,
    continued,
    decided,
    read_chain,
    with_uid,
)
from broker.metadata.row_kinds import DOUBTED_FOR, EXPIRING_RETRIES, EXPIRING_TOPICS, RESOLVED_FOR, REWOUND
from broker.metadata.state import GroupState
from broker.metadata.topic_rules import change_conflict
from broker.metadata.topics import LogicalTopic, topic_of
from broker.peers import Peers
from broker.replication.base import ReplicatorError
from broker.replication.master_slave.rules import RAFT
from broker.replication.replicator import RaftReplicator
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.message_store import MessageStore
from broker.topics.owners import AGAIN_S, Owners, succeeded
from broker.topics.resolver import Queues
from trimq.env import Clock
from trimq.errors import BadName
from trimq.message import names
from trimq.wire.body.base import Body
from trimq.wire.body.route import GLOBAL_SCOPE, MappingDetail, MappingItem
from trimq.wire.body.topic_config import LOGICAL_QUEUES_MAX, MoveQueues
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.base import Header

__all__ = ["HandOver", "Moves"]

log = logging.getLogger(__name__)

ITEMS_MAX = 16_384
"""The maximum number of mapping items of one topic in one replica group. Every change rewrites all of them."""
IN_FLIGHT_BYTES_MAX = 1 << 20
"""The size limit on the in-flight message ops of one handover. Consumer groups over it restart at their offsets."""
CLEANUP_S = 10.0
DECIDE_MS = 20_000
"""How long mqadmin has to set the logical offset at which a moved queue continues."""
DECIDE_UNREAD_MS = 120_000
"""The same limit while no consumer is waiting for the queue."""


_Offset: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=I64_MAX)]


class _Reader(Body, frozen=True, kw_only=True):
    """A consumer group's state in one queue."""

    offset: _Offset | None
    reset: bool
    """Whether an operator has reset the offset and no consumer has picked that up yet."""
    owner: str
    inFlight: MovedInFlight | None = None
    hold: Hold | None = None
    rewound: bool = False
    """Whether that reset follows a loss, and so does not expire."""


class HandOver(Body, frozen=True, kw_only=True):
    """The body of a HAND_OVER_QUEUES request."""

    topic: str
    chains: dict[int, list[Any]]  # validated by `read_chain`
    readers: dict[int, dict[str, _Reader]]
    settings: dict[str, dict[str, int | str]]
    """The consumer groups' settings, in case the new owner does not have these groups yet."""
    ages: dict[str, shared_groups.Age] = msgspec.field(default_factory=dict)
    """By consumer group, in case the old owner has missed its deletion."""
    kept: dict[int, dict[str, _Offset]] = msgspec.field(default_factory=dict)
    """By queue, the offsets that deleted consumer groups have left to later groups of the same name."""
    keptRewound: dict[int, list[str]] = msgspec.field(default_factory=dict)
    """By queue, those of these groups whose consumers have yet to be sent back after a loss."""
    expiring: bool = False
    """Whether the topic has messages with a time to live, which must also apply to their retries at the new owner."""


class _ReleaseHeader(Header, frozen=True, kw_only=True):
    """The header of a RELEASE_ITEMS request."""

    topic: str
    group: str
    preview: bool = False
    force: bool = False
    """The replica group is gone for good, so its messages are given up whether or not they were read."""


def _bad(remark: str) -> Refused:
    return Refused(ResponseCode.INVALID_PARAMETER, remark)


class Moves(Component):
    """Creates and moves the logical queues of one replica group. Requires a ready leader."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
        clients: ClientTable,
        clock: Clock,
        queues: Queues,
        owners: Owners,
        backlog: Backlog,
        leases: Leases,
        cursors: Cursors,
        peers: Peers,
        registration: Registration,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self._replicator = replicator
        self._clients = clients
        self._clock = clock
        self._queues = queues
        self._owners = owners
        self._backlog = backlog
        self._leases = leases
        self._cursors = cursors
        self._peers = peers
        self._registration = registration
        self._name = self._config.broker_name
        self.resolved: set[str] = set()  # membership only
        """While `is_unresolved`, the topics whose owners this leader has found already."""

    # --- administrative requests

    @route(RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, right=CREATE_TOPIC)
    async def put(self, request: Request) -> bytes:
        """Apply mqadmin's mapping of a static topic to this replica group. It cannot undo anything already stored."""
        header, detail = CreateTopicHeader.from_ext(request.ext), MappingDetail.from_json(request.command.body)
        self._check(header, detail)
        await self._peers.raise_level(LEVEL_OF[LogicalTopicPut.code], "logical queues")
        info = self._known(header, detail)
        mapping = replace(info.mapping, epoch=detail.epoch, total=detail.totalQueues)
        away: dict[int, ChainItem] = {}
        for queue, items in sorted(detail.hostedQueues.items()):
            last, chain = items[-1], mapping.owned.get(queue)
            if chain is not None and last.bname != self._name:
                away[queue] = ChainItem(last.gen, last.bname, last.queueId, UNDECIDED)
            elif chain is not None:
                mapping = mapping.with_chains({queue: _started(queue, chain, last)})
            elif last.gen == 0 and last.bname == self._name:
                grows = info.mapping.total <= queue and info.write_queues <= last.queueId < header.write_queue_nums
                if not grows or last.queueId in mapping.items:
                    raise _bad(f"queue {queue} of topic {info.name}, or its physical queue {last.queueId}, is not new")
                mapping = mapping.with_chains({queue: (ChainItem(0, self._name, last.queueId, 0),)})
        await self._admission.apply([info.changed(mapping, header.write_queue_nums)])
        await self._move(info.name, away, gap=True)
        return request.success()

    def _check(self, header: CreateTopicHeader, detail: MappingDetail) -> None:
        name = header.topic
        try:
            names.check_topic(name)
        except BadName as error:
            raise _bad(f"invalid topic name: {error}") from None
        if names.is_reserved(name) or names.is_system_topic(name) or names.is_derived(name):
            raise _bad(f"topic {name} is a system topic and cannot have logical queues")
        if self._replicator.strategy != RAFT:
            raise _bad(
                f"logical queues require Raft: {self._name} uses master-slave replication, which may lose a move"
            )
        if (detail.topic, detail.bname, detail.scope) != (name, self._name, GLOBAL_SCOPE):
            raise _bad(f"the mapping must specify topic {name}, broker {self._name} and scope {GLOBAL_SCOPE}")
        if not 0 < detail.totalQueues <= LOGICAL_QUEUES_MAX:
            raise _bad(f"the number of logical queues must be 1 to {LOGICAL_QUEUES_MAX}, got {detail.totalQueues}")
        if not 0 <= header.write_queue_nums <= QUEUE_MAX or not 0 <= header.perm <= 7:
            raise _bad(f"the number of physical queues must be 0 to {QUEUE_MAX}, and perm must be 2, 4 or 6")
        for queue, items in detail.hostedQueues.items():
            if not (0 <= queue < detail.totalQueues and items and 0 <= items[-1].queueId <= QUEUE_MAX):
                raise _bad(f"logical queue {queue} is out of range or has no valid physical queue")

    def _known(self, header: CreateTopicHeader, detail: MappingDetail) -> LogicalTopic:
        """Return the topic that this request may change, or a new topic without queues."""
        view = self._admission.view
        mapping = QueueMapping(self._name, 0, 0)
        new = topic_of(
            LogicalTopicPut(view.tables.topics.highest + 1, header.topic, 0, 0, header.perm, mapping=mapping)
        )
        info = view.topic(header.topic.encode()) or new
        if not isinstance(info, LogicalTopic):
            raise _bad(change_conflict(info, new))
        if detail.epoch < info.mapping.epoch:
            raise _bad(f"epoch {detail.epoch} is older than {info.mapping.epoch}: run the command again")
        if detail.totalQueues < info.mapping.total:
            raise _bad(f"topic {info.name} has {info.mapping.total} logical queues, and their number cannot be reduced")
        return info

    @route(RequestCode.MOVE_QUEUES)
    async def move(self, request: Request) -> bytes:
        """Move queues to another replica group, with no gap in their offsets. Respond once they have arrived."""
        requested = MoveQueues.from_json(request.command.body)
        mapping = (await self._owners.topic(requested.topic)).mapping
        owned = mapping.owned
        # The request is repeated if the leader changes before it has responded.
        sealed = {queue for queue, chain in mapping.chains.items() if chain[-1].group == requested.to}
        remaining = [queue for queue in requested.queues if queue not in sealed]
        if requested.to == self._name or not owned.keys() >= set(remaining):
            raise _bad(
                f"{self._name} can move only its own queues {list(owned)} of topic {requested.topic}, and only to "
                "another replica group"
            )
        away = {queue: ChainItem(owned[queue][-1].generation + 1, requested.to, 0, UNDECIDED) for queue in remaining}
        if repeated := sorted(sealed.intersection(requested.queues)):
            await self._check_arrived(requested.topic, repeated, requested.to)
        await self._move(requested.topic, away, gap=False)
        return request.success()

    async def _check_arrived(self, topic: str, queues: list[int], group: str) -> None:
        """Raise `Refused` unless `group` owns the queues sealed for it. Their chains here miss any later move."""
        for queue in queues:
            await self._owners.after_handover(topic, queue)
        hosted = await self._owners.hosted_queues(topic, group)
        for queue in queues:
            if queue not in hosted:
                raise _bad(f"queue {queue} of topic {topic} was moved in the meantime: run the command again")

    @route(RequestCode.RELEASE_ITEMS, destructive=True)
    async def release(self, request: Request) -> bytes:
        """Drop the sealed mapping items in one replica group, provided that every consumer group has read them.

        The response gives the number of unread messages in them, and the consumer groups that have not read them.
        """
        header = _ReleaseHeader.from_ext(request.ext)
        info = await self._owners.topic(header.topic)
        await self._admission.settle()
        going = {
            number: items
            for number, chain in info.mapping.owned.items()
            if (items := [item for item in chain[:-1] if item.group == header.group])
        }
        spans = [
            (queue, item.start, item.end)
            for number, items in going.items()
            if (queue := self._queues.find(key_of(info.tid, number))) is not None
            for item in items
        ]
        unread = await self._backlog.unprocessed(info, [] if header.force else spans)
        if await self._owners.topic(header.topic) is not info:
            return await self.release(request)
        if going and not unread.messages and not header.preview:
            owned = info.mapping.owned
            chains = {
                number: tuple(each for each in decided(owned[number]) if each not in items)
                for number, items in going.items()
            }
            await self._admission.apply([info.changed(info.mapping.with_chains(chains))])
        dropped = sum(item.size for items in going.values() for item in items)
        return request.success({"unread": str(unread.messages), "by": unread.by, "dropped": str(dropped)})

    @route(RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE, needs=Needs.NOTHING, destructive=True)
    async def tidy(self, request: Request) -> bytes:
        """Drop the mapping items whose messages have expired, without waiting for the periodic cleanup."""
        topics = list(self._state.topics.logical) if self._replicator.is_ready else []
        shorter = sum([await self._drop_expired(topic) for topic in topics])
        if not shorter:
            return request.success(remark="nothing to do: the index is cleaned up automatically")
        return request.success(remark=f"logical queues whose expired mapping items were dropped: {shorter}")

    # --- the old owner

    async def _move(self, topic: str, away: Mapping[int, ChainItem], *, gap: bool) -> None:
        for group in sorted({item.group for item in away.values()}):
            await self._check_target(topic, group, max(away))
        info = await self._owners.topic(topic)
        chains: dict[int, Chain] = {}
        for queue, item in away.items():
            chain = info.mapping.owned.get(queue)
            if chain is None or item.generation != chain[-1].generation + 1:
                raise _bad(f"queue {queue} of topic {topic} was moved in the meantime: run the command again")
            size = self._admission.view.next_offset(info.open_key(queue))
            sealed = continued(chain, size, self._admission.log_time(), item.group, item.queue, gap=gap)
            chains[queue] = with_uid(sealed, info.queue_uid(self._store.log.lineage, queue))
        if chains:
            mapping = replace(info.mapping.with_chains(chains), leaving=info.mapping.leaving.union(chains))
            if sum(map(len, mapping.chains.values())) > ITEMS_MAX:
                raise _bad(
                    f"topic {topic} has reached the limit of {ITEMS_MAX} mapping items in this replica group: wait "
                    "until old messages have expired"
                )
            await self._admission.apply([info.changed(mapping)])
            log.info("logical queues sealed", extra={"topic": topic, "queues": sorted(chains)})
        for queue in chains:
            await self._owners.after_handover(topic, queue)
        await self._registration.published()

    async def _check_target(self, topic: str, group: str, highest: int) -> None:
        """Check that the target responds, authorizes this broker and has capacity, because a seal cannot be undone."""
        nothing = HandOver(topic=topic, chains={}, readers={}, settings={}).to_json()
        command = Command(code=RequestCode.HAND_OVER_QUEUES, body=nothing)
        ext = succeeded(await self._owners.request(topic, group, command, for_admin=True)).ext
        if int(ext["logical"]) <= highest or int(ext["physical"]) + LOGICAL_QUEUES_MAX > QUEUE_MAX:
            raise _bad(
                f"{group} has no queue {highest} in its mapping of topic {topic}, or has run out of physical queues"
            )

    @leader_task
    async def run_term(self) -> None:
        """Hand over sealed queues and clean up the chains, for one leader term."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_cleanup)
            busy: set[tuple[str, str]] = set()  # membership only
            while True:
                changed = self._owners.changed
                for info in self._state.topics.logical.values():
                    for group in sorted(
                        {info.mapping.chains[q][-1].group for q in info.mapping.leaving} - {self._name}
                    ):
                        if (info.name, group) not in busy:
                            busy.add((info.name, group))
                            nursery.start_soon(self._keep_handing_over, info.name, group, busy)
                await changed.wait()

    async def _keep_handing_over(self, topic: str, group: str, busy: set[tuple[str, str]]) -> None:
        logged = False
        while topic in self._state.topics.logical:
            try:
                if not await self._hand_over(topic, group):
                    break
            except (Refused, ReplicatorError) as error:
                if not logged:
                    extra = {"topic": topic, "to": group, "error": str(error)}
                    log.warning("cannot hand over logical queues to their new replica group, retrying", extra=extra)
                logged = True
                await trio.sleep(AGAIN_S)
        busy.remove((topic, group))

    async def _hand_over(self, topic: str, group: str) -> bool:
        """Run steps 2 and 3 for all queues that are moving to `group`. Return False if there are none."""
        info = await self._owners.topic(topic)
        leaving = {queue: info.mapping.chains[queue] for queue in sorted(info.mapping.leaving)}
        chains = {queue: chain for queue, chain in leaving.items() if chain[-1].group == group}
        if not chains:
            return False
        body = self.export(info, chains).to_json()
        succeeded(await self._owners.request(topic, group, Command(code=RequestCode.HAND_OVER_QUEUES, body=body)))
        info = await self._owners.topic(topic)
        arrived = {queue for queue, chain in chains.items() if info.mapping.chains.get(queue) == chain}
        mapping = replace(info.mapping, leaving=info.mapping.leaving - arrived)
        await self._admission.apply([info.changed(mapping), *self.forget_in_flight(info, arrived)])
        return True

    def export(self, info: LogicalTopic, chains: Mapping[int, Chain]) -> HandOver:
        """Return the consumers' state in queues that are sealed here."""
        topic = info.name
        tables = self._admission.view.tables
        rows, expiring = {q: list(chain) for q, chain in chains.items()}, tables.rows.get(EXPIRING_TOPICS, topic)
        body = HandOver(topic=topic, chains=rows, readers={}, settings={}, expiring=expiring is not None)
        capacity = min(IN_FLIGHT_BYTES_MAX, self._config.segment_bytes // 4)
        for consumers in tables.groups.all():
            for queue in chains:
                key = key_of(info.tid, queue)
                offset, owner = self._admission.committed(consumers.gid, key), self._leases.holder(consumers.gid, key)
                hold = tables.rows.get(HOLDS, (consumers.gid, key))
                if offset is not None or owner or hold is not None:
                    reset = self._admission.moved_to(consumers.name, key) is not None
                    leases = self._cursors.at(consumers.gid, key).export()
                    in_flight = MovedInFlight.of(leases, self._admission.steady_time()) if leases else None
                    if in_flight is not None and in_flight.op_bytes > capacity:
                        log.warning(
                            "too many in-flight messages to move with their queue, so they will be redelivered",
                            extra={"topic": topic, "queue": queue, "group": consumers.name},
                        )
                        in_flight = None
                    capacity -= in_flight.op_bytes if in_flight is not None else 0
                    body.readers.setdefault(queue, {})[consumers.name] = _Reader(
                        offset=offset,
                        reset=reset,
                        owner=owner,
                        inFlight=in_flight,
                        hold=hold,
                        rewound=reset and tables.is_rewound(consumers.gid, key),
                    )
                    body.settings[consumers.name] = {
                        name: value for name, value in consumers.settings.items() if not isinstance(value, bytes)
                    }
            if consumers.name in body.settings:
                body.ages[consumers.name] = shared_groups.age_of(self._admission, consumers)
        for name, gid in tables.groups.retired.items():
            for queue in chains:
                key = key_of(info.tid, queue)
                if (offset := tables.offsets.get(gid, key)) is not None:
                    body.kept.setdefault(queue, {})[name] = offset
                    if tables.is_rewound(gid, key) and self._admission.moved_to(name, key) is not None:
                        body.keptRewound.setdefault(queue, []).append(name)
        return body

    def forget_in_flight(self, info: LogicalTopic, queues: Collection[int]) -> list[Op]:
        keys = {key_of(info.tid, queue) for queue in queues}
        return [op for cursor in self._cursors.leased() if cursor.key in keys for op in cursor.forget_ops()]

    # --- the new owner

    async def published(self) -> None:
        await self._registration.published()

    @property
    def is_unresolved(self) -> bool:
        """Whether this replica group has lost entries, and does not know yet which queues it owns."""
        rows = self._admission.view.tables.rows
        return rows.single(DOUBTED_FOR) != rows.single(RESOLVED_FOR)

    @route(RequestCode.HAND_OVER_QUEUES)
    async def take_over(self, request: Request) -> bytes:
        body = HandOver.from_json(request.command.body)
        if self.is_unresolved and body.topic not in self.resolved:
            remark = f"{self._name} was recovered, and does not know yet who owns the queues of {body.topic}"
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, remark)
        total, physical = await self.arrive(body)
        return request.success({"logical": str(total), "physical": str(physical)})

    async def arrive(self, body: HandOver, *, in_doubt: bool = False) -> tuple[int, int]:
        """Take over the queues that have not arrived yet. Return the numbers of logical and physical queues."""
        if any(reader.inFlight for readers in body.readers.values() for reader in readers.values()):
            with suppress(Refused):  # redelivering the in-flight messages is better than blocking the queue
                await self._peers.raise_level(LEVEL_5, "pop on logical queues")
        await self._replicator.barrier()
        info = await self._owners.topic(body.topic)
        mapping, physical = info.mapping, info.write_queues
        ops: list[Op] = []
        for queue, rows in sorted(body.chains.items()):
            *sealed, last = self._arriving(info, queue, rows)
            known = mapping.chains.get(queue)
            if known is not None and known[-1].generation >= last.generation:
                continue
            used = last.queue in mapping.items or self._admission.view.next_offset(key_of(info.tid, last.queue))
            if last.start != UNDECIDED or used or last.queue >= physical:  # otherwise mqadmin has reserved it
                last, physical = last._replace(queue=physical), physical + 1
            leaving = mapping.leaving | {queue} if in_doubt else mapping.leaving - {queue}
            mapping = replace(mapping.with_chains({queue: (*sealed, last)}), leaving=leaving)
            ops += self.forget_in_flight(info, [queue])  # the queue may return before its departure is recorded
            ops += self._readers(info, queue, body)
        if mapping is not info.mapping:
            if body.expiring:
                ops += [EXPIRING_TOPICS.put(info.name, True), EXPIRING_RETRIES.put(True)]
            await self._admission.apply([info.changed(mapping, physical), *ops])
            log.info("logical queues taken over", extra={"topic": info.name, "queues": sorted(body.chains)})
        return mapping.total, physical

    def _arriving(self, info: LogicalTopic, queue: int, rows: list[Any]) -> Chain:
        try:
            chain = read_chain(rows)
        except (TypeError, ValueError) as error:
            raise _bad(f"queue {queue}: {error}") from None
        if not 0 <= queue < info.mapping.total or chain[-1].group != self._name:
            raise _bad(f"queue {queue} of topic {info.name} does not exist or is not assigned to {self._name}")
        return chain

    def _readers(self, info: LogicalTopic, queue: int, body: HandOver) -> list[Op]:
        """Return the ops that store a queue's offsets, leases and locks. Create missing consumer groups immediately."""
        ops: list[Op] = []
        rewound = set(body.keptRewound.get(queue, ()))
        for name, offset in body.kept.get(queue, {}).items():
            kept = _Reader(offset=offset, reset=name in rewound, owner="", rewound=name in rewound)
            ops += self._offset_ops(self._kept_id(name), info.tid, queue, kept)
        for name, reader in body.readers.get(queue, {}).items():
            if name in body.ages and shared_groups.is_deleted(self._admission, name, body.ages[name]):
                if reader.offset is not None and shared_groups.keeps_offsets(self._admission.view.tables, name):
                    ops += self._offset_ops(self._kept_id(name), info.tid, queue, reader)
                continue
            if self._admission.view.group(name) is None:
                self._admission.put_ops(self._admission.group_ops(name, body.settings.get(name)))
            gid = self._admission.ensure_group(name).gid
            ops += self._offset_ops(gid, info.tid, queue, reader)
            if reader.inFlight is not None and self._admission.view.tables.settings.feature_level >= LEVEL_5:
                leases = reader.inFlight.table(self._admission.steady_time())
                ops += self._cursors.at(gid, key_of(info.tid, queue)).restore_ops(leases)
            ops += self._hold_ops(reader.hold, (gid, key_of(info.tid, queue)))
            ops += self._leases.inherit(gid, key_of(info.tid, queue), reader.owner)
        return ops

    def _offset_ops(self, gid: int, tid: int, queue: int, reader: _Reader) -> list[Op]:
        """Return the ops that store an offset, with the reset that its consumers have not followed yet."""
        ops: list[Op] = []
        if reader.offset is not None and reader.reset:
            ops.append(Reset(gid, [(tid, queue, reader.offset)]))
        elif reader.offset is not None:
            ops.append(OffsetsPut([(gid, tid, queue, reader.offset)]))
        if reader.rewound or self._admission.view.tables.is_rewound(gid, key_of(tid, queue)):
            ops.append(REWOUND.put((gid, key_of(tid, queue)), reader.rewound))
        return ops

    def _kept_id(self, name: str) -> int:
        """Return the id under which a deleted consumer group's offsets reach the next group of this name."""
        groups = self._admission.view.tables.groups
        if (known := groups.get(name)) is not None:
            return known.gid
        gid = groups.next_id(name)
        if name not in groups.retired:
            self._admission.put_ops([*self._admission.group_ops(name, retry_queues=0), GroupDel(gid, False)])
        return gid

    def _hold_ops(self, hold: Hold | None, place: tuple[int, int]) -> list[Op]:
        """Return the ops that replace the hold which a queue may have left here with the one that it brings."""
        if self._admission.view.tables.settings.feature_level < LEVEL_7:
            return []
        if hold is None:
            return [HOLDS.delete(place)]
        return [HOLDS.put(place, hold.renewed(self._admission.steady_time()))]

    async def _run_cleanup(self) -> None:
        while True:
            await trio.sleep(CLEANUP_S)
            for topic in list(self._state.topics.logical):
                try:
                    await self._decide(topic)
                    await self._drop_expired(topic)
                except (Refused, ReplicatorError) as error:
                    log.debug(
                        "cannot clean up the chains of logical queues", extra={"topic": topic, "error": str(error)}
                    )

    async def _decide(self, topic: str) -> None:
        """Choose the logical start offsets that an interrupted mqadmin did not set in time."""
        info = await self._owners.topic(topic)
        patience_ms = DECIDE_MS if self._is_awaited(info) else DECIDE_UNREAD_MS
        overdue = {
            queue: decided(chain)
            for queue, chain in info.mapping.owned.items()
            if chain[-1].start == UNDECIDED and abs(self._clock.wall_ms() - chain[-2].sealed_ms) >= patience_ms
        }
        if overdue:
            await self._admission.apply([info.changed(info.mapping.with_chains(overdue))])

    def _is_awaited(self, info: LogicalTopic) -> bool:
        groups = self._clients.consumer_groups().values()
        return info.tid in self._queues.requested or any(info.name in each.subscriptions() for each in groups)

    async def _drop_expired(self, topic: str) -> int:
        """Drop the mapping items before the first that still has a message. Return the number of chains shortened."""
        info = await self._owners.topic(topic)
        shorter: dict[int, Chain] = {}
        for queue, chain in info.mapping.owned.items():
            served = self._queues.chained(info, queue)
            if served is None or served.chain != chain:
                return 0
            gone = chain.index((await served.first_item())[0])
            if gone and self._has_in_flight(served.key, before=chain[gone].start):
                continue  # if it fails, it is retried although it is deleted
            if any(item.size for item in chain[:gone]):  # otherwise nothing has expired, and the queue may be young
                shorter[queue] = chain[gone:]
        if not shorter or await self._owners.topic(topic) is not info:
            return 0
        await self._admission.apply([info.changed(info.mapping.with_chains(shorter))])
        return len(shorter)

    def _has_in_flight(self, key: int, *, before: int) -> bool:
        oldest = (cursor.first_in_flight(0) for cursor in self._cursors.leased() if cursor.key == key)
        return any(offset is not None and offset < before for offset in oldest)


def _started(queue: int, chain: Chain, item: MappingItem) -> Chain:
    """Return the chain with the start offset that mqadmin set for its last mapping item."""
    last = chain[-1]
    if item.gen == last.generation and item.logicOffset in (UNDECIDED, last.start):
        return chain
    if item.gen != last.generation or last.start != UNDECIDED or item.logicOffset < chain[-2].end:
        raise _bad(f"the mapping of queue {queue} conflicts with the stored one: run the command again")
    return decided(chain, item.logicOffset)
