"""Bodies that describe savepoints and past offsets (9056 to 9058)."""

from __future__ import annotations

from trimq.wire.body.base import I64, Body

__all__ = ["Places", "RestoredSavepoint", "SavepointRow"]

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)


class SavepointRow(Body, frozen=True, kw_only=True):
    """A savepoint, as listed in the response to 9056 and as stored in the log."""

    name: str
    token: I64
    """Identifies the request that created the savepoint. It is the same in all replica groups."""
    atMs: I64
    groups: list[str]
    """The replica groups that were requested to create the savepoint."""


class RestoredSavepoint(Body, frozen=True, kw_only=True):
    """The request of 9074."""

    cut: SavepointRow
    topics: list[str]
    ends: list[tuple[str, int, I64]]
    """(topic, queue, offset) rows. The other queues of `topics` were empty."""


class Places(Body, frozen=True, kw_only=True):
    """The response to 9057 and 9058."""

    topics: list[str] = []
    offsets: list[tuple[str, str, int, int]] = []
    """(topic, replica group, queue, offset) rows. The topics' other queues had no messages yet."""
    more: bool = False
