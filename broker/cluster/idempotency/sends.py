"""Sends with an idempotency key. The key and its receipts are in the same entry as the messages."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from hashlib import blake2b
from typing import Final

from broker.accounts import Account
from broker.auth import rights
from broker.cluster.idempotency.keys import Keys, StillCounting
from broker.cluster.idempotency.placement import Placements
from broker.config import BrokerConfig
from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import TIMER_TOPIC
from broker.hooks import Component
from broker.log.admission import Admission
from broker.log.charging import current_payer
from broker.log.requests import Placed, PutMessage, Response, Sequenced, born_host, illegal
from broker.metadata.idempotency import KEYS, window_ms
from broker.metadata.ops import Op
from broker.metadata.topics import Topic
from broker.producing.pipeline import ATOMIC, ONCE, Pipeline
from broker.producing.resends import Resends
from broker.server.metrics import Counters
from broker.server.request import Refused, TypedRequest, later
from broker.server.routes import Needs, hot_route
from trimq.errors import ProtocolError
from trimq.message import names, properties
from trimq.message.ids import offset_message_id, parse_offset_message_id
from trimq.message.sysflag import COMPRESSED
from trimq.remoting.server import ReplyTo
from trimq.wire.body.atomic import decode_atomic
from trimq.wire.body.once import (
    BODIES,
    DIFFERENT,
    DIGEST_LENGTH,
    KEY_MAX,
    SAME,
    StoredOnce,
    StoredRow,
    digest_of_bodies,
)
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import encode_response
from trimq.wire.headers.send import OnceHeader
from trimq.wire.requests import decode_send_once

__all__ = ["OnceProcessor"]

ID_MAX: Final = 128
ROW_BYTES: Final = 1_024
"""Upper bound on one message's part of a key's op."""
_DUPLICATE: Final = {"dup": "1"}
_WAITING_IN: Final = (TIMER_TOPIC.encode(), DELAY_TOPIC.encode())
_UNSUPPORTED: Final = (b"TRAN_MSG", b"TIMER_DEL_UNIQKEY")


class OnceProcessor(Component):
    """Requires a leader that admits writes."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        counters: Counters,
        pipeline: Pipeline,
        resends: Resends,
        keys: Keys,
        placements: Placements,
    ) -> None:
        self._config = config
        self._admission = admission
        self._counters = counters
        self._pipeline = pipeline
        self._resends = resends
        self._keys = keys
        self._placements = placements

    @hot_route(RequestCode.SEND_ONCE, decoder=decode_send_once, needs=Needs.ADMITTING, right=rights.SEND_ALL)
    def send(self, request: TypedRequest[OnceHeader], reply: ReplyTo) -> bytes | None:
        """Store the messages unless their key is known. Raises `Refused` before anything is stored."""
        messages, response = _decode(request, reply), later(request, reply, is_trimq=True)
        sequence = request.header.sequence if len(messages) == 1 else None
        if request.header.look_up:
            self._resends.add(partial(self._look_up, messages[0], sequence, response), response)
            return None
        account, bodies = _account(), _bodies(request.header, messages)
        topic, digest = self._topic(messages[0]), _digest(account, request.header.key)
        if (known := self._keys.get(topic.tid, digest)) is not None:
            self._counters.duplicates += len(known.rows)
            frame = _frame(response, known.rows, _DUPLICATE | _compared(bodies, known.bodies))
            if self._admission.state.rows.get(KEYS, (topic.tid, digest)) == known:
                return self._repeated(response, known.rows, frame)
            response.ok_frame, response.like_send = frame, True
            self._admission.put_ops([KEYS.put((topic.tid, digest), known)], responses=[response])  # it is in flight
            return None
        correction = self._placements.correction(topic, request.header.placement, messages[0].queue_id)
        if correction is not None:
            code = ResponseCode.NOT_LEADER_FOR_QUEUE
            return encode_response(response.opaque, response.serialize, code, {}, "", correction.to_json())
        try:
            self._store(topic, digest, messages, response, account, bodies, sequence)
        except StillCounting:
            raise
        except Refused as refused:
            self._counters.refused(refused.remark, refused.code)
            raise
        return None

    async def _look_up(self, message: PutMessage, sequence: Sequenced | None, response: Response) -> None:
        """Respond with the receipt of the message that has this one's id or sequence, or with none."""
        await self._admission.settle()
        rows = []
        for topic in (*_WAITING_IN, message.topic):  # in the order in which a delayed message moves
            if (record := await self._resends.find(message, topic)) is None:
                continue
            place: Placed = message.queue_id, record.queue_offset, record.position
            if topic == message.topic:
                (place,) = self._admission.sends.duplicates.located(message, [(record.queue_id, *place[1:])])
            elif properties.get(record.properties, b"REAL_TOPIC") != message.topic:
                continue
            rows = [self._row(message.topic, message, place)]
        if not rows and sequence and (expired := self._admission.sends.duplicates.place_of(message, sequence)):
            rows = [self._row(message.topic, message, expired)]
        frame = _frame(response, rows, _DUPLICATE if rows else {})
        response.send(self._repeated(response, rows, frame) if rows else frame)

    def _repeated(self, response: Response, rows: Sequence[StoredRow], frame: bytes) -> bytes:
        _, position = parse_offset_message_id(rows[-1].offset_id)
        return self._admission.leader_term.repeated_frame(position, response, frame)

    def _topic(self, message: PutMessage) -> Topic:
        """Return the topic that the key belongs to. Create it as a send would."""
        if (topic := self._admission.view.topic(message.topic)) is not None:
            return topic
        self._pipeline.validate(ONCE, message)
        return self._admission.ensure_topic(message.topic, default_topic=message.default_topic)

    def _store(
        self,
        topic: Topic,
        digest: str,
        messages: list[PutMessage],
        response: Response,
        account: Account | None,
        bodies: str,
        sequence: Sequenced | None,
    ) -> None:
        kind, topics = ONCE if len(messages) == 1 else ATOMIC, [message.topic for message in messages]
        for message in messages:
            self._pipeline.validate(kind, message)
        self._keys.require_room(topic, len(messages), account)
        for message in messages:
            self._pipeline.prepare(kind, message)

        def conclude(places: Sequence[Placed]) -> tuple[Op, bytes]:
            rows = list(map(self._row, topics, messages, places))
            payer = "" if account is None else account.name
            op = self._keys.remember(topic.tid, digest, rows, window_ms(topic.attributes), bodies=bodies, account=payer)
            return op, _frame(response, rows, _compared(bodies, bodies) if self._keys.keeps_bodies else {})

        self._admission.sends.put_concluded(messages, response, conclude, ROW_BYTES * len(messages), sequence)
        for name, message in zip(topics, messages, strict=True):
            self._counters.took(1, len(message.body), name.decode())

    def _row(self, name: bytes, message: PutMessage, place: Placed) -> StoredRow:
        topic, (queue, offset, position) = self._admission.view.topic(name), place
        return StoredRow(
            _id_of(message).decode(errors="replace"),
            name.decode(),
            names.LOGICAL_GROUP if topic is not None and topic.renumbers else self._config.broker_name,
            queue if message.response_queue is None else message.response_queue,
            offset,
            offset_message_id(self._admission.leader_term.config.store_host, position),
            message.recall_handle,
        )


def _decode(request: TypedRequest[OnceHeader], reply: ReplyTo) -> list[PutMessage]:
    header, host = request.header, born_host(reply.peer)
    if not 0 < len(header.key) <= KEY_MAX:
        raise illegal(f"an idempotency key must have 1 to {KEY_MAX} characters")
    if len(header.bodies) not in (0, DIGEST_LENGTH):
        raise illegal(f"the digest of the bodies must have {DIGEST_LENGTH} characters")
    try:
        rows = decode_atomic(request.body)
    except ProtocolError as error:
        raise illegal(str(error)) from None
    messages = [
        PutMessage(
            topic.encode(), queue, body, raw, flag, sys_flag, header.born_timestamp, host,
            default_topic=header.default_topic.encode(), producer_group=header.producer_group,
        )
        for topic, queue, sys_flag, flag, raw, body in rows
    ]  # fmt: skip
    for message in messages:
        if any(properties.get(message.properties, name) is not None for name in _UNSUPPORTED):
            raise illegal("a transaction or a cancellation cannot have an idempotency key")
        if not 0 < len(_id_of(message)) <= ID_MAX:
            raise illegal(f"a message with an idempotency key needs an id of at most {ID_MAX} bytes")
    return messages


def _id_of(message: PutMessage) -> bytes:
    return properties.get(message.properties, b"UNIQ_KEY") or b""


def _account() -> Account | None:
    payer = current_payer()
    return None if payer is None else payer.account()


def _bodies(header: OnceHeader, messages: Sequence[PutMessage]) -> str:
    """Return the digest of a request's bodies, or "" if a client of release 0.4 has compressed one."""
    if any(message.sys_flag & COMPRESSED for message in messages):
        return header.bodies
    return digest_of_bodies(message.body for message in messages)


def _compared(sent: str, stored: str) -> dict[str, str]:
    if not sent or not stored:
        return {}
    return {BODIES: SAME if sent == stored else DIFFERENT}


def _digest(account: Account | None, key: str) -> str:
    """Return the name of an account's key."""
    owner = b"" if account is None else account.name.encode()
    return blake2b(b"%d %b %b" % (len(owner), owner, key.encode(errors="surrogatepass")), digest_size=16).hexdigest()


def _frame(response: Response, rows: Sequence[StoredRow], ext: dict[str, str]) -> bytes:
    return encode_response(response.opaque, response.serialize, 0, ext, "", StoredOnce(rows=tuple(rows)).to_json())
