"""The differences that a redesign will remove. Each redesign empties its part of this list.

An entry accepts no more than its fault causes. It has an example in `test_known.py`, which fails once that is fixed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tests.twins import actions, events
from tests.twins.case import Case


@dataclass(frozen=True)
class Known:
    redesign: str
    name: str
    fields: tuple[str, ...]
    applies: Callable[[Case], object]

    def __str__(self) -> str:
        return f"[{self.redesign}] {self.name}"


KNOWN: list[Known] = []


def known(redesign: str, fields: tuple[str, ...]) -> Callable[[Callable[[Case], object]], None]:
    return lambda applies: KNOWN.append(Known(redesign, applies.__name__.replace("_", " "), fields, applies))


def known_as(case: Case) -> str | None:
    return next((str(each) for each in KNOWN if case.field in each.fields and each.applies(case)), None)


# One position


@known("position", ("untrue",))
def lag_omits_a_topic_that_was_deleted(case: Case) -> object:
    return (
        case.subject.startswith("the lag")
        and case.difference.entry.value.startswith("0,")
        and case.preceded_by(events.DeleteTopic)
    )


@known("position", ("stalled",))
def lag_counts_the_redriven_letters_of_a_deleted_topic(case: Case) -> bool:
    redrives = [each for each in case.journal.actions if isinstance(each.step, actions.Redrive)]
    deletions = case.happened(events.DeleteTopic)
    return "the lag {" in case.difference.entry.value and any(
        a.overlaps(b.start, b.end) for a in redrives for b in deletions
    )
