"""Conversion of topics and consumer groups between their log and wire formats."""

from __future__ import annotations

from broker.metadata.groups import (
    DEFAULTS,
    KEYS,
    PRIORITY_FACTOR,
    RETRY_DELAYS,
    RETRY_LIMIT_SET,
    GroupInfo,
    retry_policy,
    settings_of,
)
from broker.metadata.lite import GROUP_ATTRIBUTES
from broker.metadata.ops import Scalar
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.replication.base import Replicator
from trimq.wire.body.base import UNSET
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.retry import GroupRetryPolicy
from trimq.wire.body.route import DataVersion
from trimq.wire.body.topic_config import TopicConfig

__all__ = ["ATTRIBUTES", "data_version", "group_config", "group_scalars", "topic_config"]

ATTRIBUTES = (PRIORITY_FACTOR, *GROUP_ATTRIBUTES)
"""The attributes of a consumer group."""


def data_version(state: GroupState, replicator: Replicator, since: int | None = None) -> DataVersion:
    """Return the topic table's version: the term, the index of the last topic change, and a log time (default: now)."""
    return DataVersion(
        counter=state.topics_changed,
        stateVersion=replicator.role.term,
        timestamp=max(state.log_time if since is None else since, 0),
    )


def topic_config(info: Topic) -> TopicConfig:
    return TopicConfig(
        attributes=dict(info.attributes),
        order=info.order,
        perm=info.perm,
        readQueueNums=info.read_queues,
        topicFilterType="MULTI_TAG" if info.filter_type else "SINGLE_TAG",
        topicName=info.name,
        topicSysFlag=info.sys_flag,
        writeQueueNums=info.write_queues,
    )


def group_config(info: GroupInfo) -> SubscriptionGroupConfig:
    settings, policy = settings_of(info.settings), retry_policy(info.settings)
    return SubscriptionGroupConfig(
        attributes={key: str(value) for key, value in info.settings.items() if key in ATTRIBUTES},
        brokerId=settings.broker_id,
        consumeBroadcastEnable=settings.consume_broadcast_enable,
        consumeEnable=settings.consume_enable,
        consumeFromMinEnable=settings.consume_from_min_enable,
        consumeMessageOrderly=settings.consume_message_orderly,
        consumeTimeoutMinute=settings.consume_timeout_minute,
        groupName=info.name,
        groupRetryPolicy=UNSET if policy.delays is None else GroupRetryPolicy.of(policy),
        groupSysFlag=settings.group_sys_flag,
        notifyConsumerIdsChangedEnable=settings.notify_consumer_ids_changed_enable,
        retryMaxTimes=settings.retry_max_times,
        retryMaxTimesSet=RETRY_LIMIT_SET in info.settings or UNSET,
        retryQueueNums=settings.retry_queue_nums,
        whichBrokerWhenConsumeSlowly=settings.which_broker_when_consume_slowly,
    )


def group_scalars(config: SubscriptionGroupConfig, known: GroupInfo | None) -> dict[str, Scalar]:
    """Return a group's configuration as the log stores it: every known key, with booleans as 0 or 1.

    Any other settings of the `known` group are preserved.
    """
    kept = dict(known.settings) if known is not None else {}
    for change, value in config.attributes.items():
        name = change.lstrip("+-")
        if change.startswith("-"):
            kept.pop(name, None)
        else:
            kept[name] = int(value) if name == PRIORITY_FACTOR else value
    if config.groupRetryPolicy:
        policy = config.retry_policy()
        kept.pop(RETRY_DELAYS, None)
        if policy.delays is not None:
            kept[RETRY_DELAYS] = GroupRetryPolicy.of(policy).to_json().decode()
    kept.pop(RETRY_LIMIT_SET, None)
    if config.retryMaxTimesSet and config.retryMaxTimes == DEFAULTS.retry_max_times:
        kept[RETRY_LIMIT_SET] = 1
    return kept | {key: int(getattr(config, key)) for key in KEYS}
