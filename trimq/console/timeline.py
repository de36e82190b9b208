"""A replica's recent roles as a timeline, and the pauses between two leaders.

Each replica reports its last role changes with their ages, so no clocks have to agree, and polling twice a second still
shows an election of 40 ms. What a replica reported before it died is kept. Times are seconds on the console's clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from trimq.wire.body.group import ReplicaStatus

__all__ = ["Pause", "RoleSample", "Timeline", "TimelineSpan", "spans"]

KEPT_S = 600.0
LATE_S = 2.0
"""An answer that was slow tells the same changes as if they had been up to so much later."""
DRIFT_S = 0.001
"""Two clocks run apart by less between two answers."""
GONE = "gone"


@dataclass(frozen=True, slots=True)
class RoleSample:
    """From `at` on a replica was this."""

    at: float
    role: str
    term: int = 0
    leader: str = ""
    ready: bool = False
    silent: float = 0.0
    """Seconds for which the last leader had been silent by then."""

    @property
    def kind(self) -> str:
        """leads, elected (but not ready), asks (for votes), follows, waits (knows no leader), gone."""
        if self.role == "leader":
            return "leads" if self.ready else "elected"
        if self.role == "candidate":
            return "asks"
        if self.role == GONE:
            return GONE
        return "follows" if self.leader else "waits"


@dataclass(frozen=True, slots=True)
class Pause:
    """Between two leaders: nothing was acknowledged."""

    start: float
    end: float
    leader: str
    term: int


@dataclass(frozen=True, slots=True)
class TimelineSpan:
    """A stretch of a timeline."""

    start: float
    end: float
    kind: str
    term: int


@dataclass(slots=True)
class Timeline:
    """One replica's changes, oldest first."""

    node: str = ""
    changes: list[RoleSample] = field(default_factory=list)
    heard: float = float("-inf")
    """When it answered last."""
    pid: int = 0

    @property
    def gone(self) -> bool:
        """It did not answer when it was asked last."""
        return bool(self.changes) and self.changes[-1].role == GONE

    def reported(self, now: float, node: str, status: ReplicaStatus) -> None:
        """The replica answered."""
        new = [
            RoleSample(now - each.ago / 1000, each.role, each.term, each.leader, each.ready, each.silent / 1000)
            for each in status.roles
        ] or [RoleSample(now, status.role, status.term, "?" if status.role == "follower" else "", status.ready)]
        if self.pid and status.pid != self.pid and not self.gone:  # it ended and came back between two questions
            self.changes.append(RoleSample(self.heard, GONE))
        if status.pid == self.pid and self.gone:  # it was only out of reach, or stopped for a while
            new = [*new, replace(new[-1], at=now)] if self.changes[-1].at > new[-1].at else new
            self.changes = [*self.changes, *(each for each in new if each.at > self.changes[-1].at)]
        else:
            first = new[0]
            known = self.changes if status.roles and status.pid == self.pid else []
            same = [each.at for each in known if each.at > first.at - LATE_S and replace(each, at=first.at) == first]
            if len(same) == 1 and (late := first.at - same[0] - DRIFT_S) > 0:  # the quickest answer told it best
                new = [replace(each, at=each.at - late) for each in new]
            self.changes = [each for each in self.changes if each.at < min([first.at - 0.02, *same])] + new
        self.node, self.pid, self.heard = node, status.pid, now
        self._forget(now)

    def missed(self, now: float) -> None:
        """The replica did not answer."""
        if not self.gone:
            self.changes.append(RoleSample(max(self.heard, self.changes[-1].at) if self.changes else now, GONE))
        self._forget(now)

    def _forget(self, now: float) -> None:
        while len(self.changes) > 1 and self.changes[1].at < now - KEPT_S:
            del self.changes[0]

    def pauses(self) -> Iterator[Pause]:
        """Those that ended with this replica as the leader."""
        lost: float | None = None
        for change in self.changes:
            if change.kind == "leads":
                if lost is not None:
                    yield Pause(lost, change.at, self.node, change.term)
                lost = None
            elif change.kind in ("follows", GONE):
                lost = None
            elif lost is None:
                lost = change.at - change.silent


def spans(timeline: Timeline, others: Sequence[Timeline], start: float, now: float) -> list[TimelineSpan]:
    """The timeline from `start` to `now`. A dead replica's last stretch ends where the others began to miss it."""
    found: list[TimelineSpan] = []
    ends = [*(change.at for change in timeline.changes[1:]), now]
    for at, change in enumerate(timeline.changes):
        begin, end = change.at, ends[at]
        if change.kind == GONE:
            begin = found[-1].end if found else begin
        elif at + 1 < len(timeline.changes) and timeline.changes[at + 1].kind == GONE:
            missed = [
                each.at
                for other in others
                for each in other.changes
                if each.kind in ("asks", "waits") and each.at > end
            ]
            end = min([*missed, end + 1.0]) if change.kind == "leads" and missed else end
        if found and found[-1].kind == change.kind and found[-1].term == change.term:
            found[-1] = replace(found[-1], end=end)
        else:
            found.append(TimelineSpan(begin, end, change.kind, change.term))
    return [replace(each, start=max(start, each.start)) for each in found if each.end > start]
