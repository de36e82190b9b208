"""The produce pipeline: one ordered list of steps for every message that a client sends.

A request handler (send, batch, atomic send, reply, schedule) only decodes its request into a `PutMessage`. A gRPC call
becomes a send. `Pipeline.validate` then runs `CHECKS`, which change nothing but the message, and `Pipeline.prepare`
runs `STEPS`, which route it and may write to the log. A request with several messages validates all of them before it
prepares any. The checks are in RocketMQ's order and use its response codes.

The compiled path (`broker.log.plain_sends`) accepts only sends for which every step is a no-op. It checks
`Pipeline.idle` for the broker, and `Topic.plain_sends`, `Pipeline.over_quota` and `Pipeline.checks_keys` for the topic.
The exception is the last step, which it runs through `Pipeline.defer_all` for delayed and half messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from broker.config import BrokerConfig
from broker.filter.selection import expiry_ms
from broker.log.admission import Admission
from broker.log.charging import over_quota
from broker.log.requests import RECORD_BYTES, PutMessage, Refused, illegal, no_such_queue
from broker.metadata.row_kinds import EXPIRING_RETRIES, EXPIRING_TOPICS
from broker.metadata.topic_rules import Use, conflict
from broker.metadata.topics import Topic
from broker.store.message_store import MessageStore
from broker.topics.key_moves import keys_are_moving, keys_moving, may_store
from broker.topics.read_only import is_read_only, read_only
from trimq.errors import BadName
from trimq.message import imports, names, properties
from trimq.message.batch import BatchElement
from trimq.message.lite import check_lite_topic
from trimq.message.permissions import PERM_WRITE
from trimq.wire.body.quotas import Quota
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = [
    "ATOMIC",
    "BATCH",
    "OCCURRENCE",
    "ONCE",
    "REPLY",
    "SCHEDULE",
    "SEND",
    "BeforeStore",
    "Pipeline",
    "RequestKind",
    "is_deferred",
]

_EXPIRES: Final = properties.EXPIRES.encode()
_CANCEL: Final = "TIMER_DEL_UNIQKEY"


@dataclass(frozen=True, slots=True)
class RequestKind:
    """A type of request that carries messages, and how it differs from a plain send."""

    name: str
    defers: bool = False
    """Whether its message may be delayed or transactional."""
    closed: tuple[bytes, ...] = (names.RETRY_PREFIX.encode(), names.DLQ_PREFIX.encode())
    """The prefixes of the retry and dead-letter topics that it must not send to."""
    closed_code: int = ResponseCode.NO_PERMISSION
    approved: bool = False
    """Whether extensions have already accepted the message."""


SEND: Final = RequestKind("a send", defers=True, closed=())
BATCH: Final = RequestKind("a batch", closed=(names.RETRY_PREFIX.encode(),), closed_code=ResponseCode.MESSAGE_ILLEGAL)
ATOMIC: Final = RequestKind("an atomic send")
ONCE: Final = RequestKind("a send with an idempotency key", defers=True)
REPLY: Final = RequestKind("a reply")
SCHEDULE: Final = RequestKind("a schedule")
OCCURRENCE: Final = RequestKind("a schedule", approved=True)
_ORDER_KEY: Final = properties.SHARDING_KEY.encode()
_CRON: Final = (SCHEDULE, OCCURRENCE)

Elements = list[BatchElement] | None
"""The messages of a batch. The batch's `PutMessage` has their bytes as its body, and no properties.

None for a single message, and for a batch in which the compiled module found no special properties.
"""
Step = Callable[["Pipeline", RequestKind, Topic | None, PutMessage, Elements], None]
"""A check or step. The topic is None if this message will create it. Raises `Refused`."""


BeforeStore = Callable[[str, str, bytes | memoryview, bytes, int], None]
"""Passes a client's message to the extensions. Raises `Refused`.

The arguments are a description of the message for error texts, its topic, body, properties and flags.
"""


class Pipeline:
    """The produce pipeline of one replica. Use it only while the replica admits writes."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        store: MessageStore,
        *,
        before_store: BeforeStore | None,
        defer: Callable[[PutMessage, dict[str, str]], None],
        spend_credit: Callable[[int], None],
    ) -> None:
        """`defer` turns a message into a delayed or half message. `spend_credit` charges bytes to compaction."""
        self._config = config
        self._admission = admission
        self._store = store
        self._before_store = before_store
        self._defer_message = defer
        self._spend_credit = spend_credit
        self.over_quota: Final[dict[int, str]] = {}
        """The ids of the topics whose account has reached its quota of kept bytes, with its name."""

    def validate(self, entrance: RequestKind, message: PutMessage, batch: Elements = None) -> None:
        """Raise `Refused` unless the message may be stored. Remove the properties that only a broker may set."""
        topic = self._admission.view.topic(message.topic)
        for check in self.CHECKS:
            check(self, entrance, topic, message, batch)

    def prepare(self, entrance: RequestKind, message: PutMessage, batch: Elements = None) -> None:
        """Make a valid message ready to append. Raises `Refused` or `Overloaded`."""
        topic = self._admission.view.topic(message.topic)
        for step in self.STEPS:
            step(self, entrance, topic, message, batch)

    def idle(self) -> bool:
        """Return whether no step has work to do, as far as the broker's state is concerned."""
        writable = self._config.permission & PERM_WRITE and not self._store.closed_to_producers
        return bool(writable) and self._before_store is None

    def checks_keys(self, topic: Topic) -> bool:
        """Return whether a send may be refused for the queue of its order key."""
        return keys_are_moving(self._admission, topic)

    def defer_all(self, sends: Iterable[tuple[bytes, int, bytes, int, int]]) -> list[PutMessage]:
        """Run the deferral step for the compiled path's special sends, and return them as messages without bodies.

        Each send is a tuple of topic, queue id, properties, flags and reconsume times. Stop before the first send that
        needs another step or its producer group, or that is rejected.
        """
        messages: list[PutMessage] = []
        for topic, queue_id, raw, sys_flag, reconsume_times in sends:
            if properties.has_spent_level(raw):
                break
            found = properties.parse(raw)
            if properties.EXPIRES in found or _CANCEL in found or ("TRAN_MSG" in found and "PGROUP" not in found):
                break
            message = PutMessage(topic, queue_id, b"", raw, 0, sys_flag, reconsume_times=reconsume_times)
            try:
                self._defer_message(message, found)
            except Refused:
                break
            messages.append(message)
        return messages

    def reads_elements(self, name: bytes) -> bool:
        """Return whether a batch for this topic must be unpacked even if no message in it has a special property."""
        topic = self._admission.view.topic(name)
        if self._before_store is not None or names.is_derived(name.decode()):
            return True
        return topic is not None and (topic.compacted or topic.prioritised or topic.lite or self.checks_keys(topic))

    # --- checks

    def _writable(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        if message.refusal is not None:  # it is only looked up, as in a former owner of its queue
            return
        config = self._config
        if not config.permission & PERM_WRITE:
            remark = f"broker {config.broker_name} is read-only (brokerPermission)"
            raise Refused(ResponseCode.NO_PERMISSION, remark, Reason.READ_ONLY.ext)
        if self._store.closed_to_producers and not names.is_derived(message.topic.decode()):
            raise Refused(
                ResponseCode.SERVICE_NOT_AVAILABLE,
                f"the disk of {config.broker_name} is nearly full (diskReserveBytes): sends are rejected until "
                "space is freed",
                Reason.DISK_FULL.ext,
            )
        if topic is not None and is_read_only(self._admission, topic):
            # A message in transit was accepted before its queue moved.
            in_transit = message.relayed and message.producer_group == names.TRANSIT_TOPIC
            message.refusal = None if in_transit else read_only(topic.name, config)
        elif topic is not None and topic.tid in self.over_quota and entrance not in _CRON:
            # A worker declares its schedules when it starts, and only workers can free the quota.
            account = self._admission.view.tables.accounts.by_name.get(self.over_quota[topic.tid])
            if account is not None and account.limit(Quota.KEPT_BYTES) is not None:
                message.refusal = over_quota(account, Quota.KEPT_BYTES)

    def _target(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        name = message.topic.decode()
        if topic is None:
            try:
                names.check_topic(name)
            except BadName as error:
                raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid topic name: {error}") from None
        if names.is_reserved(name):
            raise Refused(ResponseCode.NO_PERMISSION, f"topic {name} is reserved for the system: send to another topic")
        if message.topic.startswith(entrance.closed):
            raise Refused(
                entrance.closed_code,
                f"topic {name} is reserved for a consumer group and cannot be the target of {entrance.name}",
            )
        if topic is not None and message.queue_id >= topic.write_count and message.queue_id >= topic.read_count:
            raise no_such_queue(name, message.queue_id, topic.queue_count)

    def _placement(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        if topic is None or not topic.is_strict or entrance in _CRON or not self.checks_keys(topic):
            return
        found = (properties.get(each.properties, _ORDER_KEY) for each in batch or (message,))
        keys = [key.decode(errors="replace") for key in found if key]
        if keys and not may_store(self._admission, topic, keys, (self._config.broker_name, message.queue_id)):
            message.refusal = message.refusal or keys_moving(topic.name)

    def _size(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        if (size := len(message.properties)) > properties.MAX_BYTES:
            raise illegal(f"properties of {size} bytes exceed the limit of {properties.MAX_BYTES}")
        if (size := len(message.body)) > self._config.max_message_bytes and message.refusal is None:
            raise illegal(f"body of {size} bytes exceeds maxMessageSize ({self._config.max_message_bytes})")

    def _properties(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        marks = properties.marks_for(message.topic.decode())
        if batch is None:
            message.properties = _unmarked(message.properties, marks)
        else:
            batch[:] = [BatchElement(one.body, _unmarked(one.properties, marks), one.flag) for one in batch]
        if not entrance.defers and any(is_deferred(each.properties) for each in batch or (message,)):
            raise illegal(f"{entrance.name} cannot contain delayed or transactional messages: send them individually")

    def _names(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        """Validate the properties that this topic's consumers read as names. An import keeps what was stored."""
        check: Callable[[str], str]
        if topic is not None and topic.lite:
            key, check = properties.LITE_TOPIC, check_lite_topic
        elif names.is_derived(message.topic.decode()):
            key, check = properties.RETRY_TOPIC, names.check_topic
        else:
            return
        if imports.is_import(message.producer_group):
            return
        for element in batch or (message,):
            if name := properties.get(element.properties, key.encode()):
                try:
                    check(name.decode(errors="replace"))
                except BadName as error:
                    raise illegal(f"property {key}: {error}") from None

    def _key(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        if topic is not None and topic.compacted:
            for each in batch or (message,):
                if not (properties.get(each.properties, b"KEYS") or b"").strip():
                    raise illegal(f"Required message key is missing: {topic.name} is compacted by key")

    def _expiry(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        for each in batch or (message,):
            expires = properties.get(each.properties, _EXPIRES)
            if expires is None:
                continue
            if topic is not None and (reason := conflict(topic, Use.TIME_TO_LIVE)):
                raise illegal(reason)
            # A consumer must be able to send back any value that an earlier version stored.
            if expiry_ms(each.properties) is None and not names.is_derived(message.topic.decode()):
                raise illegal(
                    f"{properties.EXPIRES}={expires[:30].decode(errors='replace')} is not a Unix time in "
                    f"milliseconds (the current time is {self._admission.log_time()})",
                )

    def _extensions(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        if self._before_store is None or entrance.approved or message.refusal or self._is_duplicate(message):
            return
        name = message.topic.decode()
        parts: Sequence[BatchElement | PutMessage] = batch or (message,)
        for number, each in enumerate(parts, 1):
            about = f"message {number} of the batch" if len(parts) > 1 else "the message"
            self._before_store(about, name, each.body, each.properties, message.sys_flag)

    def _is_duplicate(self, message: PutMessage) -> bool:
        """Return whether the message is a retry of a stored one, which must get its original response.

        If an extension rejected it, the producer would resend it in parts with new sequence numbers.
        """
        if message.sequence is None:
            return False
        producer, epoch, first, _ = message.sequence
        state = self._admission.view.producers.find(producer)
        return state is not None and epoch == state.epoch and first < state.next

    CHECKS: Final[tuple[Step, ...]] = (
        _writable,
        _target,
        _placement,
        _size,
        _properties,
        _names,
        _key,
        _expiry,
        _extensions,
    )

    # --- steps

    def _priority(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        """Choose the queue by priority, unless the message has an order key or is an import that keeps its queue."""
        if topic is None or not topic.prioritised:
            return
        is_redrive = not batch and message.producer_group.startswith(imports.REDRIVE_PREFIX)  # 0.3 mixes priorities
        if imports.is_import(message.producer_group) and not is_redrive:
            return
        queues = set()
        for each in batch or (message,):
            found = properties.parse(each.properties)
            priority = None if properties.SHARDING_KEY in found else properties.priority_of(found)
            queues.add(message.queue_id if priority is None else min(priority, topic.write_count - 1))
        if len(queues) > 1:
            raise illegal(
                f"all messages in a batch for topic {topic.name} must have the same priority, because a batch goes to "
                "one queue"
            )
        (message.queue_id,) = queues

    def _credit(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        """Apply backpressure, so that producers do not outrun compaction."""
        if topic is not None and topic.compacted:
            self._spend_credit(len(message.body) + len(message.properties) + len(batch or (message,)) * RECORD_BYTES)

    def _note_expiry(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        """Mark a topic at its first message with a time to live. From then on, reads check for expiry."""
        if _EXPIRES not in (message.properties if batch is None else bytes(message.body)) or message.refusal:
            return
        admission, name = self._admission, message.topic.decode()
        if name.startswith(names.DLQ_PREFIX) or admission.view.tables.rows.get(EXPIRING_TOPICS, name):
            return
        if any(expiry_ms(each.properties) for each in batch or (message,)):
            admission.ensure_topic(
                message.topic, default_topic=message.default_topic, default_queues=message.default_queues
            )
            admission.put_ops([EXPIRING_TOPICS.put(name, True), EXPIRING_RETRIES.put(True)])

    def _defer(self, entrance: RequestKind, topic: Topic | None, message: PutMessage, batch: Elements) -> None:
        """Turn the message into a half or delayed message if its properties request that."""
        if entrance.defers and _may_defer(message.properties):
            self._defer_message(message, properties.parse(message.properties))

    STEPS: Final[tuple[Step, ...]] = (_priority, _credit, _note_expiry, _defer)


def _unmarked(raw: bytes, marks: Sequence[bytes]) -> bytes:
    return properties.without(properties.without_spent_delay(raw), *marks)


def _may_defer(raw: bytes) -> bool:
    """Return whether the properties need parsing. Four scans of a short string are cheaper than a parse."""
    return any(map(raw.__contains__, properties.SPECIAL))


def is_deferred(raw: bytes) -> bool:
    """Return whether these properties belong to a delayed or half message."""
    if not _may_defer(raw):
        return False
    found = properties.parse(raw)
    return (
        found.get("TRAN_MSG", "").lower() == "true"
        or found.get("DELAY", "0") not in ("", "0")
        or any(key in found for key in properties.TIMER_KEYS)
    )
