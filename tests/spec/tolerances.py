"""The deliveries that the model accepts although it does not require them.

A tolerance is granted for one message and one event, and is used up by one delivery. It quotes the sentence of the
manual that tells users about it, and `test_tolerances.py` checks that the sentence is still there.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

IDLE_S = 70.0
"""A group that has been online for this long, with no delivery and no failure, has had all its repeats."""


@dataclass(frozen=True)
class Tolerance:
    name: str
    sentence: str = ""
    page: str = "guarantees.md"
    ends_when_idle: bool = True
    """Otherwise it lasts as long as the message is stored."""


UNCOMMITTED = Tolerance(
    "uncommitted at a crash",
    "after a crash, or a stop while the replica group has no leader for 3 s: those finished since the last commit",
)
UNCONFIRMED = Tolerance(
    "unconfirmed pop outcome",
    "if its consumer crashes, or cannot reach a leader for the invisible time, before the acknowledgement is committed",
)
RESET = Tolerance("in flight at a reset", "after a reset. A handler that is running at that moment may overlap")
COMMITTED_OFFSET = Tolerance(
    "behind the committed offset",
    "Lite consumers, and all on Apache's brokers, get again what they finished after an unfinished message",
    page="backup.md",
)
TIMED_OUT = Tolerance(
    "attempt of a lost delivery",
    "does not acknowledge a popped message in its invisible time | yes",
    page="retries.md",
)
"""Not another delivery, but a higher attempt number of the next one."""
SECOND_COPY = Tolerance(
    "second copy", "A redrive sends a copy with the same id", page="retries.md", ends_when_idle=False
)
REMOVED = Tolerance(
    "removed on its way",
    "A message that was already fetched, or that waits for a retry, may still be delivered after it is deleted",
    ends_when_idle=False,
)
"""A message that was owed when it or its queue was purged, deleted or hidden may still arrive."""
AT_THE_START = Tolerance(
    "near the start",
    "A message that becomes available while the group starts may be on either side",
    page="subscriptions.md",
    ends_when_idle=False,
)
"""The model cannot tell on which side of a group's start a message lies."""

TOLERANCES = (UNCOMMITTED, UNCONFIRMED, RESET, COMMITTED_OFFSET, TIMED_OUT, SECOND_COPY, REMOVED, AT_THE_START)


@dataclass(frozen=True)
class Allowance:
    """The right to deliver one message once more."""

    tolerance: Tolerance
    until: float = inf
    in_order: bool = True
    """False for a copy in a retry topic, which has no place among the messages of its key."""
