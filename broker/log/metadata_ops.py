"""The metadata ops that the leader writes to create topics and consumer groups, and the validation of ops.

Ids are assigned here from the leader's view, in the same step that adds the op to the open batch, so an id is never
assigned twice. Topics and consumer groups are created on first use, as in RocketMQ: ordinary topics from the template
topic TBW102, retry and dead-letter topics without a template.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from broker.accounts import Account
from broker.log.requests import Refused
from broker.metadata.accounts import AccountPut
from broker.metadata.directory import HEADER, Share, shares_elsewhere
from broker.metadata.groups import KEPT_GROUPS_COUNT, Groups
from broker.metadata.ops import (
    LEVEL_7,
    LEVEL_8,
    LEVEL_OF,
    ConfigPut,
    GroupDel,
    GroupPut,
    Op,
    Reset,
    Scalar,
    TopicDel,
    TopicPut,
)
from broker.metadata.retry_topics import named_owner
from broker.metadata.row_kinds import DELETED_TASKS, DELETED_TOPICS
from broker.metadata.settings import check_setting
from broker.metadata.tables import Overlaid
from broker.metadata.topic_rules import change_conflict
from broker.metadata.topics import Origin, Topics, op_for, topic_of
from trimq.message.names import FROM_DIRECTORY, QUARANTINE_GROUP, is_derived, is_retry, retry_topic
from trimq.message.permissions import PERM_INHERIT, PERM_READ_WRITE
from trimq.wire.body.quotas import LEVEL_8_QUOTAS
from trimq.wire.body.topic_config import KEEP_FOR_GROUP
from trimq.wire.codes import ResponseCode
from trimq.wire.reasons import Reason

__all__ = [
    "TEMPLATE_TOPIC",
    "CreationRules",
    "automatic_topic",
    "check_ops",
    "create_group",
    "create_topic",
    "topic_change",
    "with_deleted_ids",
    "with_resets",
]

log = logging.getLogger(__name__)

TEMPLATE_TOPIC: Final = b"TBW102"
TOPICS_MAX: Final = 250_000
"""Beyond this, only the retry and dead-letter topics of consumer groups are created, so that consuming continues."""
GROUPS_MAX: Final = 100_000
_DEAD: Final = "%DLQ%"
UNIT: Final = 1
UNIT_RETRY: Final = 2
"""Bits of a topic's sys flag (RocketMQ's TopicSysFlag) for topics created in unit mode. Name servers list them apart.
"""


@dataclass(frozen=True, slots=True)
class CreationRules:
    """The rules for creating topics and consumer groups automatically."""

    auto_create_topic: bool = True
    auto_create_group: bool = True
    default_queues: int = 8
    """The maximum number of queues of an auto-created topic, unless a template topic sets it."""


DELETED_IDS_MAX = 64


def create_topic(
    tables: Overlaid,
    rules: CreationRules,
    name: bytes,
    default_topic: bytes,
    default_queues: int,
    *,
    unit: bool = False,
) -> TopicPut:
    """Return the op that creates a topic for its first message. Raises `Refused` if that is not allowed."""
    text = name.decode()
    if is_retry(text):
        group, topic = named_owner(text)
        if tables.groups.get(group) is None:
            raise Refused(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"consumer group {group!r} does not exist")
        if topic and tables.topics.get(topic.encode()) is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"topic {topic!r} does not exist, so it has no retries")
        return _new(tables, text, 1, PERM_READ_WRITE, UNIT_RETRY if unit else 0)
    if text.startswith(_DEAD):
        group = text.removeprefix(_DEAD)
        if tables.groups.get(group) is None and group != QUARANTINE_GROUP:
            if not rules.auto_create_group:
                raise Refused(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, f"consumer group {group!r} does not exist")
            _check_topic_room(tables.topics, text)
        return _new(tables, text, 1, PERM_READ_WRITE)
    put = automatic_topic(tables, rules, text, default_topic, default_queues, unit=unit)
    log.info(
        "creating a topic automatically for a send (set autoCreateTopicEnable=false to prevent this)",
        extra={"topic": text},
    )
    if tables.rows.single(HEADER) is not None:
        tables.topics.spreading[text] = Origin.SEND
    return put


def automatic_topic(
    tables: Overlaid, rules: CreationRules, text: str, default_topic: bytes, default_queues: int, *, unit: bool = False
) -> TopicPut:
    """Return what an application's topic would be if it were created automatically. Raises `Refused`."""
    elsewhere = shares_elsewhere(tables.rows, text)
    if default_topic == FROM_DIRECTORY.encode():
        if not elsewhere:
            remark = f"this replica group has yet to get topic {text!r} from the directory: try again"
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, remark)
        default_topic = TEMPLATE_TOPIC
    template = tables.topics.get(default_topic or TEMPLATE_TOPIC)
    usable = default_topic in (b"", TEMPLATE_TOPIC) if template is None else bool(template.perm & PERM_INHERIT)
    if not rules.auto_create_topic or not usable:
        raise Refused(
            ResponseCode.TOPIC_NOT_EXIST,
            f"topic {text!r} does not exist and cannot be created automatically; create it first (updateTopic)",
        )
    if elsewhere:
        group = min(elsewhere)
        raise Refused(
            ResponseCode.TOPIC_NOT_EXIST,
            f"topic {text!r} is {elsewhere[group].kind or 'stored'} in replica group {group} and cannot be created "
            "here automatically; start that replica group if it is down, or create the topic here (updateTopic)",
        )
    _check_topic_room(tables.topics, text)
    most, perm = (rules.default_queues, PERM_READ_WRITE | PERM_INHERIT) if template is None else (
        template.write_queues, template.perm,
    )  # fmt: skip
    task = dict(tables.rows.single(DELETED_TASKS) or ()).get(text)
    if task is not None and tables.groups.get(task.attributes[KEEP_FOR_GROUP]) is not None:
        return op_for(None, replace(task.put(text), tid=tables.topics.highest + 1, perm=perm & ~PERM_INHERIT))
    return _new(tables, text, max(1, min(default_queues, most)), perm & ~PERM_INHERIT, UNIT if unit else 0)


def topic_change(
    tables: Overlaid,
    name: str,
    *,
    read_queues: int,
    write_queues: int,
    perm: int = PERM_READ_WRITE,
    filter_type: int = 0,
    sys_flag: int = 0,
    order: bool = False,
    attributes: Mapping[str, str] | None = None,
) -> TopicPut:
    """Return the op that creates a topic or updates it to these settings."""
    known = tables.topics.get(name.encode())
    if known is None:
        _check_topic_room(tables.topics, name)
        tables.topics.spreading.pop(name, None)
    tid = tables.topics.highest + 1 if known is None else known.tid
    settings = TopicPut(
        tid, name, read_queues, write_queues, perm, filter_type, sys_flag, order, dict(attributes or {})
    )
    put = op_for(known, settings)
    if reason := change_conflict(known, topic_of(put)):
        raise Refused(ResponseCode.INVALID_PARAMETER, reason)
    return put


def with_resets(tables: Overlaid, ops: Sequence[Op], readers_of: Callable[[str], Sequence[str]]) -> Sequence[Op]:
    """Return the ops, followed by resets that move the running consumers of a recreated topic to its start.

    Those consumers still hold offsets of the deleted topic. RocketMQ's protocol has no topic id, but its clients follow
    a reset, which also fences their stale commits.
    """
    topics, resets = tables.topics, list[Op]()
    for op in ops:
        if isinstance(op, TopicPut) and op.tid not in topics.by_id and op.name.encode() in topics.deleted:
            rows = [(op.tid, queue, 0) for queue in topic_of(op).writable_queues]
            groups = filter(None, map(tables.groups.get, readers_of(op.name))) if rows else ()
            resets += [Reset(group.gid, rows, "topic recreated") for group in groups]
    return [*ops, *resets] if resets else ops


def with_deleted_ids(tables: Overlaid, ops: Sequence[Op]) -> Sequence[Op]:
    """Return ops that delete topics, followed by those that remember their ids, and the settings of tasks."""
    deleted = [topic for op in ops if isinstance(op, TopicDel) and (topic := tables.topics.by_id.get(op.tid))]
    if any(isinstance(op, GroupDel) for op in ops):  # its retries and dead letters are nobody's jobs
        deleted = [topic for topic in deleted if not is_derived(topic.name)]
    if not deleted or tables.settings.feature_level < LEVEL_8:
        return ops
    ids = (*(tables.rows.single(DELETED_TOPICS) or ()), *((topic.name, topic.tid) for topic in deleted))
    known = tables.rows.single(DELETED_TASKS) or ()
    tasks = dict(known)
    for topic in deleted:
        tasks.pop(topic.name, None)
        if KEEP_FOR_GROUP in topic.attributes and not topic.renumbers:
            tasks[topic.name] = Share(topic.read_queues, topic.write_queues, topic.perm, attributes=topic.attributes)
    kept = tuple(tasks.items())[-DELETED_IDS_MAX:]
    return [*ops, DELETED_TOPICS.put(ids[-DELETED_IDS_MAX:]), *([DELETED_TASKS.put(kept)] if kept != known else ())]


def create_group(
    tables: Overlaid,
    name: str,
    settings: Mapping[str, Scalar] | None = None,
    *,
    retry_queues: int = 1,
    unit: bool = False,
) -> list[Op]:
    """Return the ops that create a consumer group and its retry topic, or update it to these settings."""
    known = tables.groups.get(name)
    if known is None and name not in tables.groups.retired:
        _check_group_room(tables.groups, name)
    gid = tables.groups.next_id(name) if known is None else known.gid
    ops: list[Op] = [GroupPut(gid, name, dict(settings or {}))]
    retry = retry_topic(name)
    if retry_queues and tables.topics.get(retry.encode()) is None:
        ops.append(_new(tables, retry, retry_queues, PERM_READ_WRITE, UNIT_RETRY if unit else 0))
    return ops


def check_ops(ops: Sequence[Op], feature_level: int) -> None:
    """Raise `Refused` unless all of the ops may be written to this replica group's log."""
    for op in ops:
        if LEVEL_OF[op.code] > feature_level:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"op {op.code} needs feature level {LEVEL_OF[op.code]}, but the replica group is at level "
                f"{feature_level}",
            )
        if isinstance(op, AccountPut):
            _check_quotas(op.account, feature_level)
        if isinstance(op, ConfigPut):
            try:
                check_setting(op.key, op.value)
            except ValueError as problem:
                raise Refused(ResponseCode.INVALID_PARAMETER, str(problem)) from None


def _check_quotas(account: Account, feature_level: int) -> None:
    later = [quota for quota, _ in account.quotas if quota in LEVEL_8_QUOTAS]
    needed = LEVEL_8 if later else LEVEL_7
    if account.quotas and feature_level < needed:
        which = f" ({', '.join(later)})" if later else ""
        raise Refused(
            ResponseCode.INVALID_PARAMETER,
            f"quotas of {account.name}{which} need feature level {needed}: upgrade all replicas, and remove "
            "maxFeatureLevel",
            Reason.LEVEL_TOO_LOW.ext,
        )


def _check_topic_room(topics: Topics, name: str) -> None:
    if topics.highest >= TOPICS_MAX and len(topics.by_id) >= TOPICS_MAX:
        raise _full("topic", name, TOPICS_MAX, "delete some")


def _check_group_room(groups: Groups, name: str) -> None:
    if groups.highest >= GROUPS_MAX and len(groups.by_id) + len(groups.retired) >= GROUPS_MAX:
        raise _full("consumer group", name, GROUPS_MAX, f"delete some. {KEPT_GROUPS_COUNT}")


def _full(what: str, name: str, limit: int, advice: str) -> Refused:
    return Refused(
        ResponseCode.INVALID_PARAMETER,
        f"{what} {name!r} cannot be created: this replica group has reached its limit of {limit:,} {what}s; {advice}",
    )


def _new(tables: Overlaid, name: str, queues: int, perm: int, sys_flag: int = 0) -> TopicPut:
    return TopicPut(tables.topics.highest + 1, name, queues, queues, perm, sys_flag=sys_flag)
