"""A difference between twins, with the questions that `excuses.py` asks about it."""

from __future__ import annotations

from dataclasses import dataclass

from tests.twins import events
from tests.twins.journal import Job, Journal, Occurrence
from tests.twins.ledger import Difference
from tests.twins.program import Program

WORK = ("finished", "attempts", "output", "stored result", "dead letters")
FAILURES = ("failed send", "failed call", "failed start")
KEYS = ("moved key", "overtaken")
CLIENT_TIMEOUT_S = 10.0
KEYS_MOVE_AFTER_S = 60.0
ROUTES_SETTLE_S = 90.0


@dataclass(frozen=True)
class Case:
    difference: Difference
    program: Program
    journal: Journal
    """That of the twin in which it arose."""

    @property
    def field(self) -> str:
        return self.difference.field

    @property
    def subject(self) -> str:
        return self.difference.subject

    @property
    def detail(self) -> str:
        return self.difference.entry.detail

    @property
    def job(self) -> Job | None:
        job = self.difference.entry.job
        return job and self.journal.jobs.get(job.name)

    @property
    def next_job(self) -> Job:
        """For the fields of `KEYS`: the job of the same key that was sent after `job`."""
        return self.journal.jobs[self.difference.entry.value]

    @property
    def has_changed_queue(self) -> bool:
        return self.job.queue != self.next_job.queue

    @property
    def is_refusal(self) -> bool:
        """For the fields of `FAILURES`: whether no outage can explain the error."""
        return self.difference.entry.value in ("BadRequest", "Denied")

    def values(self) -> tuple:
        return self.difference.calm.value, self.difference.disturbed.value

    def happened(self, *kinds: type[events.Event]) -> list[Occurrence]:
        """Return the events of these kinds, without those that concern another topic."""
        topic = self.job.topic if self.job else self.difference.entry.topic
        found = [each for each in self.journal.events if isinstance(each.step, kinds)]
        return [each for each in found if not topic or each.topic in ("", topic)]

    def preceded_by(self, *kinds: type[events.Event]) -> list[Occurrence]:
        return [each for each in self.happened(*kinds) if each.start <= self.difference.entry.end]

    def met(self, *kinds: type[events.Event], within_s: float = 0.0) -> list[Occurrence]:
        """Return those that it overlaps, or that ended at most `within_s` before it began."""
        entry = self.difference.entry
        return [each for each in self.happened(*kinds) if each.overlaps(entry.start - within_s, entry.end)]

    def long_outages(self, at_least_s: float = CLIENT_TIMEOUT_S, *, within_s: float = 0.0) -> list[Occurrence]:
        return [each for each in self.met(events.Outage, within_s=within_s) if each.step.seconds >= at_least_s]

    def outages(self, *, within_s: float = 0.0) -> list[Occurrence]:
        """Return the events that it has met, and in which no replica could take over."""
        kinds = [events.Outage, events.Promote]
        if self.program.layout.replication != "raft":
            kinds += [events.RollingRestart, events.ExpireLog]
        return self.met(*kinds, within_s=within_s)

    def groups_that_lost_their_keys(self) -> set[str]:
        outages = self.long_outages(KEYS_MOVE_AFTER_S, within_s=ROUTES_SETTLE_S)
        return {group for outage in outages for group in outage.groups}
