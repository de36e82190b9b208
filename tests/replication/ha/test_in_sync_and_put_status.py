"""The pure rules for the in-sync set and for the status that producers receive."""

from __future__ import annotations

from dataclasses import dataclass

from broker.replication.base import NO_LEADER, EntryFate, Shortfall
from broker.replication.master_slave.master import InSyncTracker, SlaveView, put_status
from broker.replication.master_slave.rules import HaConfig


def slave(node: str = "n1", **changes: object) -> SlaveView:
    fields = {"connected": True, "healthy": True, "match": 100, "lag_bytes": 0, "silent_s": 0.0, **changes}
    return SlaveView(node, **fields)  # type: ignore[arg-type]  # keywords of the caller


def update(found: InSyncTracker, now: float, *slaves: SlaveView) -> tuple[str, ...]:
    found.update(slaves, confirmed=100, gap_bytes=1000, now=now)
    return found.members


def test_a_slave_joins_the_in_sync_set_when_caught_up_and_leaves_when_it_lags() -> None:
    found = InSyncTracker("n0", [], 0.0)
    assert update(found, 0.1, slave(match=99)) == ("n0",)
    assert update(found, 0.2, slave(match=100)) == ("n0", "n1")
    assert update(found, 0.3, slave(match=90, lag_bytes=1000)) == ("n0", "n1"), "a gap within the limit"
    assert update(found, 0.4, slave(match=90, lag_bytes=1001)) == ("n0",)


def test_a_broken_link_has_a_grace_period() -> None:
    found = InSyncTracker("n0", [slave()], 0.0)
    assert update(found, 0.4, slave(connected=False)) == ("n0", "n1")
    assert update(found, 0.45, slave()) == ("n0", "n1")
    assert update(found, 0.9, slave(connected=False)) == ("n0", "n1")
    assert update(found, 1.0, slave(connected=False)) == ("n0",)


def test_an_unresponsive_unhealthy_or_removed_slave_leaves_the_in_sync_set() -> None:
    for gone in ((slave(silent_s=3.0),), (slave(healthy=False),), ()):
        found = InSyncTracker("n0", [slave()], 0.0)
        assert update(found, 0.1, *gone) == ("n0",)


@dataclass
class Entry:
    taken_s: float = 0.0
    short: bool = False
    index: int = 5
    term: int = 256


def reported(
    entry: Entry, acknowledged: int, durable: int, now: float, term: int = 256, **config: object
) -> EntryFate | Shortfall | None:
    """Return the result for the entry's producers, or None if it is still pending."""
    settings = HaConfig(**config)  # type: ignore[arg-type]  # keywords of the caller
    outcome = put_status(settings, entry, term, acknowledged, durable, now, NO_LEADER)
    if outcome is None:
        return None
    return outcome.shortfall if outcome.result is EntryFate.SHORT else outcome.result


def test_an_entry_gets_its_response_when_it_is_acknowledged() -> None:
    assert reported(Entry(), 4, 5, 0.1) is None
    assert reported(Entry(), 5, 5, 0.2) is EntryFate.OK


def test_without_a_slave_an_entry_gets_its_response_once_stored_locally() -> None:
    assert reported(Entry(short=True), 0, 4, 0.1) is None
    assert reported(Entry(short=True), 0, 5, 0.2) is Shortfall.SLAVE_NOT_AVAILABLE


def test_a_slave_that_returns_in_time_makes_an_under_replicated_entry_ok() -> None:
    assert reported(Entry(short=True), 5, 5, 0.1) is EntryFate.OK


def test_timeouts_are_of_the_slave_or_of_the_disk() -> None:
    timeouts = {"slave_timeout_s": 3.0, "flush_timeout_s": 5.0}
    assert reported(Entry(), 0, 5, 2.9, **timeouts) is None
    assert reported(Entry(), 0, 5, 3.0, **timeouts) is Shortfall.FLUSH_SLAVE_TIMEOUT
    assert reported(Entry(), 0, 4, 4.9, **timeouts) is None
    assert reported(Entry(), 0, 4, 5.0, **timeouts) is Shortfall.FLUSH_DISK_TIMEOUT


def test_an_entry_of_an_earlier_master_term_has_an_unknown_outcome() -> None:
    assert reported(Entry(), 5, 5, 0.1, term=512) is EntryFate.UNKNOWN
