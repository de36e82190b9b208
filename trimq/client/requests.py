"""Typed wrappers for a client's requests to a replica group, with one method per request code.

Most requests go to the leader through `Instance.call`, which finds it and retries. Pulls and pops are the exceptions.
Any replica can serve a pull. A pop is a single attempt at one replica, because the messages of a lost response stay
invisible until their lease expires. The codes and fields are those of RocketMQ's remoting protocol; see
`docs/internals/protocol.md`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import NamedTuple

import anyio

from trimq.client.connection import Instance, refusal
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES, pack_body, prepare_stored
from trimq.client.mistakes import similar_topic
from trimq.client.model import Filter, Position, Queue, Received, Sql, Start, Timed, from_ms, to_ms
from trimq.client.options import ProducerOptions
from trimq.client.outages import through_outage
from trimq.client.routes import GroupRoute, Route
from trimq.client.timing import deadline_for
from trimq.errors import BadRequest, Disconnected, TrimqError
from trimq.logs import library_log
from trimq.message.names import ANONYMOUS, DEFAULT_TOPIC, DLQ_PREFIX, retry_topic
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.message.pop import (
    Handle,
)
from trimq.message.properties import BROKER_OWNED, DLQ_ERROR_TYPE, DLQ_REASON, RETRY_TOPIC, annotated
from trimq.message.record import renumbered, unpack_records
from trimq.message.retry import Failure
from trimq.wire.body.heartbeat import MQ, CheckClientRequest, ConsumerIdList, LockRequest, LockResponse, RawSubscription
from trimq.wire.body.holds import QueueProgress
from trimq.wire.body.timers import TimerList
from trimq.wire.codes import VERSION_5, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.client import ConsumerListHeader
from trimq.wire.headers.offset import (
    GetMaxOffsetHeader,
    GetMinOffsetHeader,
    OffsetResponse,
    QueryOffsetHeader,
    SearchOffsetHeader,
    UpdateOffsetHeader,
)
from trimq.wire.headers.pull import NO_EPOCH, OFFSET_RESET, PullFlag, PullHeader, PullResponse
from trimq.wire.headers.send import SendBackHeader, SendBackResponse, SendHeader
from trimq.wire.headers.transaction import ListTimersHeader, ListTimersResponse, RecallHeader, make_handle
from trimq.wire.reasons import Reason, reason_of

__all__ = ["ANONYMOUS", "BrokerApi", "GroupPosition", "Pulled"]


log = library_log(__name__)

SPELLING_CHECKS_MAX = 10
"""The limit on missing topics checked for misspellings. Each check compares a name with every topic in the cluster."""


HOLD_MARGIN_S = 5.0
"""The time that a pull or pop may take beyond its long polling timeout, before it counts as failed."""

TIMERS_PAGE = 500
"""The number of delayed messages listed per request."""

PROVISIONAL_PAUSE_S = 0.1
"""The pause between offset queries while a replica group has no leader."""


class GroupPosition(NamedTuple):
    """A consumer group's position in a queue."""

    offset: int | None
    provisional: bool
    """True if it came from a replica without a leader. It is safe to read from, but a later result may be lower."""
    start: int | None = None
    """If there is no offset, the offset at which the group's subscription starts, if the broker reports it."""

    def start_for(self, chosen: int) -> int:
        """Return where a consumer without an offset starts: where it has chosen, unless its group is owed more."""
        return chosen if self.start is None else min(chosen, self.start)


@dataclass(frozen=True, slots=True)
class Pulled:
    """The response to a pull."""

    code: int
    """SUCCESS, PULL_NOT_FOUND, PULL_RETRY_IMMEDIATELY or PULL_OFFSET_MOVED."""
    next_offset: int
    first_offset: int
    end_offset: int
    body: bytes
    suggested_id: int
    """The id of the broker to pull from next."""
    uid: int = 0
    """The queue's unique id, which changes when its topic is recreated. 0 if it was not requested or not reported."""
    is_reset: bool = False
    """Whether the offset has moved because the consumer group was reset."""
    epoch: int = NO_EPOCH
    """The log's epoch in which `next_offset` is valid. It changes whenever the log may have lost messages."""


class BrokerApi:
    """The broker requests of one client."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._owner = instance.routes.find_owner

    async def _request(self, group: str, code: RequestCode, ext: dict[str, str], body: bytes = b"") -> Command:
        response = await self._instance.call(group, Command(code=code, ext=ext, body=body))
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        return response

    # Offsets

    async def committed(self, consumer_group: str, queue: Queue) -> int | None:
        """Return a consumer group's committed offset, or None if it has none. It is never older than an earlier result.

        Waits for a leader, and raises `Disconnected` if none responds before the deadline.
        """
        deadline = deadline_for(self._instance.default_timeout)
        while True:
            found = await self.group_position(consumer_group, queue, deadline=deadline)
            if not found.provisional:
                return found.offset
            if anyio.current_time() + PROVISIONAL_PAUSE_S >= deadline:
                raise Disconnected(f"replica group {queue.group} has no leader, so its offsets are provisional")
            await anyio.sleep(PROVISIONAL_PAUSE_S)

    async def group_position(
        self, consumer_group: str, queue: Queue, *, deadline: float | None = None
    ) -> GroupPosition:
        """Return a consumer group's position in a queue, which is provisional if there is no leader."""
        header = QueryOffsetHeader(
            consumer_group=consumer_group,
            topic=queue.topic,
            queue_id=queue.id,
            set_zero_if_not_found=False,  # otherwise a young queue reports 0, which was never committed
            bname=queue.group,
        )
        command = Command(code=RequestCode.QUERY_CONSUMER_OFFSET, ext=header.to_ext())
        response = await self._instance.call(await self._owner(queue), command, deadline=deadline)
        if response.code == ResponseCode.QUERY_NOT_FOUND:
            start = response.ext.get("start", "")
            provisional = response.ext.get("provisional") == "true"
            return GroupPosition(None, provisional, int(start) if start.isdecimal() else None)
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, queue.group)
        found = OffsetResponse.from_ext(response.ext)
        if found.uncommitted:
            return GroupPosition(None, found.provisional, found.offset)
        return GroupPosition(None if found.offset < 0 else found.offset, found.provisional)

    async def commit(
        self,
        consumer_group: str,
        queue: Queue,
        offset: int,
        *,
        set_back: bool = False,
        uid: int | None = None,
        tool: bool = False,
    ) -> None:
        """Commit a consumer group's offset, and wait until it is durable.

        `set_back` allows a lower offset than the current one, for a seek. `uid` is that of the queue that the offset
        refers to, if known. After a reset or a recovery, only a `tool` moves a group that has not pulled since.
        """
        await self._request(
            await self._owner(queue),
            RequestCode.UPDATE_CONSUMER_OFFSET,
            commit_ext(consumer_group, queue, offset, set_back, uid, tool=tool),
        )

    async def import_progress(self, consumer_group: str, queue: Queue, offset: int, progress: QueueProgress) -> bool:
        """Store what a group has finished and tried after its offset. Return False if the broker cannot."""
        ext = commit_ext(consumer_group, queue, offset, False, None, tool=True)
        command, owner = (
            Command(code=RequestCode.IMPORT_POSITION, ext=ext, body=progress.to_json()),
            await self._owner(queue),
        )
        response = await self._instance.call(owner, command)
        if response.code not in (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED):
            raise refusal(response, owner)
        return response.code == ResponseCode.SUCCESS and "ignored" not in response.ext

    async def read_queues(self, topic: str) -> Sequence[Queue]:
        """Return a topic's readable queues in the replica groups that are up, from a fresh route."""
        return (await self._instance.routes.whole(topic)).read_queues

    async def require_all(self, topic: str) -> None:
        """Raise `NoRoute` if a replica group is down, whose queues the topic's route then lacks."""
        await self._instance.namesrv.require_all(topic)

    async def end_offset(self, queue: Queue) -> int:
        """Return the offset after the newest message."""
        header = GetMaxOffsetHeader(topic=queue.topic, queue_id=queue.id, bname=queue.group)
        response = await self._request(await self._owner(queue), RequestCode.GET_MAX_OFFSET, header.to_ext())
        return OffsetResponse.from_ext(response.ext).offset

    async def first_offset(self, queue: Queue) -> int:
        """Return the offset of the oldest retained message."""
        header = GetMinOffsetHeader(topic=queue.topic, queue_id=queue.id, bname=queue.group)
        response = await self._request(await self._owner(queue), RequestCode.GET_MIN_OFFSET, header.to_ext())
        return OffsetResponse.from_ext(response.ext).offset

    async def offset_at(self, queue: Queue, when_ms: int) -> int:
        """Return the offset of the first message stored at or after a time, or the end offset if there is none."""
        header = SearchOffsetHeader(topic=queue.topic, queue_id=queue.id, timestamp=when_ms, bname=queue.group)
        response = await self._request(
            await self._owner(queue), RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, header.to_ext()
        )
        offset = OffsetResponse.from_ext(response.ext).offset
        if response.version < VERSION_5 and await self._stored_before(queue, offset, when_ms):
            return offset + 1  # RocketMQ before 5.0 returns the message nearest to the time
        return offset

    async def _stored_before(self, queue: Queue, offset: int, when_ms: int) -> bool:
        header = PullHeader(
            consumer_group=ANONYMOUS,
            topic=queue.topic,
            queue_id=queue.id,
            queue_offset=offset,
            max_msg_nums=1,
            sys_flag=int(PullFlag.SUBSCRIPTION),
            commit_offset=0,
            subscription="*",
            bname=queue.group,
        )
        command = Command(code=RequestCode.PULL_MESSAGE, ext=header.to_ext())
        response = await self._instance.call(await self._owner(queue), command)
        if response.code not in _PULL_RESPONSES:
            raise refusal(response, queue.group)
        return response.code == ResponseCode.SUCCESS and unpack_records(response.body)[0].store_ms < when_ms

    async def offset_of(self, queue: Queue, position: Position) -> int:
        """Resolve a position (an offset, a `Start` or a time) to an offset."""
        if isinstance(position, datetime):
            return await self.offset_at(queue, to_ms(position))
        if position is Start.FIRST:
            return await self.first_offset(queue)
        if position is Start.LAST:
            return await self.end_offset(queue)
        if position >= 0:
            return position
        raise BadRequest(
            f"{position!r} is not a valid position in a queue",
            advice="pass a non-negative offset, a Start or a datetime",
        )

    # Missing topics. Subscribing creates them as a send does, so that the first message is not missed.

    async def find_topic(self, consumer_group: str, topic: str, wanted: Filter, *, create: bool = True) -> Route | None:
        """Prepare a topic for a consumer group, creating it if allowed. Return its route, or None if it was missing.

        Raises `NoRoute` if no name server responds, and `BadRequest` for a filter that the brokers cannot evaluate.
        """
        found = route = await self._instance.routes.refresh(topic)
        if route is None and create and not await self._instance.routes.may_be_down(topic):  # else it waits for it
            route = await through_outage(self._instance, partial(self.create_missing, topic))
        if route is not None and isinstance(wanted, Sql):
            await self.check_filter(consumer_group, route.groups[0].name, topic, wanted)
        return found

    async def warn_of_misspelt(self, consumer_group: str, missing: Sequence[str]) -> None:
        """Warn about each `missing` topic that resembles an existing one, or that still does not exist."""
        missing = [topic for topic in missing if not topic.startswith(DLQ_PREFIX)]  # the first dead letter creates it
        if not missing:
            return
        try:
            existing = set(await self._instance.namesrv.topics())
        except TrimqError as error:
            log.info("cannot list topics", extra={"error": error})
            return
        others = sorted(existing.difference(missing))
        for topic in missing[:SPELLING_CHECKS_MAX]:
            facts = {"group": consumer_group}
            if (similar := similar_topic(topic, others)) is not None:
                log.warning("subscribed to %r, which did not exist: did you mean %r?", topic, similar, extra=facts)
            elif topic not in existing:
                log.warning("subscribed to %r, which does not exist: check the name, or create it", topic, extra=facts)

    async def create_missing(self, topic: str) -> Route | None:
        """Create a missing topic where auto-creation is allowed, and wait until the name server lists it.

        Returns the route that auto-creation would produce, or None if it is off. RocketMQ's brokers do not support this
        request, and are skipped. Raises `NoRoute`.
        """
        if (template := await self._instance.routes.refresh(DEFAULT_TOPIC)) is None:
            return None
        if (route := await self._instance.routes.confirm_missing(topic)) is not None:
            return route
        route = template.provisional(topic, DEFAULT_TOPIC_QUEUES)
        await self.create_everywhere(route)
        return route

    async def recreate_deleted(self, topic: str) -> None:
        """Create a topic again, if it was deleted and auto-creation is allowed. Call this after `NO_SUCH_QUEUE`.

        Its last route stays cached, and a send to a queue that the new topic would lack creates nothing.
        """
        namesrv = self._instance.namesrv
        if await namesrv.route(topic) is not None:
            return
        await namesrv.look_for(topic)
        template = await self._instance.routes.refresh(DEFAULT_TOPIC)
        if template is None or template.unknown or await namesrv.down_with(topic) or await namesrv.route(topic):
            return
        await self.create_everywhere(template.provisional(topic, DEFAULT_TOPIC_QUEUES))

    async def create_everywhere(self, route: Route) -> None:
        """Try to create a topic in each replica group of its provisional route, and wait for the real route."""
        created: set[str] = set()

        async def create(group: GroupRoute) -> None:
            try:
                if await self.create_as_needed(route.topic, group.name, group.write_queues):
                    created.add(group.name)
            except TrimqError as error:
                log.info("cannot create topic", extra={"topic": route.topic, "group": group.name, "error": error})

        async with anyio.create_task_group() as tasks:
            for group in route.groups:
                tasks.start_soon(create, group)
        if created:
            # A route that was fetched meanwhile lists only some of the replica groups.
            await self._instance.routes.complete(route.topic, created)

    async def create_as_needed(self, topic: str, group: str, queues: int) -> bool:
        """Create a missing topic by the rules of auto-creation. Return False for a RocketMQ broker, which cannot."""
        view = self._instance.routes.group(group)
        for addr in view.targets(replicas=False):
            if not (await self._instance.links.get(addr)).is_trimq:
                return False
        header = CreateTopicHeader(
            topic=topic, read_queue_nums=queues, write_queue_nums=queues, perm=PERM_READ | PERM_WRITE, auto=True
        )
        await self._request(group, RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())
        return True

    # Delayed messages

    async def recall(self, group: str, topic: str, handle: str, producer_group: str) -> bool:
        """Cancel a delayed message. Return False if it is no longer pending. Raises `TrimqError`."""
        header = RecallHeader(producer_group=producer_group, topic=topic, recall_handle=handle, bname=group)
        command, repeated = Command(code=RequestCode.RECALL_MESSAGE, ext=header.to_ext()), anyio.Event()
        response = await self._instance.call(group, command, repeated=repeated.set)
        if response.code == ResponseCode.ILLEGAL_OPERATION:
            return repeated.is_set() and reason_of(response) == Reason.ALREADY_RECALLED
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        return True

    async def recall_by_id(self, groups: Sequence[str], topic: str, unique: str) -> bool:
        """Cancel a delayed message by its id alone, trying each replica group."""
        for group in groups:
            if await self.recall(group, topic, make_handle(topic, group, 0, unique), ""):
                return True
        return False

    async def timers(self, group: str, topic: str, limit: int, *, key: str = "") -> list[Timed]:
        """List a replica group's delayed messages, for one topic or for all (""). A `key` searches all topics."""
        found: list[Timed] = []
        after = ""
        while len(found) < limit:
            most = min(TIMERS_PAGE, limit - len(found))
            header = ListTimersHeader(topic=topic, max_num=most, after=after, key=key, bname=group)
            response = await self._request(group, RequestCode.LIST_TIMERS, header.to_ext())
            found += [
                Timed(
                    each.msgId,
                    each.topic,
                    group,
                    each.queueId,
                    from_ms(each.dueMs),
                    tuple(each.keys.split(" ")) if each.keys else (),
                    each.tag or None,
                    from_ms(each.bornMs),
                    each.bodyBytes,
                    each.rolled,
                    each.recallHandle,
                )
                for each in TimerList.from_json(response.body).messages
            ]
            after = ListTimersResponse.from_ext(response.ext).next
            if not after:
                break
        return found

    # Consumer groups

    async def members(self, consumer_group: str, group: str) -> list[str]:
        """Return the client ids of a consumer group's members, as registered in the replica group `group`."""
        header = ConsumerListHeader(consumer_group=consumer_group)
        command = Command(code=RequestCode.GET_CONSUMER_LIST_BY_GROUP, ext=header.to_ext())
        response = await self._instance.call(group, command)
        if response.code == ResponseCode.SYSTEM_ERROR:
            return []  # brokers report a group without members this way
        if response.code != ResponseCode.SUCCESS:
            raise refusal(response, group)
        return list(ConsumerIdList.from_json(response.body).consumerIdList)

    def by_owner(self, queues: Iterable[Queue]) -> dict[str, list[Queue]]:
        """Group queues by the replica group that owns them."""
        groups: dict[str, list[Queue]] = {}
        for queue in sorted(queues):
            groups.setdefault(self._instance.routes.owner(queue), []).append(queue)
        return groups

    async def lock(self, consumer_group: str, group: str, queues: Collection[Queue]) -> frozenset[Queue]:
        """Lock queues of one replica group for ordered consumption, and return those that this client now holds."""
        body = lock_body(self._instance.client_id, consumer_group, queues)
        response = await self._request(group, RequestCode.LOCK_BATCH_MQ, {}, body)
        locked = LockResponse.from_json(response.body).lockOKMQSet
        return frozenset(Queue(mq.topic, mq.brokerName, mq.queueId) for mq in locked)

    async def unlock(self, consumer_group: str, group: str, queues: Collection[Queue]) -> None:
        """Unlock queues of one replica group."""
        await self._request(
            group, RequestCode.UNLOCK_BATCH_MQ, {}, lock_body(self._instance.client_id, consumer_group, queues)
        )

    async def send_back(
        self,
        queue: Queue,
        consumer_group: str,
        position: int,
        *,
        level: int,
        max_retries: int | None,
        id: str,
        topic: str,
        attempt: int,
        cause: Failure,
        popped: tuple[str, Handle] | None = None,
        request_id: int = 0,
        delay_ms: int = -1,
        offset: int = 0,
    ) -> SendBackResponse:
        """Send a failed message back to the broker.

        `level` is the delay level of the retry. 0 applies the retry policy, and a negative value dead-letters the
        message. `popped` is the topic under which a popped message is acknowledged, and its handle.
        """
        group = await self._owner(queue)
        header = SendBackHeader(
            offset=position,
            group=consumer_group,
            delay_level=level,
            origin_msg_id=id,
            origin_topic=topic,
            max_reconsume_times=max_retries,
            attempt=attempt,
            reason=cause.reason,
            error_type=cause.error_type,
            traceback=cause.traceback if level < 0 else "",
            handle="" if popped is None else str(popped[1]),
            handle_topic="" if popped is None else popped[0],
            request_id=request_id,
            delay_ms=delay_ms,
            queue_topic=queue.topic,
            queue_id=queue.id,
            queue_offset=offset,
            bname=group,
        )
        response = await self._request(group, RequestCode.CONSUMER_SEND_MSG_BACK, header.to_ext())
        return SendBackResponse.from_ext(response.ext)

    async def send_dead_letter(self, consumer_group: str, message: Received, cause: Failure) -> None:
        """Store a dead letter from the client's copy, as a retry that has no attempts left."""
        kept = {name: value for name, value in message.all_properties.items() if name.encode() not in BROKER_OWNED}
        notes = {RETRY_TOPIC: message.topic, DLQ_REASON: cause.reason, DLQ_ERROR_TYPE: cause.error_type}
        encoded = {name.encode(): value.encode() for name, value in notes.items() if value}
        body, sys_flag = pack_body(message.body, ProducerOptions().compress_over)
        header = SendHeader(
            producer_group=consumer_group,
            topic=retry_topic(consumer_group),
            queue_id=0,
            sys_flag=sys_flag,
            born_timestamp=message.born_ms,
            flag=message.flag,
            properties=annotated(prepare_stored(kept).encode(), encoded).decode(),
            reconsume_times=message.attempt,
            max_reconsume_times=0,
            new_id=True,
        )
        await self._request(await self._owner(message.queue), RequestCode.SEND_MESSAGE, header.to_ext(), body)

    async def check_filter(self, consumer_group: str, group: str, topic: str, wanted: Filter) -> None:
        """Raise `BadRequest` unless the replica group can evaluate the filter."""
        subscription = RawSubscription(topic=topic, subString=wanted.expression, expressionType=filter_kind(wanted))
        body = CheckClientRequest(
            clientId=self._instance.client_id, group=consumer_group, subscriptionData=subscription
        ).to_json()
        response = await self._instance.call(group, Command(code=RequestCode.CHECK_CLIENT_CONFIG, body=body))
        if response.code != ResponseCode.SUCCESS:
            raise BadRequest(
                f"{group} does not accept the filter {wanted.expression!r}: {response.remark or response.code}",
                advice="filter by Tag, or in the handler",
            )

    # Pulling

    async def pull(
        self,
        addr: str,
        consumer_group: str,
        queue: Queue,
        offset: int,
        wanted: Filter,
        *,
        count: int,
        hold_s: float,
        commit: int | None = None,
        uid: int | None = None,
        inspect: bool = False,
        epoch: int = NO_EPOCH,
    ) -> Pulled:
        """Pull from one replica, which waits up to `hold_s` if there are no new messages.

        `uid` is the `Pulled.uid` that the offset refers to, or 0 to find it out. A queue with another uid returns no
        messages. With the offset's `Pulled.epoch`, the broker moves it back if messages before it were lost. Raises
        `Disconnected` if the replica does not respond, or the error that it returns.
        """
        flags = PullFlag.SUBSCRIPTION
        if hold_s > 0:
            flags |= PullFlag.SUSPEND
        if commit is not None:
            flags |= PullFlag.COMMIT_OFFSET
        header = PullHeader(
            consumer_group=consumer_group,
            topic=queue.topic,
            queue_id=queue.id,
            queue_offset=offset,
            max_msg_nums=count,
            sys_flag=int(flags),
            commit_offset=commit or 0,
            suspend_timeout_millis=round(hold_s * 1000),
            subscription=wanted.expression,
            expression_type=filter_kind(wanted),
            queue_uid=uid,
            log_epoch=epoch,
            inspect=inspect or None,
            bname=queue.group,
        )
        try:
            with anyio.fail_after(hold_s + HOLD_MARGIN_S):
                link = await self._instance.links.get(addr)
                response = await link.channel.invoke(Command(code=RequestCode.PULL_MESSAGE, ext=header.to_ext()))
        except TimeoutError as error:
            raise Disconnected(f"{addr} did not respond to a pull within {hold_s + HOLD_MARGIN_S:g} s") from error
        routes = self._instance.routes
        view = routes.group(routes.owner(queue))
        if view.name == queue.group or addr in view.all_addresses:
            self._instance.note_leader(view, response)
        if "home" in response.ext or response.code == ResponseCode.NOT_LEADER_FOR_QUEUE:
            routes.moved(queue.topic)
        if response.code not in _PULL_RESPONSES:
            raise refusal(response, addr)
        got = PullResponse.from_ext(response.ext)
        return Pulled(
            response.code,
            got.next_begin_offset,
            got.min_offset,
            got.max_offset,
            renumbered(response.body, queue.id, got.offset_delta) if got.offset_delta else bytes(response.body),
            got.suggest_which_broker_id,
            got.queue_uid or 0,
            response.code == ResponseCode.PULL_OFFSET_MOVED and response.remark == OFFSET_RESET,
            NO_EPOCH if got.log_epoch is None else got.log_epoch,
        )


_PULL_RESPONSES = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.PULL_NOT_FOUND,
        ResponseCode.PULL_RETRY_IMMEDIATELY,
        ResponseCode.PULL_OFFSET_MOVED,
    }
)


def filter_kind(wanted: Filter) -> str:
    """Return RocketMQ's name for the type of a filter."""
    return "SQL92" if isinstance(wanted, Sql) else "TAG"


def commit_ext(
    consumer_group: str, queue: Queue, offset: int, set_back: bool, uid: int | None = None, *, tool: bool = False
) -> dict[str, str]:
    """Return the header fields of an offset update (code 15)."""
    return UpdateOffsetHeader(
        consumer_group=consumer_group,
        topic=queue.topic,
        queue_id=queue.id,
        commit_offset=offset,
        set_back=set_back,
        tool=tool,
        queue_uid=uid or None,
        bname=queue.group,
    ).to_ext()


def lock_body(client_id: str, consumer_group: str, queues: Iterable[Queue]) -> bytes:
    """Return the body of a lock or unlock request."""
    return LockRequest(
        clientId=client_id,
        consumerGroup=consumer_group,
        mqSet=[MQ(topic=queue.topic, brokerName=queue.group, queueId=queue.id) for queue in sorted(queues)],
    ).to_json()
