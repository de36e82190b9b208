"""The rules by which a push consumer takes, keeps and releases a queue. They do no I/O.

- A *take* is refused while the holder is alive, or an ordered pop has a message. One that finds a holder which left
  without a release is a crash.
- A *keep* stores the holder's offset and progress, unless the group was reset or the log has lost what the holder
  read or sent back. The holder is then moved. A consumer that has been reading without a hold acquires one this way.
- A *release* stores the same, and frees the queue. The messages that still run stay with the consumer, as a *loan*.
  A consumer that cannot borrow them is refused until that ends.
- A *settle* renews a loan, and says which of its messages are finished, failed or given back. A keep learns that.
- A change that arrives after its consumer's release or refusal does not acquire the queue, since nobody would read it.
  Only the leader that has seen the release or refusal can tell.

The first crash puts the queue's messages on probation. A crash on probation makes suspects of those in the window, and
a crash while a suspect runs counts as an attempt of that message. `trimq.client.probation` is the consumer's side.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from broker.metadata.holds import LOAN_MS, Hold, Loan
from trimq.wire.body.holds import (
    NO_PROGRESS,
    HoldChange,
    HoldRequest,
    HoldResult,
    QueueProgress,
    Stamps,
    includes,
    union,
)

__all__ = ["Decision", "QueueFacts", "after_restart", "decide", "reached_by"]


class QueueFacts(NamedTuple):
    """What the leader knows about one consumer group in one queue."""

    hold: Hold | None
    committed: int | None
    end: int
    """The queue's end or, if the log has lost its tail since the consumer last pulled, where that tail began."""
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
    now_ms: int = 0
    """The steady time."""
    loan_time: int = 0
    """The time up to which loans have timed out."""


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
    if change.action == "settle":
        return _settle(request, change, facts)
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
    if facts.is_overtaken or facts.is_in_ordered_pop or (hold.lent(facts.loan_time) and not request.borrows):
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
        started=(),
    )
    progress = replace(progress, lent=hold.lent(facts.loan_time))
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
    is_repeat = (hold.token, hold.serial) == (request.token, change.serial)
    hold = replace(hold, client=request.clientId, token=request.token, is_abandoned=False, serial=change.serial)
    result = HoldResult(mq=change.mq, status="held", resets=hold.resets)
    if change.action == "release":
        hold, result = replace(hold, client=""), replace(result, status="released")
    if change.offset is None:
        return Decision(result, hold)
    was_reset = facts.fenced if change.resets is None else change.resets != hold.resets
    if was_reset or _is_lost(change, facts):
        start = facts.committed or 0
        is_past_end = not was_reset and min(start, reached_by(change)) > facts.end  # by a commit without a master
        if is_past_end:
            start = facts.end
        if change.action == "keep":
            result = _moved(result, hold, start, facts)
        return Decision(result, hold, start if is_past_end else None)
    offset = change.offset
    if not facts.may_lower:
        offset = max(offset, facts.committed or 0)
    progress = replace(change.progress.below(facts.end), lent=())
    loans = _still_needed(hold.loans, change, facts.loan_time)
    if change.action == "release" and change.progress.lent and not is_repeat:
        loan = Loan(client=request.clientId, token=request.token, serial=change.serial, until_ms=facts.now_ms + LOAN_MS)
        loans += (replace(loan, running=change.progress.lent),)
    hold = replace(hold, reset_pending=False, offset=offset, progress=progress, stamps=facts.stamps, loans=loans)
    hold = replace(hold, started=change.started if change.action == "keep" else ())
    if change.action == "keep" and change.fetched > facts.end:  # its progress counts, but its buffer must go
        result = _moved(result, hold, offset, facts)
    elif change.action == "keep" and loans:
        finished = union([(at, at + 1) for loan in loans for at in loan.finished])
        attempts = tuple(sorted(pair for loan in loans for pair in loan.attempts))
        news = QueueProgress(finished=finished, attempts=attempts, lent=hold.lent(facts.loan_time))
        result = replace(result, progress=news, stamps=facts.stamps)
    return Decision(result, hold, offset)


def _moved(result: HoldResult, hold: Hold, offset: int, facts: QueueFacts) -> HoldResult:
    progress = replace(hold.progress_at(offset), lent=hold.lent(facts.loan_time))
    return replace(result, status="moved", offset=offset, progress=progress, stamps=facts.stamps)


def _still_needed(loans: tuple[Loan, ...], change: HoldChange, loan_time: int) -> tuple[Loan, ...]:
    """Return the loans without what has timed out, and without the outcomes that the holder knows."""
    attempts = dict(change.progress.attempts)

    def is_open(at: int) -> bool:
        return at >= (change.offset or 0) and not includes(change.progress.finished, at)

    left = (
        replace(
            loan,
            running=loan.running_at(loan_time),
            finished=tuple(filter(is_open, loan.finished)),
            attempts=tuple(
                (at, attempt) for at, attempt in loan.attempts if is_open(at) and attempt > attempts.get(at, 1)
            ),
        )
        for loan in loans
    )
    return tuple(loan for loan in left if loan.running or loan.finished or loan.attempts)


def _settle(request: HoldRequest, change: HoldChange, facts: QueueFacts) -> Decision:
    """A loan only shrinks, so a settle that was delayed changes nothing."""
    hold = facts.hold or Hold()
    loan = next((each for each in hold.loans if (each.token, each.serial) == (request.token, change.serial)), None)
    if loan is None:
        return Decision(HoldResult(mq=change.mq, status="refused"))
    finished = () if facts.may_lack_copies else change.progress.finished
    ended = set(loan.running).difference(change.progress.lent)
    settled = replace(
        loan,
        running=tuple(at for at in loan.running_at(facts.loan_time) if at in change.progress.lent),
        finished=(*loan.finished, *(at for at in loan.running if includes(finished, at))),
        attempts=(*loan.attempts, *((at, attempt) for at, attempt in change.progress.attempts if at in ended)),
        until_ms=facts.now_ms + LOAN_MS,
    )
    loans = tuple(settled if each is loan else each for each in hold.loans)
    hold, offset = replace(hold, loans=loans, stamps=facts.stamps), None
    if not hold.client and (committed := facts.committed) is not None:  # no holder will commit what is finished
        offset = next((end for first, end in hold.progress_at(committed).finished if first <= committed < end), None)
    return Decision(HoldResult(mq=change.mq, status="held"), hold, offset)


def after_restart(request: HoldRequest, hold: Hold) -> Hold:
    """Return a hold without what earlier processes with the requester's client id have left unreleased."""

    def is_earlier(owner: Hold | Loan) -> bool:
        return owner.client == request.clientId and owner.token != request.token

    loans = tuple(replace(loan, running=()) if is_earlier(loan) else loan for loan in hold.loans)
    return replace(hold, is_abandoned=hold.is_abandoned or is_earlier(hold), loans=loans)


def reached_by(hold: Hold | HoldChange) -> int:
    """Return the offset after the last message that the holder has finished, or may still finish on a loan."""
    progress = hold.progress
    return max([hold.offset or 0, *(end for _, end in progress.finished), *(at + 1 for at in progress.lent)])


def _is_lost(change: HoldChange, facts: QueueFacts) -> bool:
    """Return whether the progress is from a part of the log that is lost."""
    if facts.may_lack_copies or reached_by(change) > facts.end:
        return True
    return facts.committed is not None and facts.committed < change.confirmed
