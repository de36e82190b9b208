"""The pure rules for the outcome that a Raft replica reports for the entries that it proposed."""

from __future__ import annotations

from dataclasses import dataclass

from broker.replication.base import NO_LEADER, EntryFate
from broker.replication.proposals import by_commit

TERMS = [0, 1, 1, 3, 3]
"""The term of each index. Entry 4 is not committed."""


@dataclass
class Entry:
    index: int
    term: int
    taken_s: float = 0.0
    short: bool = False


def fate(entry: Entry, *, commit: int = 3, first: int = 0, now: float = 1.0) -> EntryFate | None:
    def term_at(index: int) -> int | None:
        return TERMS[index] if first <= index < len(TERMS) else None

    outcome = by_commit(term_at, commit, now, NO_LEADER)(entry)
    return None if outcome is None else outcome.result


def test_only_the_very_entry_that_was_proposed_is_stored() -> None:
    assert fate(Entry(2, 1)) is EntryFate.OK
    assert fate(Entry(3, 3)) is EntryFate.OK
    assert fate(Entry(3, 1)) is EntryFate.LOST, "another leader's entry stands there"


def test_an_entry_that_would_follow_a_newer_term_is_lost() -> None:
    assert fate(Entry(7, 1)) is EntryFate.LOST


def test_an_entry_that_may_still_commit_is_pending_until_its_timeout() -> None:
    assert fate(Entry(4, 3)) is None
    assert fate(Entry(5, 4)) is None
    assert fate(Entry(4, 3), now=3.0) is EntryFate.UNKNOWN


def test_an_entry_before_the_log_start_has_an_unknown_outcome() -> None:
    assert fate(Entry(2, 1), first=3) is EntryFate.UNKNOWN


def test_without_a_log_an_entry_is_pending_until_its_timeout() -> None:
    assert fate(Entry(2, 1), commit=0, first=9) is None
    assert fate(Entry(2, 1), commit=0, first=9, now=3.0) is EntryFate.UNKNOWN
