"""The body that lists undecided transactions (9022)."""

from __future__ import annotations

from trimq.wire.body.base import Body

__all__ = ["OpenTransaction", "TransactionList"]

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)


class OpenTransaction(Body, frozen=True, kw_only=True):
    """A half message that has not been committed or rolled back."""

    topic: str = ""
    """The topic to which the message is delivered on commit."""
    msgId: str = ""
    producerGroup: str = ""
    begunMs: int = 0
    checks: int = 0
    """The number of transaction checks sent to its producer group."""
    checkedMs: int = 0
    offset: int = 0
    """The offset in the queue of half messages."""


class TransactionList(Body, frozen=True, kw_only=True):
    open: int = 0
    """The number of open transactions in this replica group."""
    oldest: list[OpenTransaction] = []
    givenUp: list[OpenTransaction] = []
    """The newest that were given up since `givenUpSince`, if the request has it, and have not been resumed."""
