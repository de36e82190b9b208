"""Names of topics and groups: what is allowed, what is reserved, and the names derived from them.

A name is 1 to 127 bytes (groups 120; retry and dead-letter topics 255) of ASCII letters, digits, `-`, `_`, `%` and `|`:
RocketMQ's rule. A pop retry topic, `%RETRY%group+topic`, is the only name with a `+`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from trimq.errors import BadName

__all__ = [
    "DEFAULT_TOPIC",
    "DLQ_PREFIX",
    "LOGICAL_GROUP",
    "MAX_GROUP_BYTES",
    "MAX_TOPIC_BYTES",
    "QUARANTINE_GROUP",
    "RESERVED_TOPICS",
    "RETRY_PREFIX",
    "TRANSIT_TOPIC",
    "BadName",
    "check_group",
    "check_name",
    "check_pattern",
    "check_topic",
    "dlq_topic",
    "group_of_retry",
    "holds_work",
    "is_derived",
    "is_reserved",
    "is_system_group",
    "is_system_topic",
    "is_users_topic",
    "owned_by",
    "pop_retry_owners",
    "reply_topic",
    "retry_topic",
]

LOGICAL_GROUP: Final = "__syslo__global__"
"""Stands for the replica group in the name of a logical queue, wherever that is at the moment."""
TRANSIT_TOPIC: Final = "rmq_sys_transit"
"""Holds what came due or was committed after its logical queue had moved, until the new home has it."""
QUARANTINE_GROUP: Final = "TRIMQ_QUARANTINE"
"""Its dead letters are the messages that a broker could not deliver to their topic. It has no consumers."""
RETRY_PREFIX: Final = "%RETRY%"
DLQ_PREFIX: Final = "%DLQ%"
DEFAULT_TOPIC: Final = "TBW102"
"""The template from which topics are created by a first send."""

MAX_TOPIC_BYTES: Final = 127
MAX_DERIVED_BYTES: Final = 255
MAX_GROUP_BYTES: Final = 120

RESERVED_TOPICS: Final[frozenset[str]] = frozenset(
    {
        "SCHEDULE_TOPIC_XXXX",
        "RMQ_SYS_TRANS_HALF_TOPIC",
        "RMQ_SYS_TRANS_OP_HALF_TOPIC",
        "TRANS_CHECK_MAX_TIME_TOPIC",
        "SELF_TEST_TOPIC",
        "OFFSET_MOVED_EVENT",
        "rmq_sys_wheel_timer",
        TRANSIT_TOPIC,
    }
)
"""Topics that only the broker writes."""

_SYSTEM_TOPICS: Final[frozenset[str]] = RESERVED_TOPICS | {DEFAULT_TOPIC, "BenchmarkTest", "RMQ_SYS_TRACE_TOPIC"}

_SYSTEM_GROUPS: Final[frozenset[str]] = frozenset(
    {
        "TOOLS_CONSUMER",
        "FILTERSRV_CONSUMER",
        "SELF_TEST_C_GROUP",
        "SELF_TEST_P_GROUP",
        "CID_ONS-HTTP-PROXY",
        "CID_ONSAPI_PULL",
        "CID_ONSAPI_PERMISSION",
        "CID_ONSAPI_OWNER",
    }
)

_LEGAL: Final = re.compile(r"[%|a-zA-Z0-9_-]+", re.ASCII)


def check_topic(name: str) -> str:
    """Return the name if a topic may have it, else raise `BadName` saying what is wrong."""
    group, plus, topic = name.removeprefix(RETRY_PREFIX).partition("+")
    if plus and name.startswith(RETRY_PREFIX):
        check_group(group)
        _check(topic, "topic", MAX_DERIVED_BYTES - len(retry_topic(group)) - 1)
        return name
    limit = MAX_DERIVED_BYTES if is_derived(name) else MAX_TOPIC_BYTES
    return _check(name, "topic", limit)


def check_group(name: str) -> str:
    """Return the name if a consumer or producer group may have it, else raise `BadName`."""
    return _check(name, "group", MAX_GROUP_BYTES)


def check_name(name: str, what: str) -> str:
    """The same for other things that users name: a schedule, a cut."""
    return _check(name, what, MAX_GROUP_BYTES)


def check_pattern(pattern: str) -> str:
    """The same for a topic's name in which `*` stands for any characters."""
    if len(pattern) > MAX_TOPIC_BYTES or _LEGAL.fullmatch(pattern.replace("*", "_")) is None:
        raise BadName(f"the pattern {pattern[:MAX_TOPIC_BYTES]!r} is not a topic's name with * for any characters")
    return pattern


def _check(name: str, what: str, limit: int) -> str:
    if not name.strip():
        raise BadName(f"the {what} name is empty")
    if len(name) > limit:
        raise BadName(f"the {what} name {name[:40]!r}... has {len(name)} characters, at most {limit} are allowed")
    if _LEGAL.fullmatch(name) is None:
        bad = next(ch for ch in name if _LEGAL.fullmatch(ch) is None)
        raise BadName(f"the {what} name {name!r} contains {bad!r}", advice="use letters, digits, '-', '_', '%' and '|'")
    return name


def is_derived(topic: str) -> bool:
    """Whether this is a retry or dead-letter topic: it belongs to a consumer group."""
    return topic.startswith((RETRY_PREFIX, DLQ_PREFIX))


def is_reserved(topic: str) -> bool:
    """Whether clients must not send to this topic."""
    return topic in RESERVED_TOPICS


def is_system_topic(topic: str) -> bool:
    """Whether the broker itself owns this topic, so that tools hide it and nobody may change it."""
    return topic in _SYSTEM_TOPICS or topic.startswith("rmq_sys_")


def is_system_group(group: str) -> bool:
    return group in _SYSTEM_GROUPS or group.startswith("CID_RMQ_SYS_")


def retry_topic(group: str, topic: str = "") -> str:
    """The topic that holds a consumer group's retries; with `topic`, those of its pops of that topic."""
    return f"{RETRY_PREFIX}{group}+{topic}" if topic else RETRY_PREFIX + group


def reply_topic(cluster: str) -> str:
    """Where replies to requests of a cluster go."""
    return f"{cluster}_REPLY_TOPIC"


def dlq_topic(group: str) -> str:
    """Where messages end that a consumer group gave up on."""
    return DLQ_PREFIX + group


def group_of_retry(topic: str) -> str | None:
    """The consumer group of a retry topic, or None for any other topic."""
    return owned_by(topic) if topic.startswith(RETRY_PREFIX) else None


def owned_by(topic: str) -> str | None:
    """The consumer group of a retry or dead-letter topic, or None for any other topic."""
    for prefix in (RETRY_PREFIX, DLQ_PREFIX):
        if topic.startswith(prefix):
            return topic.removeprefix(prefix).partition("+")[0]
    return None


def pop_retry_owners(topic: str, groups: Iterable[str]) -> list[tuple[str, str]]:
    """Each (consumer group, topic) whose pop retries may have this name.

    `%RETRY%group+topic` has one reading. `%RETRY%group_topic` has one for each of `groups` that fits.
    """
    name = topic.removeprefix(RETRY_PREFIX)
    if name == topic:
        return []
    group, plus, origin = name.partition("+")
    if plus:
        return [(group, origin)]
    return [(group, name[len(group) + 1 :]) for group in groups if name.startswith(f"{group}_")]


def holds_work(topic: str, cluster: str, broker_name: str) -> bool:
    """Whether an application waits for this topic's messages: its own topics, their retries and dead letters."""
    return not (is_system_topic(topic) or is_reserved(topic) or topic in (cluster, broker_name, reply_topic(cluster)))


def is_users_topic(topic: str, cluster: str, broker_name: str) -> bool:
    """Whether this topic is neither the system's nor a consumer group's."""
    return holds_work(topic, cluster, broker_name) and not is_derived(topic)
