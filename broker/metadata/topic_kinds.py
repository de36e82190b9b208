"""The kinds of non-plain topics in other replica groups, stored as rows."""

from __future__ import annotations

from collections.abc import Mapping

from broker.metadata.ops import LEVEL_4, Op
from broker.metadata.row_kinds import KINDS_ELSEWHERE
from broker.metadata.tables import Tables
from broker.metadata.topics import LogicalTopic, Topic
from trimq.wire.body.catalog import topic_kind
from trimq.wire.body.topic_config import CLEANUP_POLICY

__all__ = ["all_kinds_elsewhere", "kind_of", "kinds_elsewhere", "kinds_op"]


def kind_of(topic: Topic) -> str:
    """Return the `topic_kind` of a topic of this replica group."""
    attributes = {key: value for key, value in topic.attributes.items() if topic.compacted or key != CLEANUP_POLICY}
    return topic_kind(attributes, logical=isinstance(topic, LogicalTopic))


def kinds_elsewhere(tables: Tables, topic: str) -> dict[str, str]:
    """Return replica group → the topic's kind there, such as "compacted"."""
    return tables.rows.get(KINDS_ELSEWHERE, topic) or {}


def all_kinds_elsewhere(tables: Tables) -> dict[str, dict[str, str]]:
    """Return `kinds_elsewhere` for all topics, keyed by topic name."""
    return {topic: kinds for topic, kinds in tables.rows.all(KINDS_ELSEWHERE).items() if kinds}


def kinds_op(tables: Tables, topic: str, kinds: Mapping[str, str]) -> Op:
    """Return the op that stores a topic's kinds. If the feature level cannot delete rows, an empty row remains."""
    if kinds or tables.settings.feature_level < LEVEL_4:
        return KINDS_ELSEWHERE.put(topic, dict(kinds))
    return KINDS_ELSEWHERE.delete(topic)
