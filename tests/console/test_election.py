"""Election timelines, built from the role changes that replicas report."""

from __future__ import annotations

from trimq.console.timeline import Timeline, spans
from trimq.wire.body.group import ReplicaStatus, RoleChangeRow


def status(*changes, pid=7):
    """Build a status from `(ago, role, term, leader, ready, silent)` tuples, oldest first."""
    names = ("ago", "role", "term", "leader", "ready", "silent")
    return ReplicaStatus(pid=pid, roles=[RoleChangeRow(**dict(zip(names, each, strict=False))) for each in changes])


FOLLOWED = (9000, "follower", 2, "n0")
ELECTED = [(60, "candidate", 2, ""), (50, "candidate", 3, ""), (20, "leader", 3, "n1"), (10, "leader", 3, "n1", True)]


def test_a_pause_lasts_from_last_contact_with_the_old_leader_until_the_new_one_serves():
    timeline = Timeline()
    timeline.reported(100.0, "n1", status(FOLLOWED, *ELECTED))
    (pause,) = timeline.pauses()
    assert (round(pause.end - pause.start, 3), pause.leader, pause.term) == (0.05, "n1", 3)
    timeline.reported(
        101.0, "n1", status(FOLLOWED, (1060, "candidate", 2, "", False, 500), (1010, "leader", 3, "n1", True))
    )
    (pause,) = timeline.pauses()
    assert round(pause.end - pause.start, 3) == 0.55, "a leader that hangs is missed from its last word on"


def test_a_dead_replicas_timeline_is_kept_and_ends_when_its_peers_lose_contact():
    dead, heir = Timeline(), Timeline()
    dead.reported(100.0, "n0", status((9000, "leader", 2, "n0", True)))
    heir.reported(100.0, "n1", status(FOLLOWED))
    dead.missed(100.8)
    heir.reported(100.5, "n1", status((9500, *FOLLOWED[1:]), *ELECTED))
    timeline = spans(dead, [heir], 95.0, 101.0)
    assert [(round(each.start, 2), round(each.end, 2), each.kind) for each in timeline] == [
        (95.0, 100.44, "leads"),
        (100.44, 101.0, "gone"),
    ]
    assert [each.kind for each in spans(heir, [dead], 95.0, 101.0)] == [
        "follows",
        "campaigns",
        "campaigns",
        "elected",
        "leads",
    ]


def test_a_restarted_replica_is_shown_as_gone_in_between():
    timeline = Timeline()
    timeline.reported(100.0, "n0", status((5000, "leader", 2, "n0", True)))
    timeline.missed(101.0)
    assert timeline.gone
    timeline.reported(110.0, "n0", status((2000, "follower", 2, ""), (1000, "follower", 3, "n1"), pid=8))
    assert [each.kind for each in spans(timeline, [], 0.0, 110.0)] == ["leads", "gone", "waits", "follows"]


def test_a_restart_between_two_polls_is_shown():
    timeline = Timeline()
    timeline.reported(100.0, "n0", status((5000, "follower", 2, "n1")))
    timeline.reported(103.0, "n0", status((1000, "follower", 2, ""), (900, "follower", 2, "n1"), pid=8))
    assert [each.kind for each in spans(timeline, [], 0.0, 103.0)] == ["follows", "gone", "waits", "follows"]


def test_a_replica_that_was_only_unreachable_resumes_its_role():
    timeline = Timeline()
    timeline.reported(100.0, "n0", status((5000, "follower", 2, "n1")))
    timeline.missed(101.0)
    timeline.reported(104.0, "n0", status((9000, "follower", 2, "n1")))
    assert [each.kind for each in spans(timeline, [], 0.0, 105.0)] == ["follows", "gone", "follows"]


def test_a_timeline_is_bounded():
    timeline = Timeline()
    for second in range(5000):
        if second % 2:
            timeline.missed(float(second))
        else:
            timeline.reported(float(second), "n0", status((100, "follower", second, "n1"), pid=second + 1))
    assert len(timeline.changes) < 1000


def test_a_slow_response_neither_lengthens_nor_moves_a_pause():
    timeline = Timeline()
    for arrived in (100.0, 100.3):
        timeline.reported(arrived, "n1", status(*ELECTED))
        assert [(round(each.start, 2), round(each.end, 2)) for each in timeline.pauses()] == [(99.94, 99.99)]
