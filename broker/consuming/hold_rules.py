"""The rules by which a push consumer takes, keeps and releases a queue. They do no I/O.

- A *take* is refused while the holder is alive, or an ordered pop has a message. One that finds a holder which left
  without a release is a crash.
- A *keep* stores the holder's offset and progress, unless the group was reset or the log has lost what the holder
  read or sent back. The holder is then moved. A consumer that has been reading without a hold acquires one this way.
- A *release* stores the same, and frees the queue.
- A change that arrives after its consumer's release or refusal does not acquire the queue, since nobody would read it.
  Only the leader that has seen the release or refusal can tell.

The first crash puts the queue's messages on probation. A crash on probation makes suspects of those in the window, and
a crash while a suspect runs counts as an attempt of that message. `trimq.client.probation` is the consumer's side.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from broker.metadata.holds import Hold
from trimq.wire.body.holds import NO_PROGRESS, HoldChange, HoldRequest, HoldResult, QueueProgress, Stamps

__all__ = ["Decision", "QueueFacts", "decide", "reached_by"]


class QueueFacts(NamedTuple):
    """What the leader knows about one consumer group in one queue."""

    hold: Hold | None
    committed: int | None
    end: int
    fenced: bool
    """Whether no consumer has followed the last reset yet."""
    holder_is_alive: bool
    is_in_ordered_pop: bool
    """Whether a member that pops in order may be processing a message of the queue."""
    may_lower: bool
    """Whether the requester may commit a lower offset: it made the latest pull, and no release came after that."""
    is_overtaken: bool
    """Whether this change, or a later one of its consumer, has already been refused or has released the queue."""
    may_lack_copies: bool
    """Whether the log may have lost the retry or dead letter of a message that the change lists as finished."""
    stamps: Stamps
    """Those of the change and the hold whose copies a failure could still lose. The next holder inherits them."""


class Decision(NamedTuple):
    result: HoldResult
    hold: Hold | None = None
    """The hold to store."""
    offset: int | None = None
    """The offset to commit."""
    crashed: str = ""
    """The client id of a holder that left without a release."""


def decide(request: HoldRequest, change: HoldChange, facts: QueueFacts) -> Decision:
    """Return the response to one change, and what to store for it."""
    hold = facts.hold
    if hold is None:  # it is new, or was deleted under a running consumer
        hold = Hold(token=request.token, resets=change.resets or 0)
        if facts.fenced and (change.offset, change.progress) != (facts.committed, NO_PROGRESS):  # it is not there yet
            hold = hold.after_reset()
    if hold.token == request.token:
        if change.serial < hold.serial:
            return Decision(HoldResult(mq=change.mq, status="retry"))
    elif facts.is_overtaken or not _may_succeed(request, change, hold, facts):
        return Decision(HoldResult(mq=change.mq, status="refused", holder=hold.client))
    if change.action != "take":
        return _store(request, change, hold, facts)
    if facts.is_overtaken or facts.is_in_ordered_pop:
        return Decision(HoldResult(mq=change.mq, status="refused"))
    return _take(request, change, hold, facts)


def _may_succeed(request: HoldRequest, change: HoldChange, hold: Hold, facts: QueueFacts) -> bool:
    """Return whether the requester may follow another consumer as the holder."""
    if change.action == "take":
        return not facts.holder_is_alive or hold.client == request.clientId  # a process that was restarted
    return not facts.holder_is_alive and change.resets is None and change.offset is not None


def _take(request: HoldRequest, change: HoldChange, hold: Hold, facts: QueueFacts) -> Decision:
    progress, crashed = hold.progress_at(facts.committed), ""
    if hold.client and hold.token != request.token:
        progress, crashed = _after_crash(progress, facts.end), hold.client
    taken = replace(
        hold,
        client=request.clientId,
        token=request.token,
        is_abandoned=False,
        serial=change.serial,
        offset=facts.committed or 0,
        progress=progress,
    )
    result = HoldResult(
        mq=change.mq, status="held", resets=hold.resets, offset=facts.committed, progress=progress, stamps=facts.stamps
    )
    return Decision(result, taken, crashed=crashed)


def _after_crash(progress: QueueProgress, end: int) -> QueueProgress:
    suspects = max(progress.suspects, min(progress.window, end))
    after = replace(progress, probation=end, window=0, suspects=suspects, running=None)
    if progress.running is None:
        return after
    attempts = dict(progress.attempts)
    attempts[progress.running] = attempts.get(progress.running, 1) + 1
    return replace(after, attempts=tuple(sorted(attempts.items())), blamed=progress.running)


def _store(request: HoldRequest, change: HoldChange, hold: Hold, facts: QueueFacts) -> Decision:
    hold = replace(hold, client=request.clientId, token=request.token, is_abandoned=False, serial=change.serial)
    result = HoldResult(mq=change.mq, status="held", resets=hold.resets)
    if change.action == "release":
        hold, result = replace(hold, client=""), replace(result, status="released")
    if change.offset is None:
        return Decision(result, hold)
    if _is_outdated(change, hold, facts):
        if change.action == "keep":
            progress = hold.progress_at(facts.committed)
            result = replace(
                result, status="moved", offset=facts.committed or 0, progress=progress, stamps=facts.stamps
            )
        return Decision(result, hold)
    offset = change.offset
    if not facts.may_lower:
        offset = max(offset, facts.committed or 0)
    hold = replace(hold, reset_pending=False, offset=offset, progress=change.progress, stamps=facts.stamps)
    return Decision(result, hold, offset)


def reached_by(hold: Hold | HoldChange) -> int:
    """Return the offset after the last message that the holder has finished."""
    return max([hold.offset or 0, *(end for _, end in hold.progress.finished)])


def _is_outdated(change: HoldChange, hold: Hold, facts: QueueFacts) -> bool:
    """Return whether the progress is from before a reset, or from a part of the log that is lost."""
    if facts.may_lack_copies or reached_by(change) > facts.end:
        return True
    if facts.committed is not None and facts.committed < change.confirmed:
        return True
    if change.resets is None:
        return facts.fenced
    return change.resets != hold.resets
