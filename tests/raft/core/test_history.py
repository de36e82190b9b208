"""Before a follower counts, it verifies the newest entry that a request shares with its committed log."""

from __future__ import annotations

from collections.abc import Sequence

from raft.core import AppendReply, AppendRequest, EntryId, EntryLike, Health, HeartbeatReply, VoteReply, VoteRequest
from raft.core.messages import Heartbeat
from raft.core.raft import TRUST_TERMS
from tests.raft.core.cluster import Cluster, Replica
from tests.raft.core.model import seal


def committed(*payloads: str) -> tuple[Cluster, Replica]:
    """Commit the payloads on a, b and c, and return `b`, which then receives messages only from the test."""
    cluster = Cluster("abc")
    leader = cluster.elect("a")
    leader.propose(*payloads)
    cluster.settle()
    cluster.time(200)
    b = cluster["b"]
    assert b.core.commit == b.core.last.index == len(payloads) + 1
    cluster.isolate("b")
    return cluster, b


def invoke(
    b: Replica, prev: EntryId, entries: Sequence[EntryLike], *, term: int = 9, leader: str = "c", commit: int = 0
) -> list[AppendReply]:
    """Return the replies of `b` to a leader, by default `c` in a later term."""
    sent = len(b.cluster.trace)
    last = EntryId.of(entries[-1]) if entries else prev
    b.step(AppendRequest(term, leader, "b", prev, last, commit, b.core.starts, tuple(entries)))
    while b.disk.queue:
        b.finish()
    return [m for m in b.cluster.trace[sent:] if isinstance(m, AppendReply) and m.sender == "b"]


def entry(b: Replica, index: int) -> EntryId:
    found = b.core.entry_id(index)
    assert found is not None
    return found


def test_a_request_below_commit_is_acknowledged_up_to_the_verified_index() -> None:
    _, b = committed(*"vwxyz")
    entries = b.disk.read(2, 3)
    assert [reply.match for reply in invoke(b, entry(b, 1), entries)] == [3]
    assert [reply.match for reply in invoke(b, entry(b, 6), [])] == [6]
    assert [reply.match for reply in invoke(b, entry(b, 1), entries)] == [6], "this leader has proved it meanwhile"


def test_a_conflict_with_a_committed_entry_marks_the_replica_as_diverged() -> None:
    cluster, b = committed(*"vwxyz")
    cluster.checker.diverged.add("b")
    assert invoke(b, entry(b, 3), [seal(entry(b, 3), 9, "other")]) == []
    assert b.core.divergence.startswith("entry 4 has term 1 here")
    assert b.core.last.index == 6
    assert b.disk.hard.suspect, "also for a version that knows no more than that"
    sent = len(cluster.trace)
    b.step(Heartbeat(9, "c", "b", 4, 1, b.core.starts))
    b.step(VoteRequest(20, "c", "b", EntryId(99, 19, 1, 9999), 1, pre=False))
    b.tick(5_000)
    while b.disk.queue:
        b.finish()
    reported = cluster.trace[sent:]
    assert [m.health for m in reported if isinstance(m, HeartbeatReply)] == [Health.DAMAGED]
    assert not any(m.granted for m in reported if isinstance(m, VoteReply))
    assert not any(isinstance(m, VoteRequest) for m in reported)


def test_entries_removed_by_retention_are_skipped_and_not_counted_as_verified() -> None:
    _, b = committed(*"vwxyz")
    entries = b.disk.read(1, 2)
    b.disk.dropped = 4
    (steered,) = invoke(b, EntryId(0, 0, 0, 0), entries, commit=5)
    assert (steered.match, steered.health) == (5, Health.SUSPECT)
    (proved,) = invoke(b, entry(b, 5), b.disk.read(6, 6), commit=5)
    assert (proved.match, proved.health) == (6, Health.OK)


def test_forced_trust_in_a_log_skips_terms_so_that_no_older_history_wins() -> None:
    cluster = Cluster("abc")
    cluster.elect("a").propose("x")
    cluster.settle()
    b = cluster["b"]
    term = b.core.term
    b.crash()
    b.start(Health.SUSPECT)
    b.core.force_trust(b.now_ms)
    b.turn()
    b.finish()
    assert b.disk.hard.term == term + TRUST_TERMS


def test_a_leader_that_contradicts_itself_is_followed_no_more() -> None:
    """The leader's VM was rolled back to a live snapshot, so it writes different entries in the same term."""
    cluster, b = committed(*"vwxyz")
    entries = b.disk.read(4, 6)
    other = seal(entry(b, 3), 1, "other")
    assert invoke(b, entry(b, 3), [other], term=1, leader="a") == []
    assert not b.core.divergence
    assert b.core.health == Health.OK
    b.step(Heartbeat(1, "a", "b", 4, 1, b.core.starts))
    assert b.core.leader == ""
    cluster.heal()
    cluster["a"].crash()
    cluster.await_leader()
    assert b.disk.read(4, 6) == entries


def test_a_conflict_within_the_term_is_a_divergence_once_the_leader_commits_its_entry() -> None:
    cluster, b = committed(*"vwxyz")
    other = seal(entry(b, 3), 1, "other")
    assert invoke(b, entry(b, 3), [other], term=1, leader="a", commit=3) == []
    sent = len(cluster.trace)
    b.step(Heartbeat(1, "a", "b", 3, 1, b.core.starts))
    assert [m.health for m in cluster.trace[sent:] if isinstance(m, HeartbeatReply)] == [Health.SUSPECT]
    assert invoke(b, entry(b, 2), [], term=1, leader="a", commit=3) == []
    assert b.core.health == Health.OK

    cluster.checker.diverged.add("b")
    assert invoke(b, entry(b, 2), [], term=1, leader="a", commit=4) == []
    assert (b.core.health, b.core.diverged_at, b.core.leader) == (Health.DAMAGED, entry(b, 4), "a")
