"""RocketMQ's gRPC calls over the simulated network, as Apache's producer and simple consumer make them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import ngh2
import trio

from tests.grpc.clients import Consumer
from tests.spec.deployment import SECRET
from trimq.errors import BrokerError, Disconnected
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code
from trimq.sim.cluster import NAMESRV_IP

BROKEN = (OSError, trio.BrokenResourceError, trio.ClosedResourceError, ngh2.ConnectionStateError)


class GrpcChannel:
    """One connection. Raises `Disconnected` when a call gets no response, `BrokerError` when it is refused."""

    def __init__(self, http: Consumer) -> None:
        self._http = http

    async def call(self, name: str, request: Any, *, also_ok: int = Code.OK) -> list[Any]:
        http = self._http
        try:
            stream = http.call(name, request.SerializeToString(), grpc_timeout="20S", **http.about)
            with trio.move_on_after(21):
                while stream not in http.trailers and await http.read():
                    pass
        except BROKEN as error:
            raise Disconnected(str(error)) from None
        if http.trailers.get(stream, {}).get("grpc-status") != "0":
            raise Disconnected(f"{name} ended with {http.trailers.get(stream)}")
        responses = http.messages(stream, getattr(pb, f"{name}Response"))
        if responses[0].status.code not in (Code.OK, also_ok):
            raise BrokerError(responses[0].status.code, responses[0].status.message)
        return responses


class GrpcCaller:
    def __init__(self, network: Any, client_id: str, user: str) -> None:
        self._network, self._client_id, self._user = network, client_id, user

    @asynccontextmanager
    async def channel(self, queue: pb.MessageQueue | None = None) -> AsyncIterator[GrpcChannel]:
        """Connect to the queue's broker, or to the name server if `queue` is None."""
        address = queue.broker.endpoints.addresses[0] if queue else pb.Address(host=NAMESRV_IP, port=9876)
        try:
            stream = await self._network.connect(address.host, address.port)
            try:
                yield GrpcChannel(Consumer(stream, self._client_id, self._user, SECRET))
            finally:
                await stream.aclose()
        except BROKEN as error:
            raise Disconnected(str(error)) from None

    async def route(self, topic: str, permission: int) -> list[pb.MessageQueue]:
        async with self.channel() as channel:
            (route,) = await channel.call("QueryRoute", pb.QueryRouteRequest(topic=pb.Resource(name=topic)))
        return [queue for queue in route.message_queues if queue.permission in (permission, pb.READ_WRITE)]

    async def send(self, message: pb.Message, choice: int) -> None:
        """Send through any entry of the route: each of Apache's clients hashes a message group differently."""
        queues = await self.route(message.topic.name, pb.WRITE)
        if not queues:
            raise BrokerError(Code.FORBIDDEN, "the route has no writable queue")
        queue = queues[choice % len(queues)]
        message.system_properties.queue_id = queue.id
        async with self.channel(queue) as channel:
            await channel.call("SendMessage", pb.SendMessageRequest(messages=[message]))
