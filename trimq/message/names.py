"""Validation of topic and group names, and the reserved and derived names.

As in RocketMQ, a name is 1 to 127 bytes (120 for groups, 255 for retry and dead-letter topics) of ASCII letters,
digits, `-`, `_`, `%` and `|`. Only a pop retry topic, `%RETRY%group+topic`, contains a `+`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from trimq.errors import BadName

__all__ = [
    "ANONYMOUS",
    "DEFAULT_TOPIC",
    "DLQ_PREFIX",
    "FROM_DIRECTORY",
    "GIVEN_UP_TOPIC",
    "HALF_TOPIC",
    "LOGICAL_GROUP",
    "MAX_GROUP_BYTES",
    "MAX_TOPIC_BYTES",
    "NOTES_TOPIC",
    "OUTBOX_GROUP",
    "QUARANTINE_GROUP",
    "RESERVED_TOPICS",
    "RESULTS_SUFFIX",
    "RETRY_PREFIX",
    "TIMER_TOPIC",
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
    "is_percent_encoded",
    "is_reserved",
    "is_retry",
    "is_system_group",
    "is_system_topic",
    "is_users_topic",
    "legacy_retry_topic",
    "owned_by",
    "pop_retry_owners",
    "popped_topic",
    "reply_topic",
    "retry_topic",
    "split_retry",
]

LOGICAL_GROUP: Final = "__syslo__global__"
"""The placeholder broker name of a logical queue, whichever replica group currently owns it."""
TIMER_TOPIC: Final = "rmq_sys_wheel_timer"
OUTBOX_GROUP: Final = "TRIMQ_OUTBOX"
"""The producer group of outbox relays."""
GIVEN_UP_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
TRANSIT_TOPIC: Final = "rmq_sys_transit"
"""Holds messages that came due or were committed after their logical queue moved, until the new owner has them."""
NOTES_TOPIC: Final = "rmq_sys_job_notes"
"""Holds the failures and cancellations of jobs."""
QUARANTINE_GROUP: Final = "TRIMQ_QUARANTINE"
"""A consumer group without consumers. Its dead letters are the messages that a broker could not deliver to their topic.
"""
ANONYMOUS: Final = "TRIMQ_PULL"
"""The consumer group named in the pulls of a consumer that has none. It has no members and no subscriptions."""
RETRY_PREFIX: Final = "%RETRY%"
DLQ_PREFIX: Final = "%DLQ%"
RESULTS_SUFFIX: Final = "-results"
"""Ends the topic of a task's results, and the consumer group that reports its dead letters there."""
DEFAULT_TOPIC: Final = "TBW102"
"""The template for topics that are auto-created by their first send."""
FROM_DIRECTORY: Final = "%DIRECTORY%"
"""In place of a send's template: the topic exists, so a replica group that lacks it is about to get it."""

MAX_TOPIC_BYTES: Final = 127
MAX_DERIVED_BYTES: Final = 255
MAX_GROUP_BYTES: Final = 120

RESERVED_TOPICS: Final[frozenset[str]] = frozenset(
    {
        "SCHEDULE_TOPIC_XXXX",
        HALF_TOPIC,
        "RMQ_SYS_TRANS_OP_HALF_TOPIC",
        GIVEN_UP_TOPIC,
        "SELF_TEST_TOPIC",
        "OFFSET_MOVED_EVENT",
        TIMER_TOPIC,
        TRANSIT_TOPIC,
        NOTES_TOPIC,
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
_FIRST_ESCAPE: Final = re.compile(r"[^%]+%(2[ABCEF]|3[A-F]|[57][B-E]|[C-F][0-9A-F]%|(2\d|40|60)(?!\d))")


def check_topic(name: str) -> str:
    """Validate and return a topic name. Raises `BadName`."""
    group, plus, topic = name.removeprefix(RETRY_PREFIX).partition("+")
    if plus and name.startswith(RETRY_PREFIX):
        check_group(group)
        _check(topic, "topic", MAX_DERIVED_BYTES - len(retry_topic(group)) - 1)
        return name
    limit = MAX_DERIVED_BYTES if is_derived(name) else MAX_TOPIC_BYTES
    return _check(name, "topic", limit)


def check_group(name: str) -> str:
    """Validate and return a consumer or producer group name. Raises `BadName`."""
    return _check(name, "group", MAX_GROUP_BYTES)


def check_name(name: str, what: str) -> str:
    """Validate and return the name of another object, such as a schedule or a savepoint. Raises `BadName`."""
    return _check(name, what, MAX_GROUP_BYTES)


def check_pattern(pattern: str) -> str:
    """Validate and return a topic pattern, in which `*` matches any characters. Raises `BadName`."""
    if len(pattern) > MAX_TOPIC_BYTES or _LEGAL.fullmatch(pattern.replace("*", "_")) is None:
        raise BadName(f"invalid pattern {pattern[:MAX_TOPIC_BYTES]!r}: expected a topic name, with * as a wildcard")
    return pattern


def _check(name: str, what: str, limit: int) -> str:
    if not name.strip():
        raise BadName(f"the {what} name is empty")
    if len(name) > limit:
        raise BadName(f"the {what} name {name[:40]!r}... has {len(name)} characters, over the limit of {limit}")
    if _LEGAL.fullmatch(name) is None:
        bad = next(ch for ch in name if _LEGAL.fullmatch(ch) is None)
        raise BadName(f"the {what} name {name!r} contains {bad!r}", advice="use letters, digits, '-', '_', '%' and '|'")
    return name


def is_derived(topic: str) -> bool:
    """Return whether this is a consumer group's retry or dead-letter topic."""
    return topic.startswith((RETRY_PREFIX, DLQ_PREFIX))


def is_percent_encoded(name: str) -> bool:
    """Return whether the first `%` encodes punctuation or a non-ASCII character, as in Celery's `mail%2Ehigh`.

    Before three digits, as in `live%2024`, it is taken for the end of a namespace.
    """
    return _FIRST_ESCAPE.match(name) is not None


def is_reserved(topic: str) -> bool:
    """Return whether clients are forbidden to send to this topic."""
    return topic in RESERVED_TOPICS


def is_system_topic(topic: str) -> bool:
    """Return whether the broker owns this topic. Tools hide system topics, and clients cannot change them."""
    return topic in _SYSTEM_TOPICS or topic.startswith("rmq_sys_")


def is_system_group(group: str) -> bool:
    return group in _SYSTEM_GROUPS or group.startswith("CID_RMQ_SYS_")


def retry_topic(group: str, topic: str = "") -> str:
    """Return the name of a consumer group's retry topic or, given `topic`, of its pop retry topic for that topic."""
    return f"{RETRY_PREFIX}{group}+{topic}" if topic else RETRY_PREFIX + group


def legacy_retry_topic(group: str, topic: str) -> str:
    """Return RocketMQ's ambiguous name for a pop retry topic. Acknowledgements use it, and early releases stored it."""
    return f"{RETRY_PREFIX}{group}_{topic}"


def is_retry(topic: str) -> bool:
    """Return whether this is a retry topic of any kind."""
    return topic.startswith(RETRY_PREFIX)


def split_retry(name: str) -> tuple[str, str]:
    """Return the arguments of `retry_topic` for a retry topic's name. A legacy name reads as a group's own."""
    group, _, topic = name.removeprefix(RETRY_PREFIX).partition("+")
    return group, topic


def popped_topic(name: str) -> str:
    """Return the topic in a name of the form `%RETRY%group+topic`, or "" for any other name."""
    return split_retry(name)[1] if is_retry(name) else ""


def reply_topic(cluster: str) -> str:
    """Return the name of a cluster's topic for request-reply responses."""
    return f"{cluster}_REPLY_TOPIC"


def dlq_topic(group: str) -> str:
    """Return the name of a consumer group's dead-letter topic."""
    return DLQ_PREFIX + group


def group_of_retry(topic: str) -> str | None:
    """Return the consumer group of a retry topic, or None for any other topic."""
    return owned_by(topic) if is_retry(topic) else None


def owned_by(topic: str) -> str | None:
    """Return the consumer group of a retry or dead-letter topic, or None for any other topic."""
    for prefix in (RETRY_PREFIX, DLQ_PREFIX):
        if topic.startswith(prefix):
            return topic.removeprefix(prefix).partition("+")[0]
    return None


def pop_retry_owners(topic: str, groups: Iterable[str]) -> list[tuple[str, str]]:
    """Return every (consumer group, topic) whose pop retry topic could have this name.

    `%RETRY%group+topic` is unambiguous. `%RETRY%group_topic` has one candidate for each of `groups` that matches.
    """
    if not is_retry(topic):
        return []
    name, origin = split_retry(topic)
    if origin:
        return [(name, origin)]
    return [(group, name[len(group) + 1 :]) for group in groups if name.startswith(f"{group}_")]


def holds_work(topic: str, cluster: str, broker_name: str) -> bool:
    """Return whether the topic holds application messages, including their retries and dead letters."""
    return not (is_system_topic(topic) or is_reserved(topic) or topic in (cluster, broker_name, reply_topic(cluster)))


def is_users_topic(topic: str, cluster: str, broker_name: str) -> bool:
    """Return whether the topic is a user topic, rather than a system, retry or dead-letter topic."""
    return holds_work(topic, cluster, broker_name) and not is_derived(topic)
