"""Request and reply over topics.

    reply = await mq.request("quotes", b"ACME")          # the requester
    await message.reply(b"12.5")                         # the responder, in its handler

A request is an ordinary message with three properties: the requester's client id (REPLY_TO_CLIENT), a CORRELATION_ID,
and its timeout in milliseconds (TTL). The consumer sends the reply to the replica group that the request came from
(codes 324 and 325), and the broker pushes it to the requester on that client's own connection (326). This is RocketMQ's
request-reply protocol, so it interoperates with the Java and Go clients.

Requests survive a failover. While any is pending, the client stays connected to every replica, so that a new leader can
reach it. A responder whose reply cannot be delivered retries it until its deadline. Duplicate replies are ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import anyio

from trimq.client.bodies import CONTENT_TYPE
from trimq.client.connection import Instance, Links
from trimq.client.encoding import DEFAULT_TOPIC_QUEUES, prepare
from trimq.client.model import BodyReader, DeadLetter, Message, Receipt, Received, Suspend, outcome_of
from trimq.client.outcomes import Ending, decide
from trimq.client.timing import Backoff, bounded_deadline, deadline_for
from trimq.client.waits import waiting_for_handler
from trimq.errors import BadRequest, BrokerError, Disconnected, NoReply, ProtocolError, RequestFailed, TrimqError
from trimq.message import properties
from trimq.message.compression import decompress
from trimq.message.names import reply_topic
from trimq.message.retry import Failure, RetryPolicy
from trimq.message.sysflag import COMPRESSED
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import FLAG_RESPONSE, Command
from trimq.wire.headers.send import PushReplyHeader, SendHeader

__all__ = ["PendingReplies", "Reply", "refuse_late_retry", "send_reply"]

log = logging.getLogger(__name__)

PolicyOf = Callable[[], Awaitable[RetryPolicy]]

REPLY_PRODUCER = "TRIMQ_REPLY"
"""The producer group under which replies are sent."""
COMPRESS_OVER = 4096
ONE_TRY_S = 0.1
"""An undelivered reply is not retried with less time than this left."""
ACCEPTS_ERRORS, ERROR = "acceptsErrorReply", "replyError"
"""The properties of a request whose sender tells an error from a reply, and of such an error."""
REACHABLE_S = 0.25
"""The interval between checks for lost broker connections while requests are pending."""


@dataclass(frozen=True, slots=True)
class Reply(BodyReader):
    """The reply to a `Client.request`."""

    body: bytes
    properties: Mapping[str, str]
    """The application-defined properties that the responder set."""
    tag: str | None
    id: str
    """The unique id of the reply message."""
    replier: str
    """The responder's `ip:port`, as seen by the broker."""

    @property
    def content_type(self) -> str | None:
        """The body's media type, or None if the sender set none. Objects are sent as `application/json`."""
        return self.properties.get(CONTENT_TYPE)


@dataclass(slots=True)
class _Open:
    done: anyio.Event = field(default_factory=anyio.Event)
    reply: Reply | None = None


class PendingReplies:
    """The requests of one client that are waiting for a reply."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._open: dict[str, _Open] = {}
        self._reachable_for: set[str] = set()  # membership only, never iterated
        self._keeping = False
        instance.serve(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT, self._pushed)

    async def request(self, send: Callable[[Message], Awaitable[Receipt]], message: Message) -> Reply:
        """Send a request and wait for its reply. See `Client.request`."""
        if message.idempotency_key is not None:
            raise BadRequest("a request cannot have an idempotency key, because a repeat would get no reply")
        deadline, _ = bounded_deadline(self._instance.default_timeout)
        left_ms = max(1, round((deadline - anyio.current_time()) * 1000))
        number = f"{self._instance.rng.getrandbits(128):032x}"
        carried = {
            properties.CORRELATION_ID: number,
            properties.REPLY_TO_CLIENT: self._instance.client_id,
            properties.TTL: str(left_ms),
            ACCEPTS_ERRORS: "1",
        }
        object.__setattr__(message, "_carried", carried)
        waiting = self._open[number] = _Open()
        try:
            with anyio.CancelScope(deadline=deadline):
                await self._be_reachable(message.topic)
            await send(message)
            with anyio.CancelScope(deadline=deadline), waiting_for_handler(message.id):
                await waiting.done.wait()
        finally:
            del self._open[number]
        if waiting.reply is None:
            raise NoReply(
                f"timed out waiting for a reply to request {message.id} on topic {message.topic}", id=message.id
            )
        if (reason := waiting.reply.properties.get(ERROR)) is not None:
            raise RequestFailed(f"request {message.id} on topic {message.topic} failed: {reason}", id=message.id)
        return waiting.reply

    async def _be_reachable(self, topic: str) -> None:
        """Before a topic's first request, register this client with every broker that could relay the reply."""
        if not self._keeping:
            self._keeping = True
            self._instance.tasks.start_soon(self._keep_reachable)
        if topic in self._reachable_for:
            return
        route = await self._instance.routes.refresh(topic)
        for cluster in {group.cluster: None for group in route.groups} if route is not None else {}:
            self._instance.routes.want(reply_topic(cluster))
            await self._instance.routes.refresh(reply_topic(cluster))
        await self._instance.heartbeat_all(joining="")
        if route is not None:
            self._reachable_for.add(topic)

    async def _keep_reachable(self) -> None:
        """Reopen lost connections promptly while requests are pending, since a reply can arrive on any of them."""
        while True:
            await anyio.sleep(REACHABLE_S)
            if self._open:
                links = self._instance.links
                lost = [addr for view in self._instance.routes.groups for addr in view.all_addresses]
                for addr in dict.fromkeys(addr for addr in lost if links.open(addr) is None):
                    self._instance.tasks.start_soon(_connect, links, addr)

    def _pushed(self, addr: str, command: Command) -> Command:
        """Handle a reply that a broker pushes. A reply that is no longer awaited is acknowledged too."""
        try:
            header = PushReplyHeader.from_ext(command.ext)
            found = properties.parse(header.properties)
            body = decompress(command.body, header.sys_flag) if header.sys_flag & COMPRESSED else command.body
        except (ProtocolError, BadRequest) as error:
            return Command(code=ResponseCode.SYSTEM_ERROR, opaque=command.opaque, flag=FLAG_RESPONSE, remark=str(error))
        waiting = self._open.get(found.get(properties.CORRELATION_ID, ""))
        if waiting is None:
            log.debug("received a reply to a request that is not pending", extra={"addr": addr})
        elif waiting.reply is None:
            own = {name: value for name, value in found.items() if name not in properties.RESERVED}
            tag, uniq = found.get(properties.TAGS), found.get(properties.UNIQ_KEY, "")
            waiting.reply = Reply(bytes(body), own, tag, uniq, header.born_host)
            waiting.done.set()
        return Command(code=ResponseCode.SUCCESS, opaque=command.opaque, flag=FLAG_RESPONSE)


async def _connect(links: Links, addr: str) -> None:
    try:
        await links.get(addr)
    except Disconnected as error:
        log.debug("cannot connect to broker", extra={"addr": addr, "error": error})


async def send_reply(
    instance: Instance, request: Received, body: bytes, *, tag: str | None, own: Mapping[str, str]
) -> None:
    """Reply to a request. See `Received.reply`."""
    if not request.wants_reply:
        raise BadRequest("cannot reply: the message is not a request", advice="check its `wants_reply` first")
    found = request.all_properties
    cluster = found.get(properties.CLUSTER) or await _cluster_of(instance, request)
    message = Message(topic=reply_topic(cluster), body=body, tag=tag, properties=own)
    carried = {name: found[name] for name in _COPIED if name in found}
    object.__setattr__(message, "_carried", {**carried, properties.MSG_TYPE: "reply"})
    outgoing = prepare(message, COMPRESS_OVER)
    header = SendHeader(
        producer_group=REPLY_PRODUCER,
        topic=message.topic,
        default_topic_queue_nums=DEFAULT_TOPIC_QUEUES,
        queue_id=0,
        sys_flag=outgoing.sys_flag,
        born_timestamp=instance.clock.wall_ms(),
        properties=outgoing.properties,
        broker_name=request.queue.group,
    )
    await _deliver(instance, instance.routes.owner(request.queue), header, outgoing.body)


async def refuse_late_retry(instance: Instance, request: Received, error: Exception, policy_of: PolicyOf) -> None:
    """If a failed request would not run again while its sender waits, tell the sender, and raise `DeadLetter`.

    A request whose sender has not been told takes the course of any other message.
    """
    timeout_ms = request.all_properties.get(properties.TTL, "")
    if isinstance(error, Suspend) or not timeout_ms.isdecimal() or ACCEPTS_ERRORS not in request.all_properties:
        return
    left_s = (request.born_ms + int(timeout_ms) - instance.clock.wall_ms()) / 1000
    if left_s <= 0:
        return
    cause = Failure.of(error)
    reason = f"{cause.error_type}: {cause.reason}"
    with anyio.move_on_after(min(left_s, instance.default_timeout)), suppress(TrimqError):
        policy = await policy_of()
        outcome = decide(outcome_of(error), request.attempt, policy)
        if outcome.ending is Ending.RETRY and outcome.delay_s < left_s:
            return
        await send_reply(instance, request, b"failed", tag=None, own={ERROR: reason})
        if outcome.ending is Ending.RETRY:
            raise DeadLetter(f"no time was left to retry the request: {reason}") from error


_COPIED = (properties.CORRELATION_ID, properties.REPLY_TO_CLIENT, properties.TTL)


async def _deliver(instance: Instance, group: str, header: SendHeader, body: bytes) -> None:
    """Retry a reply until the requester, which may be reconnecting, has it. Raise the last error at the deadline."""
    deadline = deadline_for(instance.default_timeout)
    backoff = Backoff(instance.rng, first_s=0.05, most_s=0.5)
    refused: BrokerError | None = None
    while True:
        command = Command(code=RequestCode.SEND_REPLY_MESSAGE_V2, ext=header.to_short_ext(), body=body)
        try:
            response = await instance.call(group, command, deadline=deadline)
        except Disconnected as error:
            if refused is None:
                raise
            raise refused from error  # the deadline has only cut a repeat short
        if response.code in STORED_CODES:
            return
        refused = BrokerError(
            response.code, response.remark, advice="the requesting client has disconnected or is not responding"
        )
        pause = backoff.next_s()
        if response.code != ResponseCode.SYSTEM_ERROR or anyio.current_time() + pause >= deadline - ONE_TRY_S:
            raise refused
        await anyio.sleep(pause)


async def _cluster_of(instance: Instance, request: Received) -> str:
    route = await instance.routes.route(request.queue.topic)
    group = route.group(instance.routes.owner(request.queue))
    if group is None:
        raise TrimqError(f"cannot determine the cluster of replica group {request.queue.group}")
    return group.cluster
