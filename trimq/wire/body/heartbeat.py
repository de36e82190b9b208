"""Bodies for clients and consumer groups: heartbeat (34), members (38), queue locks (41, 42), subscription check (46).

A heartbeat lists a client's groups and subscriptions. RocketMQ's clients encode it inconsistently. C++ writes enums as
numbers and versions as strings, omits empty sets, and fills `codeSet` with zeros. Go writes hashes as strings and
computes them over UTF-8. Enums are therefore normalized to names, and tags and hashes are recomputed from the
expression, ignoring the sets.
"""

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)

from __future__ import annotations

from typing import Any, Final, Self

from msgspec import UNSET, UnsetType

from trimq.errors import ProtocolError
from trimq.message.tags import EXPRESSION_MAX, tags_code, tags_in
from trimq.wire.body.base import I32, I64, Body, decode_body

__all__ = [
    "CONSUME_FROM",
    "CONSUME_TYPES",
    "MESSAGE_MODELS",
    "MQ",
    "CheckClientRequest",
    "ConsumerData",
    "ConsumerIdList",
    "HeartbeatData",
    "LockRequest",
    "LockResponse",
    "ProducerData",
    "RawSubscription",
    "SubscriptionData",
]

GROUPS_MAX: Final = 1_000
"""The maximum number of consumer and producer groups of one client."""
ALL_SUBSCRIPTIONS_MAX: Final = 16_384
"""The maximum number of subscriptions of one client, across all its groups."""
TAG_TEXT_MAX: Final = 256 << 10
"""The maximum total length of the tag expressions in one heartbeat, since each tag is hashed."""
FILTER_TEXT_MAX: Final = 2 << 20
"""The maximum total length of one client's filters, including SQL92."""
NAME_MAX: Final = 255
"""The maximum length of a group or topic name."""
CLIENT_ID_MAX: Final = 1_024


class ConsumerIdList(Body, frozen=True, kw_only=True):
    """The response to 38. trimq sends the list sorted, although clients sort it again."""

    consumerIdList: list[str] = []


class CheckClientRequest(Body, frozen=True, kw_only=True):
    """The request of 46, which validates a client's subscription."""

    clientId: str = ""
    group: str = ""
    namespace: str | None = None
    subscriptionData: RawSubscription

    @property
    def subscription(self) -> SubscriptionData:
        return self.subscriptionData.clean()


class MQ(Body, frozen=True, kw_only=True, order=True):
    """A queue, as represented in bodies."""

    brokerName: str = ""
    queueId: I32
    topic: str


class LockRequest(Body, frozen=True, kw_only=True):
    """The body of a lock or unlock request."""

    clientId: str
    consumerGroup: str
    mqSet: list[MQ] = []
    onlyThisBroker: bool = False


class LockResponse(Body, frozen=True, kw_only=True):
    lockOKMQSet: list[MQ] = []
    """The requested queues that the client now holds."""


CONSUME_TYPES: Final = ("CONSUME_ACTIVELY", "CONSUME_PASSIVELY", "CONSUME_POP")
MESSAGE_MODELS: Final = ("BROADCASTING", "CLUSTERING")
CONSUME_FROM: Final = (
    "CONSUME_FROM_LAST_OFFSET",
    "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
    "CONSUME_FROM_MIN_OFFSET",
    "CONSUME_FROM_MAX_OFFSET",
    "CONSUME_FROM_FIRST_OFFSET",
    "CONSUME_FROM_TIMESTAMP",
)


class ProducerData(Body, frozen=True, kw_only=True):
    groupName: str


class SubscriptionData(Body, frozen=True, kw_only=True):
    """A consumer's subscription to one topic. Create it with `of`, which fills in the sets."""

    classFilterMode: bool = False
    codeSet: list[int] = []
    expressionType: str = "TAG"
    subString: str = "*"
    subVersion: I64 = 0
    """Increases whenever the subscription or the set of queues changes."""
    tagsSet: list[str] = []
    topic: str

    @classmethod
    def of(cls, topic: str, expression: str = "*", version: int = 0, kind: str = "TAG") -> Self:
        tags = tags_in(expression) if kind == "TAG" and len(expression) <= EXPRESSION_MAX else ()
        return cls(
            codeSet=sorted({tags_code(tag) for tag in tags}),
            expressionType=kind,
            subString=expression or "*",
            subVersion=version,
            tagsSet=sorted(tags),
            topic=topic,
        )


class ConsumerData(Body, frozen=True, kw_only=True):
    """One consumer group of a client, with enums as names."""

    consumeFromWhere: str = "CONSUME_FROM_LAST_OFFSET"
    consumeType: str = "CONSUME_PASSIVELY"
    groupName: str
    messageModel: str = "CLUSTERING"
    stopped: bool | UnsetType = UNSET
    """trimq extension: this member takes no more messages, so it gets no queues, and none waits for its filter."""
    subscriptionDataSet: list[SubscriptionData] = []
    task: str | UnsetType = UNSET
    """trimq extension: the module and name of the function whose jobs this member runs."""
    unitMode: bool = False


class HeartbeatData(Body, frozen=True, kw_only=True):
    clientID: str
    consumerDataSet: list[ConsumerData] = []
    heartbeatFingerprint: I32 = 0
    producerDataSet: list[ProducerData] = []
    withoutSub: bool = False
    """Whether the client omitted its subscriptions, so that its previous ones stay in effect."""

    @classmethod
    def from_json(cls, data: bytes | memoryview) -> Self:
        """Decode and normalize the heartbeat of any client. Raises `ProtocolError`."""
        raw = decode_body(data, _RawHeartbeat)
        raw.check_limits()
        return cls(
            clientID=raw.clientID,
            consumerDataSet=[consumer.clean() for consumer in raw.consumerDataSet or ()],
            heartbeatFingerprint=raw.heartbeatFingerprint or 0,
            producerDataSet=[ProducerData(groupName=p.groupName) for p in raw.producerDataSet or () if p.groupName],
            withoutSub=bool(raw.withoutSub),
        )


class RawSubscription(Body, frozen=True, kw_only=True):
    """A subscription as received, with its sets unparsed."""

    topic: str
    classFilterMode: bool | None = None
    codeSet: Any = None  # Any: not read, see the module docstring
    tagsSet: Any = None
    expressionType: str | None = None
    subString: str | None = None
    subVersion: I64 | None = None

    def clean(self) -> SubscriptionData:
        """Return the subscription with its sets computed from the expression. No expression means all tags."""
        kind = self.expressionType or "TAG"
        return SubscriptionData.of(self.topic, self.subString or "*", self.subVersion or 0, kind)


class _RawConsumer(Body, frozen=True, kw_only=True):
    groupName: str
    consumeFromWhere: str | int | None = None
    consumeType: str | int | None = None
    messageModel: str | int | None = None
    stopped: bool | None = None
    subscriptionDataSet: list[RawSubscription] | None = None
    task: str | None = None
    unitMode: bool | None = None

    def clean(self) -> ConsumerData:
        return ConsumerData(
            consumeFromWhere=_enum(self.consumeFromWhere, CONSUME_FROM, CONSUME_FROM[0]),
            consumeType=_enum(self.consumeType, CONSUME_TYPES, CONSUME_TYPES[1]),
            groupName=self.groupName,
            messageModel=_enum(self.messageModel, MESSAGE_MODELS, MESSAGE_MODELS[1]),
            stopped=self.stopped or UNSET,
            subscriptionDataSet=[each.clean() for each in self.subscriptionDataSet or ()],
            task=self.task[:NAME_MAX] if self.task else UNSET,
            unitMode=bool(self.unitMode),
        )


class _RawProducer(Body, frozen=True, kw_only=True):
    groupName: str | None = None


class _RawHeartbeat(Body, frozen=True, kw_only=True):
    clientID: str
    consumerDataSet: list[_RawConsumer] | None = None
    heartbeatFingerprint: I32 | None = None
    producerDataSet: list[_RawProducer] | None = None
    withoutSub: bool | None = None

    def check_limits(self) -> None:
        """Raise `ProtocolError` if the heartbeat exceeds a limit. Runs before any expression is parsed."""
        consumers, producers = self.consumerDataSet or [], self.producerDataSet or []
        if len(consumers) + len(producers) > GROUPS_MAX:
            raise ProtocolError(f"a client may belong to at most {GROUPS_MAX} groups")
        subscriptions = [each for consumer in consumers for each in consumer.subscriptionDataSet or ()]
        if len(subscriptions) > ALL_SUBSCRIPTIONS_MAX:
            raise ProtocolError(f"a client may have at most {ALL_SUBSCRIPTIONS_MAX} subscriptions")
        if len(self.clientID) > CLIENT_ID_MAX:
            raise ProtocolError(f"a client id may have at most {CLIENT_ID_MAX} characters")
        names = [each.groupName for each in consumers] + [each.groupName or "" for each in producers]
        names += [name for each in subscriptions for name in (each.topic, each.expressionType or "")]
        if max(map(len, names), default=0) > NAME_MAX:
            raise ProtocolError(f"the name of a group or topic may have at most {NAME_MAX} characters")
        tags = [len(each.subString or "") for each in subscriptions if each.expressionType != "SQL92"]
        if max(tags, default=0) > EXPRESSION_MAX or sum(tags) > TAG_TEXT_MAX:
            raise ProtocolError(
                f"a tag expression may have at most {EXPRESSION_MAX} characters, and all of them together "
                f"{TAG_TEXT_MAX}"
            )


def _enum(value: str | int | None, names: tuple[str, ...], default: str) -> str:
    """Return the name of an enum value that is given as a name, an ordinal, or an ordinal in a string."""
    if value is None or value == "":
        return default
    if isinstance(value, str):
        if value in names:
            return value
        value = int(value) if value.isascii() and value.isdigit() and len(value) < 4 else -1
    if 0 <= value < len(names):
        return names[value]
    raise ProtocolError(f"heartbeat: {value!r} is not one of {', '.join(names)}")
