"""Runs an `App` in the background of a test, for the `mq_app` fixture."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, Unpack

import anyio
from anyio.from_thread import start_blocking_portal

from trimq import blocking
from trimq.admin.dead_letters import DeadLetterMessage
from trimq.app import App, CallNext
from trimq.blocking.portal import Portal, portal_to_this_loop
from trimq.client.model import MessageFields, Receipt, Received, Tag
from trimq.client.pop_consumer import PopConsumer
from trimq.client.push_consumer import PushConsumer
from trimq.client.wildcards import Match, Wildcards
from trimq.errors import BadRequest, NoRoute
from trimq.message.names import is_retry
from trimq.message.retry import RetryPolicy
from trimq.outbox.database import Connection
from trimq.tasks.running import in_loop_of

__all__ = ["Service", "open_service"]

RETRY_DELAY_S = 0.01
POLL_S = 0.02


class Service:
    """An application that the `mq_app` fixture runs. Its handlers run under asyncio, in another thread.

    For example:

        service = mq_app(app)
        service.send("orders", Order(id=42, amount=30))
        assert len(service.messages("bills")) == 1
    """

    def __init__(self, app: App, portal: Portal) -> None:
        self._app = app
        self._portal = portal
        self._handled = 0
        self._running = 0

    @property
    def mq(self) -> blocking.Client:
        """The application's client, for calls that do not wait for handlers."""
        return self._app.blocking

    def send(self, topic: str, body: object, /, *, timeout: float = 30.0, **fields: Unpack[MessageFields]) -> Receipt:
        """Send a message, then wait until the application has processed everything (see `drain`).

        For example:

            service.send("orders", Order(id=42, amount=30), tag="paid")
        """
        receipt = self.mq.send(topic, body, timeout=timeout, **fields)
        self.drain(timeout=timeout)
        return receipt

    def drain(self, *, timeout: float = 30.0) -> None:
        """Wait until every message, including retries and handlers' results, is acknowledged or dead-lettered.

            job = bill.blocking.send(42, Decimal("9.90"))
            service.drain()
            assert job.status().state == "done"

        That includes the rows of each outbox that the application relays. Raises TimeoutError after `timeout` seconds.
        """
        try:
            self._portal.call(self._drain, timeout)
        except TimeoutError:
            raise TimeoutError(f"the application still has messages to process after {timeout:g} s") from None

    def messages(self, topic: str, type: Any = Received) -> list[Any]:
        """Return all messages of a topic, oldest first. With `type`, return their bodies decoded from JSON.

        For example:

            service.send("orders", Order(id=42, amount=30))
            assert service.messages("bills", Invoice) == [Invoice(order_id=42, total=30)]
        """
        with self.mq.pull() as reader:
            try:
                reader.queues(topic)
            except NoRoute:  # nothing was ever sent to it
                return []
            return [each if type is Received else each.json(type) for each in reader.iterate(topic)]

    def dead_letters(self, group: str) -> list[DeadLetterMessage]:
        """Return the dead letters of one of the application's consumer groups.

            service.send("orders", Order(id=43, amount=0))
            assert [letter.reason for letter in service.dead_letters("billing")] == ["nothing to bill"]

        Raises `LookupError` if the application has no such group.
        """
        if group not in self._app._groups:
            raise LookupError(f"the application has no consumer group {group!r}; it has {', '.join(self._app._groups)}")
        with self.mq.admin.dead_letters(group) as letters:
            return list(letters.read())

    async def _count(self, message: Received, call_next: CallNext) -> object:
        self._handled += 1
        self._running += 1
        try:
            return await call_next(message)
        finally:
            self._running -= 1

    async def _drain(self) -> None:
        # A handler may send to a group that was just found idle, so two passes in a row must find nothing.
        idle_at = None
        while True:
            handled = self._handled
            for run in [*self._app._runs]:
                for relay in [*run.relays]:
                    await in_loop_of(run, relay.drain)
            if all([await self._is_idle(consumer) for consumer in self._app._current_run().consumers]):
                if idle_at == self._handled:
                    return
                idle_at = handled
            else:
                idle_at = None
                await anyio.sleep(POLL_S)

    async def _is_idle(self, consumer: PopConsumer | PushConsumer) -> bool:
        mq = self._app.mq
        if isinstance(consumer, PushConsumer):
            if consumer._options.broadcast:  # the brokers do not store its offsets
                return await self._has_read_all(consumer)
            await consumer.commit()
        return (await mq.admin.lag(consumer.group)).messages == 0

    async def _has_read_all(self, consumer: PushConsumer) -> bool:
        """Also check the topics that its patterns match, which it may not have found yet."""
        mq, options, positions = self._app.mq, consumer._options, consumer.positions()
        filters = {queue: options.topics[queue.topic] for queue in positions if queue.topic in options.topics}
        filters |= {queue: Tag("*") for queue in positions if is_retry(queue.topic)}
        async with mq.pull() as reader:

            async def add(matches: Mapping[str, Match]) -> None:
                for topic, match in matches.items():
                    filters.update(dict.fromkeys(await reader.queues(topic), match.filter))

            if options.patterns:
                await Wildcards(mq.instance, options, add, broadcast=True).begin()
            for queue, wanted in filters.items():
                position = positions.get(queue, 0)
                if position < (end := (await reader.bounds(queue))[1]):  # it may lag behind dropped messages
                    batch = await reader.read(queue, position, max=1, wait=0, filter=wanted)
                    if batch.messages or batch.next_offset < end or self._running:  # its message may have expired
                        return False
        return True


@contextmanager
def open_service(app: App, namesrv: str, *, outbox: str | Path | Connection | None = None) -> Iterator[Service]:
    """Run `app` against a broker. Its consumer groups keep their attempt limits, but retry after 10 ms.

    `outbox` is a database whose rows are relayed meanwhile, as for `App.relay`.
    """
    # The relay has its own connection, so it would get past pytest-django's guard and empty the real database's outbox.
    if (connect := getattr(outbox, "ensure_connection", None)) is not None:
        with suppress(import_module("django.core.exceptions").SynchronousOnlyOperation):  # raised after that guard
            connect()
    if getattr(outbox, "in_atomic_block", False):
        raise BadRequest(
            "the test runs in a transaction, whose rows neither the relay nor a job can see",
            advice="mark it with @pytest.mark.django_db(transaction=True)",
        )
    policies = {
        name: replace(group.retry or RetryPolicy(), delays=[RETRY_DELAY_S]) for name, group in app._groups.items()
    }
    # Handlers may block their event loop or use a blocking client, so they cannot run in the process's runtime.
    with start_blocking_portal() as loop, loop.wrap_async_context_manager(portal_to_this_loop()) as portal:
        service = Service(app, portal)
        app._middleware.insert(0, service._count)
        try:
            with portal.open(app._open(namesrv, policies, is_test=True), None, None, "open"), ExitStack() as stack:
                app._hosted = namesrv
                if outbox is not None:
                    stack.enter_context(portal.open(app.relay(outbox), None, None, "relay"))
                yield service
        finally:
            app._hosted = None
            app._middleware.remove(service._count)
