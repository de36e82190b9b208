"""The timeline of a replica's recent roles, and the pauses between leaders.

Each replica reports its recent role changes with their ages. So clocks need not be synchronized, and polling twice per
second still shows a 40 ms election. A replica's history is kept after it dies. Times are seconds on the console's
clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from trimq.wire.body.group import ReplicaStatus

__all__ = ["Pause", "RoleSample", "Timeline", "TimelineSpan", "spans"]

KEPT_S = 600.0
LATE_S = 2.0
"""A slow response makes the same role changes appear up to this much later."""
DRIFT_S = 0.001
"""Maximum clock drift between two responses."""
GONE = "gone"


@dataclass(frozen=True, slots=True)
class RoleSample:
    """The state of a replica from time `at` onwards."""

    at: float
    role: str
    term: int = 0
    leader: str = ""
    ready: bool = False
    silent: float = 0.0
    """Seconds since the last message from the previous leader, at that time."""

    @property
    def kind(self) -> str:
        """One of: leads, elected (leader, but not ready), campaigns, follows, waits (no leader), gone (down)."""
        if self.role == "leader":
            return "leads" if self.ready else "elected"
        if self.role == "candidate":
            return "campaigns"
        if self.role == GONE:
            return GONE
        return "follows" if self.leader else "waits"


@dataclass(frozen=True, slots=True)
class Pause:
    """The gap between two leaders, in which no write was acknowledged."""

    start: float
    end: float
    leader: str
    term: int


@dataclass(frozen=True, slots=True)
class TimelineSpan:
    """A period of a timeline with one kind and term."""

    start: float
    end: float
    kind: str
    term: int


@dataclass(slots=True)
class Timeline:
    """The role changes of one replica, oldest first."""

    node: str = ""
    changes: list[RoleSample] = field(default_factory=list)
    responded_at: float = float("-inf")
    """The time of its last response."""
    pid: int = 0

    @property
    def gone(self) -> bool:
        """Whether the replica failed to respond to the last poll."""
        return bool(self.changes) and self.changes[-1].role == GONE

    def reported(self, now: float, node: str, status: ReplicaStatus) -> None:
        """Merge the role changes from a response into the timeline."""
        new = [
            RoleSample(now - each.ago / 1000, each.role, each.term, each.leader, each.ready, each.silent / 1000)
            for each in status.roles
        ] or [RoleSample(now, status.role, status.term, "?" if status.role == "follower" else "", status.ready)]
        if self.pid and status.pid != self.pid and not self.gone:  # it restarted between two polls
            self.changes.append(RoleSample(self.responded_at, GONE))
        if status.pid == self.pid and self.gone:  # it was only unreachable or paused
            new = [*new, replace(new[-1], at=now)] if self.changes[-1].at > new[-1].at else new
            self.changes = [*self.changes, *(each for each in new if each.at > self.changes[-1].at)]
        else:
            first = new[0]
            known = self.changes if status.roles and status.pid == self.pid else []
            same = [each.at for each in known if each.at > first.at - LATE_S and replace(each, at=first.at) == first]
            # the fastest response is the most accurate
            if len(same) == 1 and (late := first.at - same[0] - DRIFT_S) > 0:
                new = [replace(each, at=each.at - late) for each in new]
            self.changes = [each for each in self.changes if each.at < min([first.at - 0.02, *same])] + new
        self.node, self.pid, self.responded_at = node, status.pid, now
        self._forget(now)

    def missed(self, now: float) -> None:
        """Record a poll that got no response."""
        if not self.gone:
            self.changes.append(RoleSample(max(self.responded_at, self.changes[-1].at) if self.changes else now, GONE))
        self._forget(now)

    def _forget(self, now: float) -> None:
        while len(self.changes) > 1 and self.changes[1].at < now - KEPT_S:
            del self.changes[0]

    def pauses(self) -> Iterator[Pause]:
        """Yield the pauses that ended with this replica becoming leader."""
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
    """Return the spans from `start` to `now`. A dead leader's last span ends when the others noticed its absence."""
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
                if each.kind in ("campaigns", "waits") and each.at > end
            ]
            end = min([*missed, end + 1.0]) if change.kind == "leads" and missed else end
        if found and found[-1].kind == change.kind and found[-1].term == change.term:
            found[-1] = replace(found[-1], end=end)
        else:
            found.append(TimelineSpan(begin, end, change.kind, change.term))
    return [replace(each, start=max(start, each.start)) for each in found if each.end > start]
