"""gRPC clients for tests, with RocketMQ's calls: one over grpcio, one in Trio."""

from __future__ import annotations

import hmac
import queue
from contextlib import asynccontextmanager

import grpc

from tests.grpc.support import Http2Client
from trimq.grpc import rocketmq_pb2 as pb

PATH = "/apache.rocketmq.v2.MessagingService/"


def address_of(found: pb.MessageQueue) -> str:
    where = found.broker.endpoints.addresses[0]
    return f"{where.host}:{where.port}"


def metadata_of(client_id, language, user="", secret=""):
    """Return the metadata that a client sends with each call. With an account it signs the time, as RocketMQ's do."""
    declared = [("x-mq-client-id", client_id), ("x-mq-language", language)]
    if user:
        now = "20261221T120000Z"
        made = hmac.digest(secret.encode(), now.encode(), "sha1").hex()
        declared += [
            ("x-mq-date-time", now),
            ("authorization", f"MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={made}"),
        ]
    return declared


class Client:
    """One client of one address. `call` is unary, `receive` reads a whole stream, and `telemetry` stays open."""

    def __init__(self, address, client_id="me@1", language="JAVA", user="", secret=""):
        self.channel = grpc.insecure_channel(address)
        self.metadata = metadata_of(client_id, language, user, secret)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.channel.close()

    def call(self, name, request, timeout=5):
        response = getattr(pb, f"{name}Response").FromString
        made = self.channel.unary_unary(PATH + name, lambda each: each.SerializeToString(), response)
        return made(request, timeout=timeout, metadata=self.metadata)

    def receive(self, topic, group, timeout=5, **fields):
        """Return the status code and the messages."""
        responses = list(self.polling(topic, group, timeout, **fields))
        assert responses[-1].HasField("delivery_timestamp")
        return responses[0].status.code, [each.message for each in responses if each.HasField("message")]

    def polling(self, topic, group, timeout, **fields):
        """Start a receive call and return its open response stream."""
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=group), message_queue=pb.MessageQueue(topic=pb.Resource(name=topic)), **fields
        )
        request.batch_size = request.batch_size or 32
        made = self.channel.unary_stream(
            PATH + "ReceiveMessage", lambda each: each.SerializeToString(), pb.ReceiveMessageResponse.FromString
        )
        return made(request, timeout=timeout, metadata=self.metadata)

    def send(self, topic, body, message_id, **declared):
        message = pb.Message(topic=pb.Resource(name=topic), body=body)
        message.system_properties.MergeFrom(pb.SystemProperties(message_id=message_id, **declared))
        return self.call("SendMessage", pb.SendMessageRequest(messages=[message])).entries[0]

    def route(self, topic):
        return self.call("QueryRoute", pb.QueryRouteRequest(topic=pb.Resource(name=topic)))

    def telemetry(self, settings):
        """Send these settings and return the server's response stream."""
        declared = queue.Queue()
        declared.put(pb.TelemetryCommand(settings=settings))
        made = self.channel.stream_stream(
            PATH + "Telemetry", lambda each: each.SerializeToString(), pb.TelemetryCommand.FromString
        )
        return made(iter(declared.get, None), metadata=self.metadata)

    def ack(self, group, message):
        entry = pb.AckMessageEntry(
            message_id=message.system_properties.message_id,
            receipt_handle=message.system_properties.receipt_handle,
        )
        request = pb.AckMessageRequest(group=pb.Resource(name=group), topic=message.topic, entries=[entry])
        return self.call("AckMessage", request)


class Consumer(Http2Client):
    """One client of group `g`, which reads topic `t`: in Trio, on a stream of any kind."""

    group = "g"

    def __init__(self, stream, name, user="", secret="", language="JAVA"):
        super().__init__(stream, path=PATH)
        self.about = {key.replace("-", "_"): value for key, value in metadata_of(name, language, user, secret)}

    def messages(self, stream_id, kind):
        """Return the messages that a call has received so far."""
        data, found = bytes(self.data.get(stream_id, b"")), []
        while data:
            size = 5 + int.from_bytes(data[1:5])
            found.append(kind.FromString(data[5:size]))
            data = data[size:]
        return found

    async def request(self, name, request):
        stream_id = self.call(name, request.SerializeToString(), **self.about)
        assert (await self.ended(stream_id))["grpc-status"] == "0"
        return self.messages(stream_id, getattr(pb, f"{name}Response"))

    async def subscribe(self, client_type=pb.PUSH_CONSUMER, tags=""):
        """Open the telemetry stream, which keeps this client registered."""
        settings = pb.Settings(client_type=client_type)
        settings.subscription.group.name = self.group
        settings.subscription.subscriptions.add(topic=pb.Resource(name="t"), expression={"expression": tags})
        declared = pb.TelemetryCommand(settings=settings).SerializeToString()
        stream_id = self.call("Telemetry", declared, end=False, **self.about)
        while not self.data.get(stream_id):
            await self.read()
        return stream_id

    async def heartbeat(self):
        request = pb.HeartbeatRequest(group=pb.Resource(name=self.group), client_type=pb.PUSH_CONSUMER)
        [response] = await self.request("Heartbeat", request)
        return response.status.code

    def poll(self, auto_renew=True, **fields):
        """Poll as a push consumer does, without an invisible time."""
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=self.group),
            message_queue=pb.MessageQueue(topic=pb.Resource(name="t"), id=-1),
            batch_size=32,
            auto_renew=auto_renew,
            **fields,
        )
        return self.call("ReceiveMessage", request.SerializeToString(), grpc_timeout="23S", **self.about)

    async def receive(self, **fields):
        """Return the status code and the messages."""
        return await self.polled(self.poll(**fields))

    async def polled(self, stream_id):
        assert (await self.ended(stream_id))["grpc-status"] == "0"
        status, *messages, last = self.messages(stream_id, pb.ReceiveMessageResponse)
        assert last.HasField("delivery_timestamp")
        return status.status.code, [each.message for each in messages]

    async def ack(self, message):
        declared = message.system_properties
        entry = pb.AckMessageEntry(message_id=declared.message_id, receipt_handle=declared.receipt_handle)
        request = pb.AckMessageRequest(group=pb.Resource(name=self.group), topic=message.topic, entries=[entry])
        [response] = await self.request("AckMessage", request)
        return response.status.code


@asynccontextmanager
async def consumer_of(world, replica, name, user="", secret="", language="JAVA"):
    host, _, port = replica.address.partition(":")
    stream = await world.at("10.0.9.1").connect(host, int(port))
    try:
        yield Consumer(stream, name, user, secret, language)
    finally:
        await stream.aclose()
