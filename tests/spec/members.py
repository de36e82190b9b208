"""Members of consumer groups. Each reports its deliveries to the model and handles them as the model directs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from datetime import timedelta
from typing import Any

import trio

import trimq
from tests.spec.deployment import Deployment
from tests.spec.grpc_calls import GrpcCaller, GrpcChannel
from tests.spec.model import GRPC, LITE, MAX_ATTEMPTS, ORDERED, PUSH, RETRY_S, Model, Subscription
from trimq.errors import BrokerError, NoRoute, TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code

INVISIBLE_S = 4
RETRY = timedelta(seconds=RETRY_S)
OUTAGE_S = 120
"""Longer than any failure lasts."""
HEARTBEAT_S = 10


def member_of(deployment: Deployment, model: Model, sub: Subscription, host: str) -> Member:
    return (GrpcMember if sub.mode in GRPC else LibraryMember)(deployment, model, sub, host)


def raise_for(action: str, sub: Subscription) -> None:
    """Raise the exception with which a handler asks for this action. An acknowledgement needs none."""
    if action == "fail":
        raise trimq.Retry("failed on purpose", after=None if sub.retry_delays else RETRY)
    if action == "release":
        raise trimq.Suspend(after=RETRY)
    if action == "reject":
        raise trimq.DeadLetter("rejected on purpose")


class Member:
    """A consumer process on its own host."""

    def __init__(self, deployment: Deployment, model: Model, sub: Subscription, host: str) -> None:
        self.quota = float("inf")
        """How many more messages it handles. Any others that it has prefetched stay unhandled."""
        self.hangs = False
        """If set, its handler blocks forever on the next message."""
        self.stalled_until: trio.Event | None = None
        """If set, its handlers wait for this event before they start."""
        self._deployment, self._model, self._sub, self._host = deployment, model, sub, host
        self._network = deployment.sim.net.boot(host)
        self._scope = trio.CancelScope()
        self._handling = defaultdict[str, trio.Lock](trio.Lock)
        """Held from a delivery until its outcome is confirmed. A gRPC member has one for each replica group."""
        self._ended = trio.Event()
        self._crashed = False

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            await self._consume(task_status)
        except* (TrimqError, OSError):
            if not self._crashed:
                raise
        self._ended.set()

    async def leave(self) -> None:
        async with self._between_messages():
            self._scope.cancel()
        await self._ended.wait()

    async def crash(self) -> None:
        async with self._between_messages():
            self._crashed = True
            self._deployment.sim.net.kill(self._host, dark=False)
            self._scope.cancel()

    @asynccontextmanager
    async def _between_messages(self) -> AsyncIterator[None]:
        async with AsyncExitStack() as locks:
            for lock in list(self._handling.values()):
                await locks.enter_async_context(lock)
            yield

    async def commit(self) -> None:
        """Commit the member's offsets."""

    async def change(self, name: str, subscribed: bool, start: str | None = None) -> None:
        """Subscribe to a lite topic, or unsubscribe."""
        raise NotImplementedError

    async def wait_for_burials(self) -> None:
        """Wait until the messages whose last attempt has failed are dead letters."""

    async def _consume(self, task_status: trio.TaskStatus[None]) -> None:
        raise NotImplementedError

    async def _wait_while_stalled(self) -> None:
        if self.stalled_until is not None:
            await self.stalled_until.wait()

    async def _handle(
        self, body: bytes, attempt: int, topic: str, tag: str | None, text: str, settle: Any, source: str = ""
    ) -> None:
        if self.hangs:
            await trio.sleep_forever()
        await self._wait_while_stalled()
        async with self._handling[source]:
            self.quota -= 1
            if not body:  # a tombstone
                with suppress(TrimqError):
                    await settle("ack")
                return
            number = int(body)
            action = self._model.deliver(self._sub.group, number, attempt, topic, tag, text)
            try:
                await settle(action)
            except TrimqError as error:
                self._model.outcome_refused(self._sub.group, number, str(error))


class LibraryMember(Member):
    """A member that uses the client library: `mq.subscribe`, `mq.pop` or `mq.lite`."""

    async def commit(self) -> None:
        if self._sub.mode in PUSH:
            with suppress(TrimqError):
                await self._consumer.commit()

    async def change(self, name: str, subscribed: bool, start: str | None = None) -> None:
        if subscribed:
            await self._consumer.subscribe(name, start=start and trimq.Start(start))
        else:
            await self._consumer.unsubscribe(name)

    def _open(self, mq: trimq.Client) -> Any:
        sub = self._sub
        if sub.mode in LITE:
            limits = {"invisible": INVISIBLE_S, "max_attempts": MAX_ATTEMPTS}
            return mq.lite(sub.source, group=sub.group, lite_topics=sorted(sub.lite_topics), **limits)
        return (mq.subscribe if sub.mode in PUSH else mq.pop)(sub.source, **self._options())

    def _options(self) -> dict[str, Any]:
        sub = self._sub
        options = {
            "group": sub.group,
            "start": trimq.Start(sub.start),
            "ordered": "key" if sub.mode == "pop-key" else sub.mode in ORDERED,
            "max_attempts": MAX_ATTEMPTS,
        }
        if sub.tag is not None:
            options["filter"] = trimq.Tag("red") if sub.tag == "red" else trimq.Sql(f"TAGS = '{sub.tag}'")
        if sub.mode in PUSH:
            return options | {"mode": "broadcast" if sub.mode == "broadcast" else "cluster"}
        return options | {"invisible": INVISIBLE_S}

    async def _consume(self, task_status: trio.TaskStatus[None]) -> None:
        client = self._deployment.connect("worker", network=self._network, client_id=self._host)
        async with client as mq, self._open(mq) as self._consumer:
            task_status.started()
            with self._scope:
                async for message in self._consumer:

                    async def settle(action: str, message: trimq.Received = message) -> None:
                        await self._settle(message, action)

                    text = message.properties.get("text", "")
                    await self._handle(message.body, message.attempt, message.topic, message.tag, text, settle)
                    if self.quota <= 0:
                        await trio.sleep_forever()

    async def _settle(self, message: trimq.Received, action: str) -> None:
        async with message:
            raise_for(action, self._sub)
        if action == "ack" and not self._model.disturbed and not await message.ack():  # a repeat tells the result
            raise TrimqError("the acknowledgement came too late")


class GrpcMember(Member):
    """A gRPC simple consumer. It relies on the broker to limit attempts."""

    _quiet_at = 0.0

    async def leave(self) -> None:
        await self.wait_for_burials()
        await super().leave()

    async def crash(self) -> None:
        await self.wait_for_burials()
        await super().crash()

    async def wait_for_burials(self) -> None:
        """The broker detects a failed last attempt only when the message becomes visible again."""
        while trio.current_time() < self._quiet_at:  # noqa: ASYNC110  (the deadline may move)
            await trio.sleep_until(self._quiet_at)

    def _caller(self) -> GrpcCaller:
        return GrpcCaller(self._network, self._host, "worker" if self._deployment.setup.accounts else "")

    async def change(self, name: str, subscribed: bool, start: str | None = None) -> None:
        option = start and pb.OffsetOption(policy=pb.OffsetOption.MIN if start == "first" else pb.OffsetOption.MAX)
        client, action = self._caller(), pb.PARTIAL_ADD if subscribed else pb.PARTIAL_REMOVE
        for queue in {each.broker.name: each for each in await client.route(self._sub.source, pb.READ)}.values():
            async with client.channel(queue) as channel:
                await self._sync(channel, action, [name], option)

    async def _sync(self, channel: GrpcChannel, action: int, names: list[str], option: Any = None) -> None:
        target = {"group": pb.Resource(name=self._sub.group), "topic": pb.Resource(name=self._sub.source)}
        request = pb.SyncLiteSubscriptionRequest(**target, action=action, lite_topic_set=names, offset_option=option)
        await channel.call("SyncLiteSubscription", request)

    async def _consume(self, task_status: trio.TaskStatus[None]) -> None:
        client = self._caller()
        polled: set[str] = set()
        known: dict[str, pb.MessageQueue] = {}

        async def poll(queue: pb.MessageQueue) -> None:
            with suppress(TrimqError):
                async with client.channel(queue) as channel:
                    if self._sub.mode in LITE:
                        await self._sync(channel, pb.COMPLETE_ADD, sorted(self._sub.lite_topics))
                    while True:
                        await self._receive(channel, queue)
            polled.remove(queue.broker.name)

        async def stay_registered(name: str) -> None:
            heartbeat = pb.HeartbeatRequest(group=pb.Resource(name=self._sub.group), client_type=pb.SIMPLE_CONSUMER)
            while True:
                with suppress(TrimqError):
                    async with client.channel(known[name]) as channel:
                        while True:
                            await channel.call("Heartbeat", heartbeat)
                            await trio.sleep(HEARTBEAT_S)
                await trio.sleep(2)

        task_status.started()
        with self._scope:
            async with trio.open_nursery() as nursery:
                while True:
                    with suppress(TrimqError):
                        for queue in await client.route(self._sub.source, pb.READ):
                            if queue.broker.name not in known:
                                nursery.start_soon(stay_registered, queue.broker.name)
                            known[queue.broker.name] = queue
                            if queue.broker.name not in polled:
                                polled.add(queue.broker.name)
                                nursery.start_soon(poll, queue)
                    await trio.sleep(2)

    async def _receive(self, channel: GrpcChannel, queue: pb.MessageQueue) -> None:
        sub = self._sub
        request = pb.ReceiveMessageRequest(group=pb.Resource(name=sub.group), message_queue=queue, batch_size=1)
        request.invisible_duration.seconds = INVISIBLE_S
        request.long_polling_timeout.seconds = 10
        request.filter_expression.type = pb.SQL if sub.tag == "blue" else pb.TAG
        request.filter_expression.expression = "TAGS = 'blue'" if sub.tag == "blue" else sub.tag or "*"
        responses = await channel.call("ReceiveMessage", request, also_ok=Code.MESSAGE_NOT_FOUND)
        for message in [each.message for each in responses if each.HasField("message")]:

            async def settle(action: str, message: pb.Message = message) -> None:
                await self._settle_patiently(channel, queue, message, action)

            system, text = message.system_properties, message.user_properties.get("text", "")
            await self._handle(
                message.body, system.delivery_attempt, message.topic.name, system.tag, text, settle, queue.broker.name
            )

    async def _settle_patiently(
        self, channel: GrpcChannel, queue: pb.MessageQueue, message: pb.Message, action: str
    ) -> None:
        """Repeat an outcome until a broker accepts or refuses it, as Apache's push consumers do.

        Unlike them, repeat it past a replica group that has only relayed the message, and that may now be down.
        """
        client, deadline, is_repeat = self._caller(), trio.current_time() + OUTAGE_S, False
        while True:
            try:
                if is_repeat and self._sub.mode in LITE:
                    queue = await self._queue_of_owner(message)
                elif is_repeat:
                    route = await client.route(self._sub.source, pb.READ)
                    queue = next((found for found in route if found.broker.name == queue.broker.name), queue)
                async with client.channel(queue) if is_repeat else nullcontext(channel) as current:
                    return await self._settle(current, message, action)
            except TrimqError as error:
                if isinstance(error, BrokerError) and error.code == Code.INVALID_RECEIPT_HANDLE:
                    if is_repeat and action in ("fail", "release"):  # the first request has ended the delivery
                        return None
                    raise
                if trio.current_time() > deadline or not (self._model.disturbed or is_repeat):
                    raise
            is_repeat = True
            await trio.sleep(0.2)

    async def _queue_of_owner(self, message: pb.Message) -> pb.MessageQueue:
        """Return a queue of the replica group that stores a lite message, which another one may have relayed."""
        owner = message.system_properties.receipt_handle.split()[5]
        for queue in await self._caller().route(self._sub.source, pb.READ):
            if queue.broker.name == owner:
                return queue
        raise NoRoute(f"{owner} is down")

    async def _settle(self, channel: GrpcChannel, message: pb.Message, action: str) -> None:
        system = message.system_properties
        target = {"group": pb.Resource(name=self._sub.group), "topic": message.topic}
        receipt = {"message_id": system.message_id, "receipt_handle": system.receipt_handle}
        if action == "ack":
            await channel.call("AckMessage", pb.AckMessageRequest(**target, entries=[pb.AckMessageEntry(**receipt)]))
        elif action == "reject":
            request = pb.ForwardMessageToDeadLetterQueueRequest(**target, **receipt)
            if self._sub.mode not in LITE:
                await channel.call("ForwardMessageToDeadLetterQueue", request)
                return
            async with self._caller().channel(await self._queue_of_owner(message)) as direct:
                await direct.call("ForwardMessageToDeadLetterQueue", request)
        else:
            request = pb.ChangeInvisibleDurationRequest(**target, **receipt)
            request.invisible_duration.seconds, request.suspend = 1, action == "release"
            if action == "fail" and system.delivery_attempt >= MAX_ATTEMPTS:
                self._quiet_at = trio.current_time() + 1.5
            await channel.call("ChangeInvisibleDuration", request)
