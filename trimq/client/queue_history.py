"""What a push consumer knows about a queue besides its offset, and passes on to the next owner. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from trimq.client.model import Received
from trimq.wire.body.holds import NO_PROGRESS, PAIRS_MAX, QueueProgress, includes, union

__all__ = ["QueueHistory"]

ATTEMPTS_MAX = PAIRS_MAX // 4
"""The most messages of a queue whose attempts are stored. The rest of `PAIRS_MAX` is for finished ranges."""


class QueueHistory:
    """A `QueueProgress` that its owner keeps up to date."""

    __slots__ = ("attempts", "blamed", "delayed", "inherited", "lent", "probation", "running", "suspects", "window")

    def __init__(self, progress: QueueProgress = NO_PROGRESS) -> None:
        self.inherited = progress.finished
        """The offsets that earlier owners have finished."""
        self.lent = frozenset(progress.lent)
        """The offsets that still run at earlier owners."""
        self.attempts = dict(progress.attempts)
        self.probation = progress.probation
        self.window = progress.window
        self.suspects = progress.suspects
        self.running = progress.running
        self.blamed = progress.blamed
        self.delayed = progress.delayed

    def unfinished(self, messages: list[Received]) -> list[Received]:
        """Return the messages that no earlier owner has finished, each with the number of its next attempt."""
        if not self.inherited and not self.attempts:
            return messages
        return [self._with_attempt(message) for message in messages if not includes(self.inherited, message.offset)]

    def _with_attempt(self, message: Received) -> Received:
        failures = self.attempts.get(message.offset, 1) - 1
        return replace(message, attempt=message.attempt + failures) if failures > 0 else message

    def learn(self, news: QueueProgress) -> set[int]:
        """Take in what has become of the lent messages, and return those that have failed."""
        failed = {
            at: attempt for at, attempt in news.attempts if at in self.lent and attempt > self.attempts.get(at, 1)
        }
        self.attempts |= failed
        self.inherited = union([*self.inherited, *news.finished])
        self.lent &= frozenset(news.lent)
        return set(failed)

    def failed(self, offset: int) -> None:
        """Count an attempt that has failed in place."""
        self.attempts[offset] = self.attempts.get(offset, 1) + 1

    def progress(self, offset: int, finished: Iterable[tuple[int, int]]) -> QueueProgress:
        """Return what to store with the commit offset `offset`. `finished` is what this owner has finished above it.

        What does not fit is left out, so it is repeated or starts counting again.
        """
        self.inherited = tuple(pair for pair in self.inherited if pair[1] > offset)
        self.attempts = {at: attempt for at, attempt in self.attempts.items() if at >= offset}
        kept = sorted(self.attempts, key=lambda at: (at not in (self.running, self.blamed), at))[:ATTEMPTS_MAX]
        return QueueProgress(
            finished=union([*self.inherited, *finished])[: PAIRS_MAX - len(kept)],
            attempts=tuple((at, self.attempts[at]) for at in sorted(kept)),
            probation=_above(self.probation, offset),
            window=_above(self.window, offset),
            suspects=_above(self.suspects, offset),
            running=self.running if self.running in self.attempts else None,
            blamed=self.blamed if self.blamed in self.attempts else None,
            delayed=self.delayed if self.delayed is not None and self.delayed.offset >= offset else None,
        )


def _above(bound: int, offset: int) -> int:
    """Return a bound, or 0 once the commit offset has reached it."""
    return bound if bound > offset else 0
