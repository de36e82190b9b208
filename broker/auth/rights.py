"""The rights that requests require. Each route declares its own (`broker.server.routes`).

A right is a sequence of needs, all of which must be met. An empty right requires only authentication. A route that
declares no right is admin-only, so a new request is denied by default. If a request identifies its target only by a log
position, the route checks what is known up front and the handler checks the rest (`Access.require`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from broker.accounts import CLUSTER, CREATE, DELETE, GET, GROUP, MANAGE, PUB, SEE, SUB, TOPIC, UPDATE
from broker.metadata.retry_topics import subscribed_topic
from trimq.errors import RecordError
from trimq.message.batch import iter_batch
from trimq.message.lite import BIND_TOPIC
from trimq.message.names import DEFAULT_TOPIC, is_derived
from trimq.message.record import unpack_record
from trimq.wire.body.atomic import decode_atomic
from trimq.wire.body.base import decode_body
from trimq.wire.body.consumer_group import SubscriptionGroupConfig, SubscriptionGroupList
from trimq.wire.body.heartbeat import CheckClientRequest, HeartbeatData, LockRequest
from trimq.wire.body.holds import HoldRequest
from trimq.wire.body.lite import LiteSubscriptionRequest
from trimq.wire.body.pop import BatchAckRequest, QueryAssignmentRequest
from trimq.wire.body.topic_config import CreateTopicList
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command
from trimq.wire.headers.admin import ConsumeStatsHeader


class Need(NamedTuple):
    """A requirement for one of `actions` on every resource of one kind that the request names."""

    kind: str
    actions: Sequence[str]
    names: Sequence[str] | Callable[[Command], Iterable[str]]
    """The ext fields that hold the names (all that are present are checked), or a function that extracts the names."""
    optional: bool = False
    """Whether the need is met if the request names no resource. If false, such a request means all resources."""
    by_fields: Callable[[Command], bool] = lambda command: False
    """If `names` is a function, returns whether its result depends only on the request's topic and group fields."""


Right = tuple[Need, ...]

OPEN: Final[Right] = (Need("", (), ()),)
"""Needs no authentication. The response must reveal nothing about the cluster."""
LOGIN: Final[Right] = ()
ADMIN: Final[Right] = (Need(CLUSTER, (), ()),)
"""Only admins have this right; no policy can grant it."""
INSPECT: Final[Right] = (Need(CLUSTER, (GET,), ()),)
"""Read access to the state and statistics of the whole cluster, for monitoring."""


_READ: Final = Need(TOPIC, (SUB,), ("topic",))
_USE: Final = Need(GROUP, (SUB,), ("consumerGroup",))
_ORIGIN: Final = re.compile(rb"(?:^|\x02)(?:RETRY_TOPIC|__RETRIED_DLQ)\x01([^\x02]+)")


def _is_ordinary_send(command: Command) -> bool:
    return not any(is_derived(command.ext.get(field, "")) for field in ("topic", "b"))


def _claimed_origins(command: Command) -> Iterable[str]:
    """Return the origin topics claimed by messages sent to a retry or dead-letter topic.

    A redrive would store the messages in those topics.
    """
    if _is_ordinary_send(command):
        return ()
    texts = [command.ext.get(field, "").encode(errors="replace") for field in ("properties", "i")]
    with suppress(RecordError):  # not a batch
        texts += [each.properties for each in iter_batch(command.body)] if b"RETR" in command.body else ()
    return {topic.decode(errors="replace") for text in texts for topic in _ORIGIN.findall(text)}


SEND: Final[Right] = (
    Need(TOPIC, (PUB,), ("topic", "b")),
    Need(TOPIC, (SUB,), _claimed_origins, optional=True, by_fields=_is_ordinary_send),
)
"""Both the long and the short field name are checked, whichever the handler reads."""
READ: Final[Right] = (_READ,)
USE: Final[Right] = (_USE,)
CONSUME: Final[Right] = (_READ, _USE)
LEAVE: Final[Right] = (_USE._replace(optional=True),)
SEE_TOPIC: Final[Right] = (Need(TOPIC, SEE, ("topic",)),)
SEE_ROUTE: Final[Right] = (
    Need(TOPIC, SEE, lambda command: {command.ext.get("topic", "")} - {DEFAULT_TOPIC, ""}, optional=True),
)
"""Anyone who may create a topic by sending needs the template's route."""


def _popped_topic(command: Command) -> Iterable[str]:
    return [subscribed_topic(command.ext.get("topic") or "*", command.ext.get("consumerGroup", ""))]


ACK: Final[Right] = (Need(TOPIC, (SUB,), _popped_topic, by_fields=lambda command: True), _USE)
"""Acknowledging a retried message names its retry topic, but requires the right on the topic that was popped."""


def use_group(field: str) -> Right:
    """Return the right to consume as the consumer group named in `field`."""
    return (Need(GROUP, (SUB,), (field,)),)


def see_group(field: str) -> Right:
    """Return the right to read the state of the consumer group named in `field`."""
    return (Need(GROUP, SEE, (field,)),)


def see_progress(field: str) -> Right:
    """Return the right to read the progress, in the request's topic, of the consumer group named in `field`."""
    return (*see_group(field), *SEE_TOPIC)


def _if_marking(field: str) -> Callable[[Command], Iterable[str]]:
    return lambda command: () if command.body in (b"", b"[]") else [command.ext.get(field) or "*"]


REDRIVE_MARKS: Final[Right] = (
    *see_progress("consumerGroup"),
    Need(TOPIC, (SUB,), _if_marking("topic"), optional=True),
    Need(GROUP, (SUB,), _if_marking("consumerGroup"), optional=True),
)
"""Reading redrive marks counts as monitoring. Adding marks requires the rights to consume."""


def _listed_topics(command: Command) -> Iterable[str]:
    return ConsumeStatsHeader.from_ext(command.ext).topics()


CONSUME_STATS: Final[Right] = (*see_group("consumerGroup"), Need(TOPIC, SEE, _listed_topics, optional=True))
"""If the request names no topic, the handler omits the topics that the account may not see."""


def _in_batch(command: Command) -> Iterable[str]:
    return [message.topic for message in decode_atomic(command.body)]


def _heartbeat_groups(command: Command) -> Iterable[str]:
    return [each.groupName for each in HeartbeatData.from_json(command.body).consumerDataSet]


def _heartbeat_topics(command: Command) -> Iterable[str]:
    consumers = HeartbeatData.from_json(command.body).consumerDataSet
    return {each.topic for consumer in consumers for each in consumer.subscriptionDataSet}


def _ack_topics(command: Command) -> Iterable[str]:
    return {each.topic for each in BatchAckRequest.from_json(command.body).acks}


def _ack_groups(command: Command) -> Iterable[str]:
    return {each.group for each in BatchAckRequest.from_json(command.body).acks}


def _locking_group(command: Command) -> Iterable[str]:
    return [LockRequest.from_json(command.body).consumerGroup]


def _locked_topics(command: Command) -> Iterable[str]:
    return {queue.topic for queue in LockRequest.from_json(command.body).mqSet}


def _holding_group(command: Command) -> Iterable[str]:
    return [HoldRequest.from_json(command.body).consumerGroup]


def _held_topics(command: Command) -> Iterable[str]:
    return {change.mq.topic for change in HoldRequest.from_json(command.body).changes}


def _checked_topic(command: Command) -> Iterable[str]:
    return [CheckClientRequest.from_json(command.body).subscriptionData.topic]


def _checked_group(command: Command) -> Iterable[str]:
    return [CheckClientRequest.from_json(command.body).group]


def _assigned_topic(command: Command) -> Iterable[str]:
    return [QueryAssignmentRequest.from_json(command.body).topic]


def _assigned_group(command: Command) -> Iterable[str]:
    return [QueryAssignmentRequest.from_json(command.body).consumerGroup]


SEND_ALL: Final[Right] = (Need(TOPIC, (PUB,), _in_batch),)
CONSUME_ALL: Final[Right] = (Need(TOPIC, (SUB,), _ack_topics), Need(GROUP, (SUB,), _ack_groups))
HEARTBEAT: Final[Right] = (Need(GROUP, (SUB,), _heartbeat_groups, True), Need(TOPIC, (SUB,), _heartbeat_topics, True))
LOCK: Final[Right] = (Need(GROUP, (SUB,), _locking_group), Need(TOPIC, (SUB,), _locked_topics, optional=True))
HOLD: Final[Right] = (Need(GROUP, (SUB,), _holding_group), Need(TOPIC, (SUB,), _held_topics, optional=True))
CHECK: Final[Right] = (Need(TOPIC, (SUB,), _checked_topic), Need(GROUP, (SUB,), _checked_group))
ASSIGN: Final[Right] = (Need(TOPIC, (SUB,), _assigned_topic), Need(GROUP, (SUB,), _assigned_group))


def _configured_topics(command: Command) -> Iterable[str]:
    return [each.topicName for each in decode_body(command.body, CreateTopicList).topicConfigList]


def _group_configs(command: Command) -> Sequence[SubscriptionGroupConfig]:
    if command.code == Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST:
        return decode_body(command.body, SubscriptionGroupList).groupConfigList
    return [SubscriptionGroupConfig.from_json(command.body)]


def _configured_groups(command: Command) -> Iterable[str]:
    return [config.groupName for config in _group_configs(command)]


def _bound_parents(command: Command) -> Iterable[str]:
    changes = [change for config in _group_configs(command) for change in config.attributes.items()]
    return {parent for key, parent in changes if parent and key.lstrip("+-") == BIND_TOPIC}


CREATE_TOPIC: Final[Right] = (Need(TOPIC, (CREATE,), ("topic",)),)
"""As in RocketMQ, `Create` also allows changing the configuration, since one request does both."""


def creates_like_send(command: Command) -> bool:
    """Return whether a request does no more than create a topic as its first send would."""
    is_automatic = command.code == Code.UPDATE_AND_CREATE_TOPIC and command.ext.get("auto") in ("true", "1")
    return is_automatic and not command.ext.get("attributes")


def _changed_topic(command: Command) -> Iterable[str]:
    return () if creates_like_send(command) else [command.ext.get("topic") or "*"]


CREATE_OR_AUTO_CREATE: Final[Right] = (
    Need(TOPIC, (CREATE,), _changed_topic, optional=True),
    Need(TOPIC, (CREATE, PUB), ("topic",)),
)
"""Like `CREATE_TOPIC`, but creating a topic as a send would needs only the right to send."""
CREATE_TOPICS: Final[Right] = (Need(TOPIC, (CREATE,), _configured_topics),)
CREATE_GROUP: Final[Right] = (
    Need(GROUP, (CREATE,), _configured_groups),
    Need(TOPIC, (SUB, CREATE), _bound_parents, optional=True),
)
"""Binding a group to the lite topics of a parent needs the right to read that topic, or to configure it."""
CREATE_GROUPS: Final[Right] = CREATE_GROUP
DELETE_TOPIC: Final[Right] = (Need(TOPIC, (DELETE,), ("topic",)),)
DELETE_GROUP: Final[Right] = (Need(GROUP, (DELETE,), ("groupName",)),)
RESET_OFFSETS: Final[Right] = (Need(GROUP, (UPDATE,), ("group",)), Need(TOPIC, (UPDATE,), ("topic",)))
CLONE_OFFSETS: Final[Right] = (
    *see_group("srcGroup"),
    Need(GROUP, (UPDATE,), ("destGroup",)),
    Need(TOPIC, (UPDATE,), ("topic",)),
)


def is_administrative(right: Right) -> bool:
    """Return whether requests with this right are recorded in the audit trail."""
    return right is ADMIN or any(action in MANAGE for need in right for action in need.actions)


def _lite_topics(command: Command) -> Iterable[str]:
    return {each.topic for each in LiteSubscriptionRequest.from_json(command.body).subscriptionSet}


def _lite_groups(command: Command) -> Iterable[str]:
    return {each.group for each in LiteSubscriptionRequest.from_json(command.body).subscriptionSet}


SUBSCRIBE_LITE: Final[Right] = (Need(TOPIC, (SUB,), _lite_topics), Need(GROUP, (SUB,), _lite_groups))
SEE_PARENT: Final[Right] = (Need(TOPIC, SEE, ("parentTopic",)),)


def _record_topic(command: Command) -> Iterable[str]:
    return [unpack_record(command.body).topic.decode(errors="replace")]


TO_CLIENTS: Final[Mapping[int, Right]] = {
    Code.CHECK_TRANSACTION_STATE: (Need(TOPIC, (PUB,), _record_topic),),
    Code.CONSUME_MESSAGE_DIRECTLY: (Need(TOPIC, (SUB,), _record_topic), _USE),
    Code.RESET_CONSUMER_CLIENT_OFFSET: (_READ, *use_group("group")),
    Code.GET_CONSUMER_STATUS_FROM_CLIENT: (_READ, *use_group("group")),
    Code.GET_CONSUMER_RUNNING_INFO: USE,
    Code.PUSH_REPLY_MESSAGE_TO_CLIENT: LOGIN,
}
"""The rights that a client needs to receive a request from the broker. Other codes are sent only to admins.

The membership change notification (40) needs no entry, because it contains only the name of a consumer group that the
receiver belongs to.
"""

ACCOUNT_CODES: Final = frozenset({*range(50, 54), *range(3001, 3011), int(Code.LIST_AUDIT), int(Code.SET_QUOTAS)})
"""Account requests. They are read-only, or write their own audit record together with the change."""

SET_UP_CODES: Final = ACCOUNT_CODES | {
    Code.GROUP_STATUS,
    Code.CHANGE_GROUP_MEMBERS,
    Code.REMOVE_GROUP,
    Code.PROMOTE_MASTER,
    Code.TRUST_LOG,
    Code.MERGE_CATALOG,
}
"""The requests that a replica group serves while it waits for accounts. All but the status are `destructive`."""

NAME_SERVER: Final[Mapping[int, Right]] = {
    Code.GET_ROUTEINFO_BY_TOPIC: LOGIN,
    Code.GET_BROKER_CLUSTER_INFO: LOGIN,
    Code.GET_KV_CONFIG: LOGIN,
    Code.GET_KVLIST_BY_NAMESPACE: LOGIN,
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: LOGIN,
    Code.GET_TOPICS_BY_CLUSTER: LOGIN,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NS: LOGIN,
    Code.GET_UNIT_TOPIC_LIST: LOGIN,
    Code.GET_HAS_UNIT_SUB_TOPIC_LIST: LOGIN,
    Code.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: LOGIN,
    Code.GET_BROKER_MEMBER_GROUP: LOGIN,
    Code.GET_NAMESRV_CONFIG: ADMIN,
    Code.UPDATE_NAMESRV_CONFIG: ADMIN,
    Code.PUT_KV_CONFIG: ADMIN,
    Code.DELETE_KV_CONFIG: ADMIN,
    Code.WIPE_WRITE_PERM_OF_BROKER: ADMIN,
    Code.ADD_WRITE_PERM_OF_BROKER: ADMIN,
    Code.DELETE_TOPIC_IN_NAMESRV: ADMIN,
    Code.REGISTER_TOPIC_IN_NAMESRV: ADMIN,
    Code.FORGET_GROUP: ADMIN,
    Code.REGISTER_BROKER: ADMIN,
    Code.UNREGISTER_BROKER: ADMIN,
    Code.QUERY_DATA_VERSION: ADMIN,
    Code.BROKER_HEARTBEAT: ADMIN,
}
"""The requests that name servers serve.

Like RocketMQ's, name servers have no account table and do not check these rights yet. Clients sign the requests anyway.
"""
