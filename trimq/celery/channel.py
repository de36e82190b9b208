"""The kombu channel, which declares, publishes, consumes and acknowledges in the caller's thread."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import anyio
from kombu import serialization
from kombu.exceptions import ChannelError, OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid

from trimq.celery import worker
from trimq.celery.apps import ConfiguredBinding
from trimq.celery.bindings import TaskBindings
from trimq.celery.confirms import Unconfirmed
from trimq.celery.envelope import Envelope, task_id
from trimq.celery.feeds import Binding, Feed
from trimq.celery.leases import Lease, rejected
from trimq.celery.names import OWN_TOPIC, is_control_exchange, is_reply_exchange, is_reply_queue
from trimq.celery.notices import warn_ignored, warn_once
from trimq.celery.revocations import revoked_by
from trimq.celery.routing import Declaration, feed_binding, matches, reply_binding, topic_tag
from trimq.celery.session import Session
from trimq.celery.tasks import Reading, TaskQueue
from trimq.client.outcomes import DONE, RELEASED, Outcome
from trimq.client.telemetry import untraced
from trimq.errors import BadRequest, Denied, Disconnected, SendUnknown, TrimqError
from trimq.logs import library_log

__all__ = ["Channel"]

log = library_log(__name__)

_UNDECLARED = Declaration()
_DEFAULT_EXCHANGE = "amq.direct"
_MALFORMED = (AttributeError, LookupError, TypeError, ValueError)
"""The exceptions that Celery raises for a valid kombu message that is not a valid task."""


@dataclass(slots=True)
class _Consumer:
    source: TaskQueue | Feed
    no_ack: bool
    callback: Callable[[Any], object]


class _DeclareOk:
    """A `(queue, message_count, consumer_count)` result. Counts lazily, because every sender declares its queues."""

    consumer_count = 0

    def __init__(self, queue: str, count: Callable[[], int]) -> None:
        self.queue = queue
        self._count = count

    @cached_property
    def message_count(self) -> int:
        return self._count()

    def __iter__(self) -> Iterator[Any]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: int) -> Any:
        return self.queue if index == 0 else tuple(self)[index]


def _not_found(what: str, name: str) -> Exception:
    error: Exception = ChannelError(f"NOT_FOUND - no {what} {name!r}", (50, 10), f"Channel.{what}_declare", "404")
    return error


class Channel(virtual.Channel):  # type: ignore[misc]  # kombu has no types
    do_restore = False
    supports_fanout = True

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection
        self._bindings: TaskBindings = connection.bindings
        self._by_tag: dict[str, _Consumer] = {}
        self._unacked: dict[int, Lease | tuple[Feed, Envelope]] = {}
        self._tags = itertools.count(1)
        self._own_feeds: set[str] = set()
        self._prefetch_count = 0
        self._reading: Reading | None = None

    @property
    def _session(self) -> Session:
        session: Session = self._transport.session
        return session

    # --- declarations

    def exchange_declare(self, exchange: str | None = None, type: str = "direct", *args: Any, **options: Any) -> None:
        if (type or "direct") not in self.exchange_types:
            raise BadRequest(f"trimq does not support {type} exchanges", advice="use direct, topic or fanout")
        warn_ignored(f"these arguments of the exchange {exchange!r}", options.get("arguments") or ())
        super().exchange_declare(exchange, type, *args, **options)

    def exchange_delete(self, exchange: str, if_unused: bool = False, *args: Any, **options: Any) -> None:
        if not (if_unused and self._bindings.of(exchange)):
            self._bindings.delete_exchange(exchange)

    def get_table(self, exchange: str) -> list[tuple[str, None, str]]:
        return [(key, None, queue) for queue, key in self._bindings.of(exchange)]

    def prepare_queue_arguments(self, arguments: Mapping[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str | None = None,
        passive: bool = False,
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: Mapping[str, Any] | None = None,
        **_: Any,
    ) -> _DeclareOk:
        name = queue or f"amq.gen-{uuid()}"
        if not passive:
            declaration = Declaration.of(name, exclusive or auto_delete, arguments or {})
            self._transport.declared[name] = declaration
            if not declaration.temporary:
                self._bindings.declared[name] = declaration
            elif is_reply_queue(name):
                self._bind_feed(name, reply_binding(self._session.names, "", name))
            elif exclusive:
                self._transport.owned_queues.add(name)
        elif not self._has_queue(name):
            raise _not_found("queue", name)
        declared = _DeclareOk(name, partial(self._size, name))
        if passive:
            declared.message_count = self._size(name)
        return declared

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        warn_ignored(f"these binding arguments of the queue {queue!r}", arguments or ())
        if exchange and not self._kind(exchange) and (configured := self._configured(exchange)):  # it has no_declare
            self._bindings.kinds[exchange] = configured[0].kind
        if (binding := self._feed_binding(queue, exchange or "", routing_key)) is None:
            exchange = exchange or _DEFAULT_EXCHANGE
            if not (kind := self._kind(exchange)):
                raise _not_found("exchange", exchange)
            self._bindings.declared[queue] = self._declaration(queue)
            self._bindings.bind(queue, exchange, routing_key or "", kind)
            return
        try:
            self._bind_feed(queue, binding)
        except Denied:
            if not worker.is_running() or not _is_housekeeping(exchange or "", self._kind(exchange or "")):
                raise
            worker.warn_unavailable(binding.topic)

    def _declaration(self, queue: str) -> Declaration:
        own: Declaration | None = self._transport.declared.get(queue)
        return own or self._bindings.declared.get(queue, _UNDECLARED)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *args: Any, **kw: Any
    ) -> None:
        feed, binding = self._feed(queue), self._feed_binding(queue, exchange or "", routing_key)
        if feed is not None and binding is not None:
            self._session.runtime.call(feed.unbind, binding)
        else:
            self._bindings.unbind(queue, exchange or _DEFAULT_EXCHANGE, routing_key or "")

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        """Delete a feed, or purge a task queue. The topic is kept, because other applications may use it."""
        if if_empty and self._size(queue):
            return
        if self._feed(queue) is not None:
            self._drop_feed(queue)
            if queue in self._bindings.declared:  # it was bound to a direct exchange too
                self._bindings.delete_queue(queue)
        elif not if_unused:  # a worker may be using it
            self._purge(queue)
            self._bindings.delete_queue(queue)

    def _kind(self, exchange: str) -> str:
        kind: str = self.state.exchanges.get(exchange, {}).get("type", "")
        return kind or self._bindings.kinds.get(exchange, "")

    def _feed_binding(self, queue: str, exchange: str, key: str) -> Binding | None:
        kind, temporary = self._kind(exchange), self._transport.declared.get(queue, _UNDECLARED).temporary
        if kind == "topic" and any(bound.queue.name == queue for bound in self._configured(exchange)):
            temporary = False  # its tasks are shared among the workers, and wait for them
        return feed_binding(self._session.names, kind, exchange, key or "", queue, temporary)

    def _configured(self, exchange: str) -> list[ConfiguredBinding]:
        bindings: list[ConfiguredBinding] = self._transport.configured.bindings(exchange)
        return bindings

    def _feed(self, queue: str) -> Feed | None:
        feed: Feed | None = self._transport.feeds.get(queue)
        return self._session.inboxes.get(queue) if feed is None else feed

    def _bind_feed(self, queue: str, binding: Binding) -> None:
        session, feed = self._session, self._feed(queue)
        if feed is None:
            declaration = self._transport.declared.get(queue, _UNDECLARED)
            feed = session.new_feed(ttl_s=declaration.ttl_s, expires_s=declaration.expires_s)
            if binding.topic == session.names.replies:
                for name in [name for name, each in session.inboxes.copy().items() if each.expired]:
                    self._drop_feed(name)
                feed = session.inboxes.setdefault(queue, feed)
            else:
                self._transport.feeds[queue] = feed
                self._own_feeds.add(queue)
        if not feed.has(binding):
            session.runtime.call(feed.bind, binding)

    def _drop_feed(self, queue: str) -> None:
        self._transport.declared.pop(queue, None)
        for feeds in (self._transport.feeds, self._session.inboxes):
            if (feed := feeds.pop(queue, None)) is not None:
                feed.close()

    def _has_queue(self, queue: str, **_: Any) -> bool:
        session = self._session
        if queue in self._transport.declared or self._feed(queue) is not None:
            return True
        return session.runtime.call(session.has_queue, queue)

    def _size(self, queue: str) -> int:
        if (feed := self._feed(queue)) is not None:
            return len(feed)
        return self._session.runtime.call(self._session.size, queue)

    def _purge(self, queue: str) -> int:
        if (feed := self._feed(queue)) is None:
            return self._session.runtime.call(self._task_queue(queue).purge)
        return sum(1 for _ in iter(partial(self._take, feed), None))

    # --- publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **options: Any) -> None:
        """Publish a message, and wait until it is stored."""
        if options.get("immediate"):
            warn_once("trimq ignores immediate=True: a message is stored even if no consumer is ready")
        if exchange:
            self._declare_configured(exchange, routing_key or "")
        command = _control_command(message) if is_control_exchange(self._kind(exchange), exchange) else {}
        self._inplace_augment_message(message, exchange, routing_key)
        session, timeout = self._session, options.get("timeout") or options.get("confirm_timeout")
        is_event = self._kind(exchange) == "topic" and "hostname" in message["headers"]
        is_housekeeping = is_event or bool(command) or is_reply_exchange(exchange or "")
        try:
            with untraced() if is_housekeeping else nullcontext():
                for send in self._route(session, message, exchange or "", routing_key or ""):
                    session.runtime.call(partial(_within, timeout, send) if timeout else send)
        except Unconfirmed as error:
            raise OperationalError(str(error)) from error
        except Denied:
            is_optional = exchange == "celeryev" or (
                worker.is_running() and (is_event or command.get("method") == "hello")
            )
            if not is_optional:
                raise
            worker.warn_unavailable(session.names.exchange(self._kind(exchange), exchange))
        if command and any(revoked := revoked_by(command)):
            try:
                session.runtime.call(session.revocations.add, *revoked)
            except TrimqError as error:  # kombu would retry a connection error without limit
                raise OperationalError(
                    f"the revocation reached the running workers, but could not be stored: {error}"
                ) from error

    def _declare_configured(self, exchange: str, key: str) -> None:
        """Declare the app's queues that this exchange and routing key lead to."""
        for bound in self._configured(exchange):
            name = bound.queue.name
            if bound.kind in self.exchange_types:  # the exchange exists even if no queue matches
                self._bindings.kinds.setdefault(exchange, bound.kind)
            is_bound = name in self._transport.declared and self._bindings.has(name, exchange, bound.key)
            if not is_bound and matches(bound.kind, bound.key, key):
                queue = bound.queue(self)
                queue.no_declare = False  # nobody else can have declared the bindings of this process
                queue.declare()

    def _route(
        self, session: Session, message: Envelope, exchange: str, key: str
    ) -> list[Callable[[], Awaitable[None]]]:
        """Return the sends that deliver a message. Raise an exception if it would reach no queue."""
        names, kind, is_task = session.names, self._kind(exchange), task_id(message) is not None
        if not exchange and key.startswith(OWN_TOPIC):
            return [partial(session.enqueue, key.removeprefix(OWN_TOPIC), message)]
        if is_reply_exchange(exchange) or (not exchange and not is_task and self._is_reply_queue(key)):
            return [partial(session.broadcast, names.replies, message, reply_binding(names, exchange, key).tag)]
        if exchange and not kind:  # Celery does not declare the exchange of a Broadcast queue when it sends
            if session.runtime.call(session.topics.find, names.exchange("fanout", exchange)) is None:
                raise _not_found("exchange", exchange)
            kind = "fanout"
        queues = self._bindings.queues(exchange, key) if exchange else [key]
        if is_task and kind == "topic":
            self._warn_of_feeds(exchange, names.exchange(kind, exchange))
        is_broadcast = kind == "fanout" or (kind == "topic" and not is_task)
        if not queues and not is_broadcast and self.deadletter_queue:
            warn_once(f"messages for the exchange {exchange!r} that match no queue go to {self.deadletter_queue!r}")
            queues = [self.deadletter_queue]
        sends: list[Callable[[], Awaitable[None]]] = []
        for queue in queues:
            declaration = self._declaration(queue)
            # A worker discards an expired task itself, and records that in its result.
            ttl = declaration.ttl(None if is_task else message["properties"].get("expiration"))
            sends.append(partial(session.send_to_queue, queue, message, levels=declaration.levels, ttl=ttl))
        if is_broadcast:
            tag = topic_tag(key) if kind == "topic" else None
            sends.append(partial(session.broadcast, names.exchange(kind, exchange), message, tag))
        if not sends:
            raise BadRequest(
                f"no queue is bound to the exchange {exchange!r} with the routing key {key!r}",
                advice="add the queue to task_queues, or pass declare=[queue]: bindings are not stored",
            )
        return sends

    def _warn_of_feeds(self, exchange: str, topic: str) -> None:
        if any(feed.reads(topic) for feed in tuple(self._transport.feeds.values())):
            warn_once(f"a temporary queue gets tasks from the topic exchange {exchange!r} only if it is in task_queues")

    def _is_reply_queue(self, name: str) -> bool:
        declaration = self._transport.declared.get(name) or self._bindings.declared.get(name)
        return is_reply_queue(name) and (declaration is None or declaration.temporary)

    # --- consuming

    def _reader(self) -> Reading:
        session = self._session
        if self._reading is None or self._reading.session is not session:

            async def create() -> Reading:
                reading = Reading(session, self._transport.visibility_timeout)
                reading.window.resize(self._prefetch_count)
                return reading

            self._reading = session.runtime.call(create)
            self._transport.close_at_exit()
        return self._reading

    def _task_queue(self, name: str) -> TaskQueue:
        reading = self._reader()

        async def create() -> TaskQueue:
            return TaskQueue(reading, name)

        return reading.session.runtime.call(create)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        if prefetch_size:
            warn_once("trimq ignores prefetch_size: use prefetch_count")
        self._prefetch_count = self.qos.prefetch_count = prefetch_count
        if self._reading is not None:
            self._reading.session.runtime.soon(self._reading.window.resize, prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **options: Any
    ) -> str:
        warn_ignored(f"these consumer arguments of the queue {queue!r}", options.get("arguments") or ())
        ring = self._transport.doorbell.ring
        source: TaskQueue | Feed | None = self._feed(queue)
        if source is None:
            source = self._task_queue(queue)
            self._session.runtime.call(source.start, ring)
            if self._declaration(queue).temporary:
                self._transport.owned_queues.add(queue)
        elif isinstance(source, Feed):
            source.listen(ring)
        self._by_tag[consumer_tag] = _Consumer(source, no_ack, callback)
        ring()
        return consumer_tag

    def basic_cancel(self, consumer_tag: str) -> None:
        if (consumer := self._by_tag.pop(consumer_tag, None)) is None:
            return
        if isinstance(consumer.source, Feed):
            consumer.source.unlisten(self._transport.doorbell.ring)
        elif self._reading is not None and self._reading.session.runtime.has_thread:
            self._reading.session.runtime.call(consumer.source.stop)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if (feed := self._feed(queue)) is not None:
            envelope = self._take(feed)
            return None if envelope is None else self._message((feed, envelope), no_ack)
        lease = self._session.runtime.call(self._task_queue(queue).get)
        return None if lease is None else self._message(lease, no_ack)

    def _take(self, feed: Feed) -> Envelope | None:
        if (envelope := feed.take()) is None:
            self._session.runtime.call(feed.fetch)
            envelope = feed.take()
        return envelope

    def deliver_from_feed(self) -> bool:
        """Deliver one message from a feed to its consumer. Return False if none is ready."""
        for consumer in tuple(self._by_tag.values()):
            if isinstance(feed := consumer.source, Feed) and feed and (envelope := feed.take()) is not None:
                self._deliver(consumer, (feed, envelope))
                return True
        return False

    def deliver_task(self) -> bool:
        """Deliver one message from the task queues, round-robin. Return False if none is ready."""
        for tag, consumer in tuple(self._by_tag.items()):
            if isinstance(queue := consumer.source, TaskQueue):
                if queue.failure is not None:
                    raise Disconnected(f"the consumer failed: {queue.failure!r}") from queue.failure
                if queue.ready:
                    self._by_tag[tag] = self._by_tag.pop(tag)
                    lease = queue.ready.popleft()
                    if not self._prefetch_count:
                        self._session.runtime.soon(self._reader().window.vacate, lease)
                    if worker.is_running():
                        self._route_retries(lease.envelope, queue.name)
                    self._deliver(consumer, lease)
                    return True
        return False

    def _route_retries(self, task: Envelope, queue: str) -> None:
        """Address a task to its queue by name, unless its retry would get there by the configured bindings."""
        info = task["properties"]["delivery_info"]
        if exchange := info.get("exchange"):
            key = str(info.get("routing_key") or "")
            bindings = [bound for bound in self._configured(exchange) if bound.queue.name == queue]
            if not any(matches(bound.kind, bound.key, key) for bound in bindings):
                info.update(exchange="", routing_key=queue)

    def _deliver(self, consumer: _Consumer, delivery: Lease | tuple[Feed, Envelope]) -> None:
        message = self._message(delivery, consumer.no_ack)
        try:
            consumer.callback(message)
        except _MALFORMED as error:
            if not worker.is_running() or isinstance(error, TrimqError):
                raise
            log.exception("rejecting a message that the worker cannot process")
            self._settle(message.delivery_tag, rejected(f"not a valid task: {error!r}"))

    def _message(self, delivery: Lease | tuple[Feed, Envelope], no_ack: bool) -> Any:
        envelope = delivery.envelope if isinstance(delivery, Lease) else delivery[1]
        properties = envelope["properties"]
        properties["delivery_tag"] = tag = next(self._tags)
        properties["delivery_info"].setdefault("redelivered", False)
        if isinstance(delivery, Lease):
            if delivery.redelivered:
                properties["delivery_info"]["redelivered"] = True
            if delivery.revoked:
                worker.mark_revoked(envelope["headers"]["id"])
        self._unacked[tag] = delivery
        if no_ack:
            self._settle(tag, DONE)
        return self.Message(envelope, channel=self)

    # --- outcomes

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in [tag for tag in tuple(self._unacked) if tag <= delivery_tag] if multiple else [delivery_tag]:
            self._settle(tag, DONE)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        self._settle(delivery_tag, RELEASED if requeue else rejected("rejected by the consumer"))

    def basic_recover(self, requeue: bool = False) -> None:
        if not requeue:
            raise BadRequest("trimq does not support recover(requeue=False)")
        for tag in tuple(self._unacked):
            self._settle(tag, RELEASED)

    def task_finished(self, delivery_tag: int) -> None:
        """Acknowledge a task from any thread. Celery would do that from its loop, which has ended at a shutdown."""
        if isinstance(self._unacked.get(delivery_tag), Lease):
            self._settle(delivery_tag, DONE)

    def task_rejected(self, delivery_tag: int, reason: str) -> None:
        """Reject a message from any thread, so that the acknowledgement that follows has no effect."""
        self._settle(delivery_tag, rejected(reason))

    def task_killed(self, delivery_tag: int) -> None:
        """Note that requeueing this task uses an attempt."""
        if isinstance(delivery := self._unacked.get(delivery_tag), Lease):
            delivery.has_failed = True

    def _settle(self, tag: int, outcome: Outcome) -> None:
        delivery = self._unacked.pop(tag, None)
        if isinstance(delivery, Lease):
            delivery.finish(outcome)
        elif delivery is not None and outcome is RELEASED:
            delivery[0].put_back(delivery[1])

    def close(self) -> None:
        """Release the unacknowledged messages, and wait for the broker to confirm the acknowledgements."""
        if not self.closed:
            for tag in tuple(self._by_tag):
                self.basic_cancel(tag)
            self.basic_recover(requeue=True)
            if self._reading is not None and self._reading.session.runtime.has_thread:
                self._reading.session.runtime.call(self._reading.close)
            for name in self._own_feeds:
                if (feed := self._transport.feeds.get(name)) is not None and not feed.has_consumers:
                    self._transport.declared.pop(name, None)
                    self._transport.feeds.pop(name).close()
        super().close()


def _is_housekeeping(exchange: str, kind: str) -> bool:
    """Return whether a worker uses this exchange for remote control or gossip, which are optional."""
    return exchange.endswith(".pidbox") or kind == "topic"


def _control_command(message: Envelope) -> Mapping[str, Any]:
    """Decode a command that this process has just serialized."""
    command = serialization.loads(message["body"], message["content-type"], message["content-encoding"], force=True)
    return command if isinstance(command, Mapping) else {}


async def _within(timeout: float, send: Callable[[], Awaitable[None]]) -> None:
    with anyio.move_on_after(timeout):
        return await send()
    raise SendUnknown(f"the send did not finish within {timeout} s", advice="it may have been stored")
