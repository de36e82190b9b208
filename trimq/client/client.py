"""The front door: `trimq.connect`, and the client that it opens.

    async with trimq.connect("127.0.0.1:9876") as mq:
        receipt = await mq.send("orders", b"...")

Nothing starts outside an `async with`, and leaving it leaves nothing behind. There is one default timeout, used where
the caller set no deadline (`move_on_after`, `fail_after`); no call has a timeout parameter of its own. Runs under
Trio and under asyncio alike.
"""

from __future__ import annotations

import os
import random
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Unpack

from trimq.client.connection import Instance, open_instance
from trimq.client.lite_consumer import LiteConsumer, open_lite_consumer
from trimq.client.mistakes import AsyncBlock, explains_missing_body
from trimq.client.model import Message, MessageFields, Receipt
from trimq.client.options import LiteOptions, PopOptions, ProducerOptions, PullOptions, PushOptions, takes
from trimq.client.pop_consumer import PopConsumer, open_pop_consumer
from trimq.client.producer import Producer, open_producer
from trimq.client.pull_consumer import PullConsumer, open_pull_consumer
from trimq.client.push_consumer import PushConsumer, open_push_consumer
from trimq.client.request_reply import PendingReplies, Reply
from trimq.client.routes import split_addresses
from trimq.client.table import Table, open_table
from trimq.client.timing import interrupt_in
from trimq.client.tracing import TRACE_GROUP, Tracer, run_tracer
from trimq.env import Clock, Network
from trimq.errors import BadRequest, ConnectFailed, NoRoute
from trimq.message.names import check_topic
from trimq.message.trace import TRACE_TOPIC
from trimq.remoting.address_page import fetch_addresses, is_page
from trimq.remoting.system import AnyioNetwork, SystemClock
from trimq.remoting.tls import client_context, tls_of
from trimq.wire.signature import Credentials, credentials_of

if TYPE_CHECKING:
    from trimq.admin.api import Admin
    from trimq.admin.history import Schedule

__all__ = ["Client", "connect", "default_namesrv", "open_client"]

NAMESRV_ADDR = "NAMESRV_ADDR"
"""RocketMQ's environment variable for name server addresses."""
DEFAULT_NAMESRV = "127.0.0.1:9876"


class Client:
    """One client of one cluster. Made by `connect`; shares its connections among everything it opens."""

    def __init__(self, instance: Instance, sender: Producer) -> None:
        self.instance = instance
        """Connections, routes and heartbeats; for tools and tests."""
        self._sender = sender

    @cached_property
    def admin(self) -> Admin:
        """Topics, consumer groups, brokers and accounts. The admin library is loaded on first use."""
        from trimq.admin.api import Admin

        return Admin(self.instance)

    @explains_missing_body
    async def send(self, topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Receipt:
        """Store one message; `fields` are those of `Message` (`tag=`, `keys=`, `order_key=`, ...).

        Bytes are sent as they are, text as UTF-8, and a dict, list, dataclass, or msgspec or pydantic model as JSON.
        Deadline and errors as `Producer.send`.
        """
        if type(body) is bytes and "content_type" not in fields:
            return await self._sender.send(Message(topic=topic, body=body, **fields))  # type: ignore[misc]
        return await self._sender.send(Message.of(topic, body, **fields))

    async def repeat(
        self, topic: str, body: object, /, *, name: str, cron: str, zone: str = "UTC", **fields: Unpack[MessageFields]
    ) -> Schedule:
        """Have the brokers send a message at the times of a cron expression, until `Admin.cancel_schedule`.

        A topic has one schedule of each `name`: call this at every start. `cron`: minute, hour, day, month, weekday, or
        with the second before them. `zone`: whose clocks are meant, such as `Europe/Berlin`. Raises `BadRequest`.
        """
        message = Message.of(topic, body, **fields)
        return await self.admin.set_schedule(message, name, cron, zone)

    @explains_missing_body
    async def request(self, topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Reply:
        """Send a message and wait for the reply of whoever consumes it (`Received.reply`).

        Ends at the caller's deadline, else after the client's default timeout, with `NoReply` (it may be processed all
        the same), or as `send` does.
        """
        message = Message.of(topic, body, **fields)
        return await self.instance.feature(PendingReplies).request(self._sender.send, message)

    @takes(ProducerOptions)
    def producer(self, options: ProducerOptions) -> AbstractAsyncContextManager[Producer]:
        """A producer of its own."""
        return AsyncBlock(open_producer(self.instance, options), "mq.producer", "producer")

    @takes(PushOptions)
    def subscribe(self, options: PushOptions) -> AbstractAsyncContextManager[PushConsumer]:
        """Join a consumer group and be handed its messages."""
        return AsyncBlock(open_push_consumer(self.instance, options), "mq.subscribe", "consumer")

    @takes(PopOptions)
    def pop(self, options: PopOptions) -> AbstractAsyncContextManager[PopConsumer]:
        """Take messages one by one, shared with all others who pop for this consumer group.

        Needs trimq's brokers, or RocketMQ 5.
        """
        return AsyncBlock(open_pop_consumer(self.instance, options, PopConsumer), "mq.pop", "consumer")

    @takes(LiteOptions)
    def lite(self, options: LiteOptions) -> AbstractAsyncContextManager[LiteConsumer]:
        """Consume lite topics: channels of one topic, each in order, chosen while the consumer runs.

        Needs trimq's brokers.
        """
        return AsyncBlock(open_lite_consumer(self.instance, options), "mq.lite", "consumer")

    @takes(PullOptions)
    def pull(self, options: PullOptions) -> AbstractAsyncContextManager[PullConsumer]:
        """Read queues by hand."""
        return AsyncBlock(open_pull_consumer(self.instance, options), "mq.pull", "consumer")

    def table(self, topic: str) -> AbstractAsyncContextManager[Table]:
        """The newest value of each key of a compacted topic: read to its end on entry, then kept up to date."""
        return AsyncBlock(open_table(self.instance, self._sender, topic), "mq.table", "table")


@asynccontextmanager
async def open_client(
    namesrv: str | Sequence[str],
    network: Network,
    clock: Clock,
    rng: random.Random,
    *,
    client_id: str,
    default_timeout: float = 10.0,
    trace: bool | str = False,
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Client]:
    """`connect` with everything passed in: for simulations and tests."""
    page = namesrv.strip() if isinstance(namesrv, str) and is_page(namesrv) else ""
    try:
        addresses = split_addresses(await fetch_addresses(network, page) if page else namesrv)
    except ConnectFailed as error:
        raise NoRoute(f"no name server is known: {error.message}", advice="check the address page") from error
    if tls is None and addresses and addresses[0].startswith("wss://"):
        tls = client_context()
    if not default_timeout > 0:
        raise BadRequest(f"default_timeout={default_timeout}: seconds above 0 are needed")
    try:
        async with (
            open_instance(
                addresses,
                network,
                clock,
                rng,
                client_id=client_id,
                default_timeout=default_timeout,
                page=page,
                credentials=credentials,
                tls=tls,
            ) as instance,
            _traced(instance, trace),
            open_producer(instance, ProducerOptions()) as sender,
        ):
            yield Client(instance, sender)
    except BaseExceptionGroup as group:
        interrupt = interrupt_in(group)
        if interrupt is None:
            raise
        raise interrupt from None


@asynccontextmanager
async def _traced(instance: Instance, trace: bool | str) -> AsyncIterator[None]:
    """Trace everything that is opened in the block."""
    if not trace:
        yield
        return
    tracer = Tracer(instance.clock, instance.rng, check_topic(trace) if isinstance(trace, str) else TRACE_TOPIC)
    async with (
        open_producer(instance, ProducerOptions(TRACE_GROUP, max_in_flight=100)) as producer,
        run_tracer(tracer, instance.tasks, producer.send),
    ):
        instance.tracer = tracer
        yield


def connect(
    namesrv: str | Sequence[str] | None = None,
    *,
    default_timeout: float = 10.0,
    client_id: str | None = None,
    trace: bool | str = False,
    user: str | None = None,
    secret: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
) -> AbstractAsyncContextManager[Client]:
    """Open a client of the cluster that these name servers know.

    `namesrv`: `host:port`, several separated by `;` or as a sequence; by default NAMESRV_ADDR, or else 127.0.0.1:9876.
    `http://host:port/path` is a page that lists them, read again every two minutes. With `ws://host:port`, the name
    server's WebSocket gateway (its port + 4), brokers are reached through theirs too. Connections open on first use.

    `default_timeout`: seconds that a call may take if the caller set no deadline. `client_id` must be unique; by
    default it is made of host, process id and a random part. `trace`: write message traces to RocketMQ's trace topic,
    or to the named topic. `user` and `secret`: the account that signs requests; by default TRIMQ_USER and TRIMQ_SECRET.
    `tls`: encrypt, and verify servers against the CA in this file, or with True the system's; by default TRIMQ_CA, or
    else plain text.
    """
    rng = random.Random()
    if client_id is None:
        client_id = f"{socket.gethostname()}@{os.getpid()}#{rng.getrandbits(48):012x}"
    opening = open_client(
        default_namesrv() if namesrv is None else namesrv,
        AnyioNetwork(),
        SystemClock(),
        rng,
        client_id=client_id,
        default_timeout=default_timeout,
        trace=trace,
        credentials=credentials_of(user, secret, os.environ),
        tls=tls_of(tls, os.environ),
    )
    return AsyncBlock(opening, "trimq.connect", "mq")


def default_namesrv() -> str:
    """The address that `connect` uses when it is given none."""
    return os.environ.get(NAMESRV_ADDR) or DEFAULT_NAMESRV
