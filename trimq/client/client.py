"""The entry point of the client library: `trimq.connect` and the `Client` that it opens.

    async with trimq.connect("127.0.0.1:9876") as mq:
        receipt = await mq.send("orders", b"...")

All connections and background tasks live inside the `async with` block. Calls have no timeout parameter: wrap them in a
cancel scope (`move_on_after`, `fail_after`), or the client's default timeout applies. The client runs under both Trio
and asyncio.
"""

from __future__ import annotations

import os
import random
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, Unpack

from anyio.lowlevel import RunVar

from trimq.client.connection import Instance, open_instance
from trimq.client.lite_consumer import LiteConsumer, open_lite_consumer
from trimq.client.mistakes import AsyncBlock, explains_missing_body
from trimq.client.model import Message, MessageFields, Receipt
from trimq.client.name_servers import split_addresses
from trimq.client.options import LiteOptions, PopOptions, ProducerOptions, PullOptions, PushOptions, takes
from trimq.client.pop_consumer import PopConsumer, open_pop_consumer
from trimq.client.producer import Producer, open_producer
from trimq.client.pull_consumer import PullConsumer, open_pull_consumer
from trimq.client.push_consumer import PushConsumer, open_push_consumer
from trimq.client.request_reply import PendingReplies, Reply
from trimq.client.runner import Isolation
from trimq.client.table import Table, open_table
from trimq.client.timing import interrupt_in
from trimq.client.tracing import TRACE_GROUP, Tracer, run_tracer
from trimq.client.unreached import Unreached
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


class SimulatedHost(Protocol):
    """A machine of `trimq.sim`, whose clients all connect to the simulated cluster."""

    def runs_caller(self) -> bool:
        """Return False in a real thread or event loop that has only inherited the simulation's context."""

    def open_client(
        self, *, client_id: str | None, default_timeout: float, trace: bool | str, credentials: Credentials | None
    ) -> AbstractAsyncContextManager[Client]: ...


SIMULATED_HOST: ContextVar[SimulatedHost | None] = ContextVar("SIMULATED_HOST", default=None)


class Client:
    """A client of one cluster. Use `trimq.connect` to open one.

        async with trimq.connect() as mq:
            receipt = await mq.send("orders", {"id": 42, "amount": 30})

    All producers and consumers that are opened from a client share its connections. Any task of its event loop may use
    it.
    """

    def __init__(self, instance: Instance, sender: Producer) -> None:
        self.instance = instance
        """The connections, routes and heartbeats of this client. For tools and tests."""
        self._sender = sender

    @cached_property
    def admin(self) -> Admin:
        """The admin API, for topics, consumer groups, brokers and accounts. It is loaded on first use."""
        from trimq.admin.api import Admin

        return Admin(self.instance)

    @explains_missing_body
    async def send(self, topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Receipt:
        """Send one message, and return its receipt once it is stored.

            receipt = await mq.send("orders", {"id": 42, "amount": 30}, tag="paid", keys=["42"])
            await mq.send("reminders", "order 42 is unpaid", delay=timedelta(days=3))

        Timeouts, retries and errors are the same as for `Producer.send`.

        Args:
            topic: The topic to send to.
            body: Bytes are sent unchanged and text as UTF-8. A dict, list, dataclass, or msgspec or pydantic model is
                sent as JSON.
            fields: The optional fields of `Message`, such as `tag`, `keys` and `order_key`, and `content_type`.
        """
        if type(body) is bytes and "content_type" not in fields:
            return await self._sender.send(Message(topic=topic, body=body, **fields))  # type: ignore[misc]
        return await self._sender.send(Message.of(topic, body, **fields))

    async def repeat(
        self, topic: str, body: object, /, *, name: str, cron: str, zone: str = "UTC", **fields: Unpack[MessageFields]
    ) -> Schedule:
        """Create a cron schedule, on which the brokers send a message until `Admin.cancel_schedule` is called.

            await mq.repeat("reports", "sales", name="morning", cron="30 6 * * MON-FRI", zone="Europe/Berlin")

        A topic has one schedule for each `name`, so it is safe to call this at every startup. Calling it with other
        times or another message replaces the schedule. `body` and `fields` are the same as for `send`.

        Args:
            name: The name of the schedule within the topic.
            cron: A cron expression of minute, hour, day, month and weekday, optionally preceded by the second.
            zone: The time zone of the expression, such as `Europe/Berlin`.

        Raises:
            BadRequest: if the schedule or the message is invalid.
        """
        message = Message.of(topic, body, **fields)
        return await self.admin.set_schedule(message, name, cron, zone)

    @explains_missing_body
    async def request(self, topic: str, body: object, /, **fields: Unpack[MessageFields]) -> Reply:
        """Send a message as a request, and return the reply that its consumer sends with `Received.reply`.

            reply = await mq.request("quotes", {"item": "lamp"})
            print(reply.json()["price"])

        Takes the same arguments as `send`. Waits until the caller's deadline, or for the client's default timeout if
        there is none.

        Raises:
            NoReply: if the request was stored but no reply arrived in time. It may still be processed.
            TrimqError: if the request could not be sent, as for `Producer.send`.
        """
        message = Message.of(topic, body, **fields)
        return await self.instance.feature(PendingReplies).request(self._sender.send, message)

    @takes(ProducerOptions)
    def producer(self, options: ProducerOptions) -> AbstractAsyncContextManager[Producer]:
        """Open a `Producer`, for batches, streams, transactions or non-default send options.

        For example:

            async with mq.producer(compress_over=1024) as producer:
                await producer.send(trimq.Message.of("orders", {"id": 42, "amount": 30}))
        """
        return AsyncBlock(open_producer(self.instance, options), "mq.producer", "producer")

    @takes(PushOptions)
    def subscribe(self, options: PushOptions) -> AbstractAsyncContextManager[PushConsumer]:
        """Join a consumer group as a `PushConsumer`. Each queue is read by one member of the group.

            async with mq.subscribe("orders", group="billing", start=trimq.Start.FIRST) as orders:
                async for message in orders:
                    async with message:  # acknowledges it, or has it retried after an exception
                        print(message.json())

        A new consumer group skips existing messages, unless you pass `start=Start.FIRST`.
        """
        return AsyncBlock(open_push_consumer(self.instance, options), "mq.subscribe", "consumer")

    @takes(PopOptions)
    def pop(self, options: PopOptions) -> AbstractAsyncContextManager[PopConsumer]:
        """Join a consumer group as a `PopConsumer`. Any member can take messages from any queue.

            async with mq.pop("orders", group="shipping", start=trimq.Start.FIRST) as orders:
                async for message in orders:
                    async with message:  # acknowledges it, or has it retried after an exception
                        print(message.json())

        Requires trimq or RocketMQ 5 brokers.
        """
        return AsyncBlock(open_pop_consumer(self.instance, options, PopConsumer), "mq.pop", "consumer")

    @takes(LiteOptions)
    def lite(self, options: LiteOptions) -> AbstractAsyncContextManager[LiteConsumer]:
        """Open a `LiteConsumer`, which reads lite topics: ordered channels within one parent topic.

            await mq.admin.create_topic("chats", lite=True)
            await mq.send("chats", "where is my lamp?", lite_topic="customer-7")
            async with mq.lite("chats", group="support", lite_topics=["customer-7"]) as chats:
                async for message in chats:
                    async with message:
                        print(message.lite_topic, message.text)

        The lite topics can be changed while the consumer runs. Requires trimq brokers.
        """
        return AsyncBlock(open_lite_consumer(self.instance, options), "mq.lite", "consumer")

    @takes(PullOptions)
    def pull(self, options: PullOptions) -> AbstractAsyncContextManager[PullConsumer]:
        """Open a `PullConsumer`, which reads the queues and offsets that you choose.

        For example:

            async with mq.pull() as reader:
                async for message in reader.iterate("orders"):
                    print(message.offset, message.json())
        """
        return AsyncBlock(open_pull_consumer(self.instance, options), "mq.pull", "consumer")

    def table(self, topic: str) -> AbstractAsyncContextManager[Table]:
        """Open a compacted topic as a `Table`, which holds the latest value of each key.

            await mq.admin.create_topic("prices", compacted=True)
            async with mq.table("prices") as prices:
                await prices.put("lamp", "30")
                print(prices["lamp"])

        Entering the block reads the topic to its end. The table is then kept up to date in the background.
        """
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
    isolation: Callable[[], Isolation] = Isolation,
) -> AsyncIterator[Client]:
    """Like `connect`, but with the network, clock and randomness passed in. For simulations and tests."""
    page = namesrv.strip() if isinstance(namesrv, str) and is_page(namesrv) else ""
    try:
        addresses = split_addresses(await fetch_addresses(network, page) if page else namesrv)
    except ConnectFailed as error:
        raise NoRoute(
            f"cannot get the name server addresses: {error.message}", advice="check the address page"
        ) from error
    if tls is None and addresses and addresses[0].startswith("wss://"):
        tls = client_context()
    if not default_timeout > 0:
        raise BadRequest(f"default_timeout must be positive, got {default_timeout}")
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
            instance.isolation = isolation()
            try:
                yield Client(instance, sender)
            finally:
                await instance.feature(Unreached).close()
    except BaseExceptionGroup as group:
        interrupt = interrupt_in(group)
        if interrupt is None:
            raise
        raise interrupt from None


@asynccontextmanager
async def _traced(instance: Instance, trace: bool | str) -> AsyncIterator[None]:
    """Enable message tracing for everything that is opened inside the block."""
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
    """Open a `Client` for a cluster.

        async with trimq.connect("127.0.0.1:9876") as mq:
            await mq.send("orders", {"id": 42})

    Connections are opened on first use, and closed when the block exits. In `trimq.sim`, the client connects to the
    simulated cluster, whatever `namesrv` and `tls` are.

    Args:
        namesrv: The name server's `host:port`, or several of them, as a sequence or separated by `;`. Defaults to
            `NAMESRV_ADDR` from the environment, or else `127.0.0.1:9876`. `http://host:port/path` is a page that lists
            the name servers, and is fetched again every two minutes. `ws://host:port` is a name server's WebSocket
            gateway (its port + 4); the brokers are then reached through their gateways too.
        default_timeout: The timeout in seconds for a call that has no deadline from a cancel scope.
        client_id: An id that must be unique to this client. Defaults to the host name, process id and a random part.
        trace: True to write message traces to RocketMQ's trace topic, or the name of another topic to write them to.
        user: The account that signs requests. Defaults to `TRIMQ_USER` from the environment.
        secret: The account's secret. Defaults to `TRIMQ_SECRET` from the environment.
        tls: Use TLS, and verify the servers against this CA file, against the system's CAs (True), or with this
            `ssl.SSLContext`. Defaults to `TRIMQ_CA` from the environment, or else plain text.
    """
    credentials = credentials_of(user, secret, os.environ)
    host = SIMULATED_HOST.get()
    if host is not None and host.runs_caller():
        opening = host.open_client(
            client_id=client_id, default_timeout=default_timeout, trace=trace, credentials=credentials
        )
        return AsyncBlock(opening, "trimq.connect", "mq")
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
        credentials=credentials,
        tls=tls_of(tls, os.environ),
        isolation=_isolation_of_event_loop,
    )
    return AsyncBlock(opening, "trimq.connect", "mq")


_isolation: RunVar[Isolation] = RunVar("isolation")


def _isolation_of_event_loop() -> Isolation:
    """All blocking clients and Celery run on the runtime's event loop, so it stands for their process."""
    if _isolation.get(None) is None:
        _isolation.set(Isolation())
    return _isolation.get()


def default_namesrv() -> str:
    """Return the name server address that `connect` uses by default."""
    return os.environ.get(NAMESRV_ADDR) or DEFAULT_NAMESRV
