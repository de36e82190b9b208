"""Poison messages: a stored message that a background task cannot process must not block the others.

Such a message becomes a dead letter, with the reason in its properties, in the same entry as the task's progress. It is
therefore neither lost nor processed twice, and operators can list, edit and redrive it like any other dead letter. A
message that belongs to one consumer group goes to that group's dead letters, and any other to those of
`QUARANTINE_GROUP`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from broker.config import BrokerConfig
from broker.log.admission import Admission
from broker.log.requests import PutMessage, Refused, illegal
from broker.metadata.ops import Op, TopicPut
from broker.replication.base import ReplicatorError, WriteOutcome
from broker.server.metrics import Counters
from broker.topics.copies import dead_letter, origin_topic
from broker.topics.delivery import Dead
from trimq.env import Clock
from trimq.message import names, properties
from trimq.message.record import Record
from trimq.message.retry import Failure

__all__ = ["Copier", "PendingCopy", "log_quarantined"]

log = logging.getLogger(__name__)

BATCH_BYTES: Final = 512 << 10
REASON_MAX: Final = 300


class PendingCopy(NamedTuple):
    """A stored message that a task is about to copy."""

    record: Record
    convert: Callable[[Record], PutMessage | None]
    """Returns the new message, or None if there is nothing to store."""
    group: str = names.QUARANTINE_GROUP
    """The consumer group that gets the dead letter if copying fails."""


class _Poison(NamedTuple):
    copy: PendingCopy
    error: Exception


class Copier:
    """Stores the copies that one background task makes."""

    def __init__(self, config: BrokerConfig, admission: Admission, clock: Clock, counters: Counters, task: str) -> None:
        self._config = config
        self._admission = admission
        self._clock = clock
        self._counters = counters
        self._task = task
        self.batch_bytes = min(BATCH_BYTES, self._config.segment_bytes // 4)
        """The number of bytes of records to read for one entry."""

    def put(
        self, copies: Sequence[PendingCopy], ops: Sequence[Op], settled: Callable[[WriteOutcome], None] | None = None
    ) -> list[PutMessage]:
        """Convert the records and append the results with `ops`, in one entry.

        Return the converted messages, except those that were quarantined. Raises `Overloaded` or `NotLeading` before
        anything is stored, and `Refused` if the log rejects both the messages and their dead letters.
        """
        messages: list[PutMessage] = []
        converted: list[PendingCopy] = []
        poison: list[_Poison] = []
        for copy in copies:
            try:
                message = copy.convert(copy.record)
                if message is not None and len(message.properties) > properties.MAX_BYTES:
                    raise illegal(
                        f"properties of {len(message.properties)} bytes exceed the limit of {properties.MAX_BYTES}"
                    )
            except ReplicatorError:
                raise
            except Exception as error:
                poison.append(_Poison(copy, error))
                continue
            if message is not None:
                messages.append(message)
                converted.append(copy)
        try:
            self._append(messages, poison, ops, settled)
        except Refused as error:
            # The error does not identify the rejected message, and every retry of this batch would fail again.
            self._append([], [*poison, *(_Poison(copy, error) for copy in converted)], ops, settled)
            return []
        return messages

    def quarantine(self, record: Record, error: Exception, ops: Sequence[Op]) -> None:
        """Quarantine one message, in one entry with `ops`. Raises the same errors as `put`."""
        self._append([], [_Poison(PendingCopy(record, lambda _: None), error)], ops, None)

    def _append(
        self,
        messages: Sequence[PutMessage],
        poison: Sequence[_Poison],
        ops: Sequence[Op],
        settled: Callable[[WriteOutcome], None] | None,
    ) -> None:
        reports = [(copy, _destination(copy), self._cause(error)) for copy, error in poison]
        now = self._clock.wall_ms()
        letters = [
            dead_letter(copy.record, copy.group, topic, Dead(copy.record.reconsume_times + 1, cause), now)
            for copy, topic, cause in reports
        ]
        stored = [*messages, *letters]
        self._admission.put_batch(stored, ops=[*self._missing_topics(stored), *ops], settled=settled)
        for copy, topic, cause in reports:
            self._counters.quarantined_messages += 1
            self._counters.add("dead_letters", 1, topic.decode(errors="replace"), copy.group)
            log_quarantined(copy.record, copy.group, topic, cause.reason)

    def _missing_topics(self, messages: Sequence[PutMessage]) -> list[Op]:
        """Return the ops that create the missing retry and dead-letter topics of these messages."""
        view = self._admission.view
        missing = sorted(topic.decode() for topic in {each.topic for each in messages} if view.topic(topic) is None)
        highest = view.tables.topics.highest
        return [TopicPut(highest + n, name, 1, 1) for n, name in enumerate(filter(names.is_derived, missing), 1)]

    def _cause(self, error: Exception) -> Failure:
        text = error.remark if isinstance(error, Refused) else f"{type(error).__name__}: {error}"
        return Failure(f"{self._task}: {text}"[:REASON_MAX])


def log_quarantined(record: Record, group: str, topic: bytes, reason: str) -> None:
    """Log the cause, which may not fit into the dead letter's properties."""
    log.error(
        "dead-lettered a message that cannot be processed",
        extra={"group": group, "topic": topic.decode(errors="replace"), "position": record.position, "error": reason},
    )


def _destination(copy: PendingCopy) -> bytes:
    """Return the topic to which a redrive sends the message."""
    if names.is_reserved(copy.record.topic.decode()):
        return properties.get(copy.record.properties, b"REAL_TOPIC") or copy.record.topic
    return origin_topic(copy.record, copy.group)
