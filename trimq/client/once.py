"""Sends with an idempotency key.

They are admitted, ordered and counted like all others (`trimq.client.in_flight`). Then each makes a request of its own,
because the key makes every retry safe. The key selects its queue by the topic's placement, which the brokers confirm or
correct (`broker.cluster.idempotency.placement`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import anyio
from msgspec import structs

from trimq.client.atomic import renew_stale_routes
from trimq.client.connection import Instance, refusal
from trimq.client.encoding import Outgoing, atomic_body
from trimq.client.model import Message, Queue, Receipt, SendStatus, from_ms
from trimq.client.partitioner import Partitioner, Partitioners
from trimq.client.routes import ROUTE_REFRESH_S, Route
from trimq.client.timing import Backoff, deadline_for
from trimq.errors import BadRequest, Denied, NotStored, SendUnknown, TrimqError, group_is_down
from trimq.logs import library_log
from trimq.message.keys import pick_by_key
from trimq.message.names import LOGICAL_GROUP
from trimq.message.sysflag import COMPRESSED
from trimq.wire.body.once import BODIES, DIFFERENT, KEY_MAX, SAME, Placement, StoredOnce, digest_of_bodies
from trimq.wire.codes import STORED_CODES, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.send import OnceHeader
from trimq.wire.reasons import Reason, reason_of, rejects_message

__all__ = ["OnceSender", "check_key", "idempotency_key_of"]

log = library_log(__name__)

RETURN_WAIT_S = 0.2
"""How long a send may wait for a route that a broker has shown to be stale."""

_DIFFERS = {SAME: False, DIFFERENT: True}
_STALE_ROUTE = (Reason.NO_SUCH_QUEUE, Reason.READ_ONLY)


def check_key(key: object) -> None:
    if not isinstance(key, str) or not 0 < len(key) <= KEY_MAX or not key.isprintable():
        raise BadRequest(f"idempotency_key must be a str of 1 to {KEY_MAX} printable characters, got {key!r:.60}")


def idempotency_key_of(messages: Sequence[Message]) -> str | None:
    """Return the idempotency key of messages that are stored together, which is that of the first."""
    key = messages[0].idempotency_key
    if any(message.idempotency_key not in (None, key) for message in messages):
        raise BadRequest("a batch or an atomic send has one idempotency key", advice="put it on its first message")
    return key


def _placement_of(route: Route | None, partitioner: Partitioner) -> Placement:
    if route is not None and route.owners:
        return Placement(owners=route.owners)
    counts = {queue.group: queue.id + 1 for queue in partitioner.keyed}
    return Placement(groups=tuple(sorted(counts.items())))


class _Correction(NamedTuple):
    """The placement that a broker has returned for the one that a route suggests. It lasts as long as a route."""

    suggested: Placement
    placement: Placement
    until: float


class OnceSender:
    """One producer's sends with a key."""

    def __init__(self, instance: Instance, producer_group: str, partitioners: Partitioners) -> None:
        self._instance = instance
        self._producer_group = producer_group
        self._partitioners = partitioners
        self._corrected: dict[str, _Correction] = {}

    async def send(
        self,
        outgoing: Sequence[Outgoing],
        queue: Queue | None,
        deadline: float,
        sequence: Mapping[str, str],
        *,
        is_batch: bool,
    ) -> list[Receipt]:
        """Store messages together unless their key is known, and return the receipts of the first send.

        A batch goes to one queue. `sequence` has further header fields. Raises the errors of `Producer.send`.
        """
        return self._receipts(outgoing, await self._request(outgoing, queue, deadline, sequence, is_batch=is_batch))

    def _receipts(self, outgoing: Sequence[Outgoing], response: Command) -> list[Receipt]:
        status, is_duplicate = SendStatus(response.code), "dup" in response.ext
        at = from_ms(self._instance.clock.wall_ms())
        rows, differs = StoredOnce.from_json(response.body).rows, _DIFFERS.get(response.ext.get(BODIES, ""))
        _check_bodies(outgoing, rows[0].id, differs)
        receipts = []
        for row in rows:
            self._instance.routes.stored(row.topic, row.group)
            stored_in = Queue(row.topic, row.group, row.queue)
            leader = self._instance.routes.group(self._instance.routes.owner(stored_in)).leader or ""
            receipts.append(
                Receipt(
                    row.id,
                    stored_in,
                    row.offset,
                    status,
                    is_duplicate,
                    at,
                    row.offset_id,
                    leader,
                    row.recall_handle,
                    differs if is_duplicate else None,
                )
            )
        return receipts

    async def look_up(self, outgoing: Sequence[Outgoing], sequence: Mapping[str, str]) -> list[Receipt] | None:
        """Return the receipts if a replica group has these messages. Their key may since select another.

        Brokers look for the id, since the key may be forgotten, and for `sequence`, since the message may be too.
        """
        message = outgoing[0].message
        await self._instance.namesrv.require_all(message.topic)
        route = await self._instance.routes.refresh(message.topic)
        header = OnceHeader(born_timestamp=0, key=message.idempotency_key or "", placement=0, look_up=True)
        for group in route.groups if route is not None else ():
            body = atomic_body([(Queue(message.topic, group.name, 0), structs.replace(outgoing[0], body=b""))])
            deadline = deadline_for(self._instance.default_timeout)
            response = await self._call(group.name, {**header.to_ext(), **sequence}, body, message, deadline)
            if response.code not in STORED_CODES:
                raise _error_of(response, group.name, message)
            if "dup" in response.ext:
                return self._receipts(outgoing, response)
        return None

    async def _request(
        self,
        outgoing: Sequence[Outgoing],
        queue: Queue | None,
        deadline: float,
        sequence: Mapping[str, str],
        *,
        is_batch: bool,
    ) -> Command:
        head, backoff = outgoing[0].message, Backoff(self._instance.rng)
        is_compressed = any(each.sys_flag & COMPRESSED for each in outgoing)
        bodies = digest_of_bodies(each.message.body for each in outgoing) if is_compressed else ""
        while True:
            partitioner = await self._partitioners.find(head.topic)
            if partitioner.unknown and partitioner.provisional_until:  # the request would create the topic
                raise group_is_down(*partitioner.unknown)
            suggested = _placement_of(self._instance.routes.known(head.topic), partitioner)
            placement = self._as_corrected(head.topic, suggested)
            group, first = self._choose(placement, partitioner, head, queue)
            queues = [first if is_batch else await self._within(group, each.message) for each in outgoing[1:]]
            used = {each.topic: self._partitioners.known.get(each.topic) for each in queues} | {head.topic: partitioner}
            header = OnceHeader(
                producer_group=self._producer_group,
                born_timestamp=self._instance.clock.wall_ms(),
                key=head.idempotency_key or "",
                placement=placement.checksum,
                bodies=bodies,
                default_topic=self._instance.routes.template_for([first, *queues]),
            )
            body = atomic_body(zip([first, *queues], outgoing, strict=True))
            try:
                response = await self._call(group, {**header.to_ext(), **sequence}, body, head, deadline)
            except BaseException:  # including the caller's timeout
                if all(name != group for name, _ in suggested.queues()):
                    self._corrected.pop(head.topic, None)  # the group may have been deleted, which only others know
                raise
            if response.code in STORED_CODES:
                await self._note_return(head.topic, group)
                return response
            if response.code == ResponseCode.NOT_LEADER_FOR_QUEUE and response.body:
                until = anyio.current_time() + ROUTE_REFRESH_S
                self._corrected[head.topic] = _Correction(suggested, Placement.from_json(response.body), until)
                with anyio.move_on_after(RETURN_WAIT_S), suppress(TrimqError):  # plain sends must follow it too
                    await self._instance.routes.refresh(head.topic)
            elif response.code == ResponseCode.NOT_LEADER_FOR_QUEUE or reason_of(response) in _STALE_ROUTE:
                if reason_of(response) == Reason.NO_SUCH_QUEUE:
                    await renew_stale_routes(self._instance, queues)
                await self._instance.routes.refresh(head.topic)
                if all(self._partitioners.known.get(topic) is each for topic, each in used.items()):
                    raise _error_of(response, group, head)
            elif reason_of(response) == Reason.KEYS_MOVING:
                for topic in used:
                    await self._instance.routes.refresh(topic)
            elif response.code == ResponseCode.TOPIC_NOT_EXIST and queue is None:
                self._corrected.pop(head.topic, None)
                if not await self._partitioners.leave([first, *queues]):
                    raise _error_of(response, group, head)
            else:
                raise _error_of(response, group, head)
            if anyio.current_time() + (pause := backoff.next_s()) >= deadline:
                raise SendUnknown(f"message {head.id}: the queues of {head.topic} keep changing", id=head.id)
            await anyio.sleep(pause)

    def _as_corrected(self, topic: str, suggested: Placement) -> Placement:
        known = self._corrected.get(topic)
        is_valid = known is not None and known.suggested == suggested and anyio.current_time() < known.until
        return known.placement if known is not None and is_valid else suggested

    async def _note_return(self, topic: str, group: str) -> None:
        """Refresh a route that has this replica group as down, or the next plain send would move its order keys."""
        route = self._instance.routes.known(topic)
        if route is not None and group in route.down:
            with anyio.move_on_after(RETURN_WAIT_S), suppress(TrimqError):
                await self._instance.routes.refresh(topic)

    def _choose(
        self, placement: Placement, partitioner: Partitioner, message: Message, given: Queue | None
    ) -> tuple[str, Queue]:
        """Return the replica group and the queue for a message."""
        if given is not None:
            return placement.owners[given.id % len(placement.owners)] if placement.owners else given.group, given
        if not (queues := placement.queues()):
            self._corrected.pop(message.topic, None)  # only a request can show that the topic is writable again
            raise Denied(f"topic {message.topic!r} has no writable queue", reason=Reason.READ_ONLY)
        group, number = pick_by_key(queues, partitioner.key_of(message) or message.idempotency_key or "")
        return group, Queue(message.topic, LOGICAL_GROUP if placement.owners else group, number)

    async def _within(self, group: str, message: Message) -> Queue:
        """Return the queue for a further message of an atomic send."""
        partitioner = await self._partitioners.find(message.topic)
        if not partitioner.logical:
            return partitioner.within(message, group)
        candidates = partitioner.sorted if partitioner.key_of(message) is None else (partitioner.choose(message),)
        if not (owned := [queue for queue in candidates if self._instance.routes.owner(queue) == group]):
            raise BadRequest(
                f"the queue for topic {message.topic!r} is not in replica group {group}, which the key selects",
                advice="an atomic send needs all its queues in one replica group: put this topic's message first",
            )
        return pick_by_key(owned, message.topic)

    async def _call(self, group: str, ext: dict[str, str], body: bytes, head: Message, deadline: float) -> Command:
        command = Command(code=RequestCode.SEND_ONCE, ext=ext, body=body)
        try:
            return await self._instance.call(group, command, deadline=deadline)
        except BadRequest:
            raise
        except TrimqError as error:
            text = f"message {head.id} to {group}, which its idempotency key selects: {error.message}"
            if error._is_unconfirmed:
                raise SendUnknown(text, id=head.id, reason=error.reason) from error
            advice = "nothing was stored: send it again, with the same idempotency key, order key and queue"
            raise NotStored(text, advice=advice, reason=error.reason) from error


def _check_bodies(outgoing: Sequence[Outgoing], stored_id: str, differs: bool | None) -> None:
    """Log or raise for the broker's comparison of a send with the first one that had its key."""
    head, is_required = outgoing[0].message, any(each.message.require_same_body for each in outgoing)
    if differs is False or (differs is None and not is_required):
        return
    facts = {"topic": head.topic, "key": head.idempotency_key, "id": head.id, "stored_id": stored_id}
    repeat = f"the idempotency key {head.idempotency_key!r} of topic {head.topic} was first sent as message {stored_id}"
    if differs and is_required:
        advice = "nothing was stored: give each different message its own key"
        raise BadRequest(f"{repeat}, with another body", advice=advice, reason=Reason.BODY_DIFFERS)
    if differs:
        log.warning("an idempotency key is repeated with another body, which is not stored", extra=facts)
    elif stored_id == head.id:
        log.warning("the broker cannot compare bodies below feature level 8, so a repeat will be refused", extra=facts)
    else:
        advice = "nothing was stored: require_same_body needs keys that were first sent at feature level 8"
        text = f"{repeat}, and the broker cannot compare the bodies"
        raise BadRequest(text, advice=advice, reason=Reason.BODY_UNKNOWN)


def _error_of(response: Command, group: str, message: Message) -> TrimqError:
    match response.code:
        case ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return BadRequest(f"{group} does not support idempotency keys", advice="upgrade it to trimq 0.4")
        case _ if rejects_message(response):
            return BadRequest(f"the broker rejected the message: {response.remark}", reason=reason_of(response))
        case ResponseCode.NO_PERMISSION | ResponseCode.TOPIC_NOT_EXIST | ResponseCode.NOT_LEADER_FOR_QUEUE:
            return refusal(response, group)
    return SendUnknown(f"message {message.id} to {group}: {response.remark}", id=message.id)
