"""The kinds of non-plain topics in other replica groups, stored as rows of op 11 and keyed by topic name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from broker.metadata.ops import LEVEL_4, Op, ProgressDel, ProgressPut, Scalar
from broker.metadata.tables import Tables
from broker.metadata.topics import LogicalTopic, Topic
from trimq.wire.body.catalog import topic_kind
from trimq.wire.body.topic_config import CLEANUP_POLICY

__all__ = ["all_kinds_elsewhere", "kind_of", "kinds_elsewhere", "kinds_op"]

_ROW: Final = "topic kind"


def kind_of(topic: Topic) -> str:
    """Return the `topic_kind` of a topic of this replica group."""
    attributes = {key: value for key, value in topic.attributes.items() if topic.compacted or key != CLEANUP_POLICY}
    return topic_kind(attributes, logical=isinstance(topic, LogicalTopic))


def kinds_elsewhere(tables: Tables, topic: str) -> dict[str, str]:
    """Return replica group → the topic's kind there, such as "compacted"."""
    return _decode(tables.progress.get(_ROW, topic))


def all_kinds_elsewhere(tables: Tables) -> dict[str, dict[str, str]]:
    """Return `kinds_elsewhere` for all topics, keyed by topic name."""
    return {str(topic): _decode(row) for topic, row in tables.progress.of_kind(_ROW).items() if row}


def kinds_op(tables: Tables, topic: str, kinds: Mapping[str, str]) -> Op:
    """Return the op that stores a topic's kinds. If the feature level cannot delete rows, an empty row remains."""
    if kinds:
        return ProgressPut(_ROW, topic, msgspec.msgpack.encode(kinds, order="sorted"))
    return ProgressDel(_ROW, topic) if tables.settings.feature_level >= LEVEL_4 else ProgressPut(_ROW, topic, b"")


def _decode(row: Scalar | None) -> dict[str, str]:
    return msgspec.msgpack.decode(row, type=dict[str, str]) if row and isinstance(row, bytes) else {}
