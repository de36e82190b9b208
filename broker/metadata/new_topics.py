"""The topics that were created so recently that a running consumer may not have found them yet.

The table is derived from ops that every release writes. In a snapshot without it, no topic is new.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final

from broker.metadata.snapshot_encoding import Rows

__all__ = ["NEW_MS", "NewTopics"]

NEW_MS: Final = 300_000
"""RocketMQ's clients refresh their routes every 30 s, and a simple consumer then polls one queue at a time."""


class NewTopics:
    """The log time and the log position of recent creations, by topic id."""

    __slots__ = ("_created",)

    def __init__(self) -> None:
        self._created: OrderedDict[int, tuple[int, int]] = OrderedDict()

    def add(self, tid: int, log_time: int, position: int) -> None:
        self._created[tid] = log_time, position
        while self.position(next(iter(self._created)), log_time) is None:
            self._created.popitem(last=False)

    def remove(self, tid: int) -> None:
        self._created.pop(tid, None)

    def position(self, tid: int, now_ms: int) -> int | None:
        """Return the log position at which a topic was created, or None if it is no longer new."""
        if tid not in self._created:
            return None
        created_ms, position = self._created[tid]
        return position if now_ms - created_ms < NEW_MS else None

    def flat(self) -> dict[str, Any]:
        return {"created": dict(self._created)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {"created": Rows(flat["created"].items())}

    def restore(self, data: Mapping[str, Any]) -> None:
        rows = data.get("created", ())
        self._created = OrderedDict((tid, (created_ms, position)) for tid, (created_ms, position) in rows)
