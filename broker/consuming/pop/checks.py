"""Validation of pop requests: names, permissions, queues and limits."""

from __future__ import annotations

from broker.config import BrokerConfig
from broker.consuming.pop.subscription import PopWait, Subscription
from broker.log.leader_view import LeaderView
from broker.log.requests import no_such_queue
from broker.metadata.groups import settings_of
from broker.metadata.topics import Topic
from broker.server.request import Refused
from trimq.message.names import BadName, check_group
from trimq.message.permissions import PERM_READ
from trimq.message.pop import ANY_QUEUE
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.pop import COUNT_MAX, LARGE_COUNT_MAX, PopHeader

__all__ = [
    "COUNT_MAX",
    "INVISIBLE_MAX_MS",
    "check_amount",
    "check_group_name",
    "check_permissions",
    "check_readable",
    "check_wait",
    "topic_of",
]


INVISIBLE_MAX_MS = 12 * 3_600_000
ATTEMPT_MAX = 128


def check_amount(broker: str, header: PopHeader) -> None:
    """Validate the message count and the invisible time. Raises `Refused`."""
    count, invisible_ms = header.max_msg_nums, header.invisible_time
    if header.count_max != -1 and not 1 <= header.count_max <= LARGE_COUNT_MAX:
        raise Refused(
            ResponseCode.INVALID_PARAMETER, f"countMax must be 1 to {LARGE_COUNT_MAX}, got {header.count_max}"
        )
    if not 1 <= count <= COUNT_MAX:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"the broker[{broker}] pop message's num is greater than {COUNT_MAX}: request 1 to {COUNT_MAX}",
        )
    if not 0 < invisible_ms <= INVISIBLE_MAX_MS:
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"invisibleTime must be 1 to {INVISIBLE_MAX_MS} ms, got {invisible_ms}",
        )


def check_group_name(name: str) -> None:
    try:
        check_group(name)
    except BadName as error:
        raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None


def check_wait(view: LeaderView, wait: PopWait) -> None:
    """Raise `Refused` for a pop that can never succeed."""
    if max(len(wait.attempt), len(wait.poller)) > ATTEMPT_MAX:
        raise Refused(ResponseCode.INVALID_PARAMETER, f"attemptId and poller may have at most {ATTEMPT_MAX} characters")
    topic = topic_of(view, wait.topic)
    if not ANY_QUEUE <= wait.queue < topic.read_count:
        raise no_such_queue(wait.topic, wait.queue, topic.read_count, "read queues")


def check_permissions(config: BrokerConfig, view: LeaderView, subscription: Subscription) -> None:
    """Raise `Refused` if an operator has turned off reading, or deleted the consumer group."""
    group = view.tables.groups.by_id.get(subscription.gid)
    if group is None:
        raise Refused(ResponseCode.POLLING_TIMEOUT, "the consumer group was deleted")
    check_readable(config, view, subscription.topic)
    if not settings_of(group.settings).consume_enable:
        raise Refused(ResponseCode.NO_PERMISSION, f"subscription group no permission, {group.name}")


def check_readable(config: BrokerConfig, view: LeaderView, topic: str) -> None:
    """Raise `Refused` unless the topic exists, and neither it nor the broker is closed to consumers."""
    if not config.permission & PERM_READ:
        raise Refused(ResponseCode.NO_PERMISSION, f"the broker[{config.broker_name}] pop message is forbidden")
    if not topic_of(view, topic).perm & PERM_READ:
        raise Refused(ResponseCode.NO_PERMISSION, f"the topic[{topic}] pop message is forbidden (perm)")


def topic_of(view: LeaderView, name: str) -> Topic:
    """Return a topic. Raises `Refused` if it does not exist."""
    info = view.topic(name.encode())
    if info is None:
        raise Refused(
            ResponseCode.TOPIC_NOT_EXIST, f"topic[{name}] not exist, apply first please! (or refresh the route)"
        )
    return info
