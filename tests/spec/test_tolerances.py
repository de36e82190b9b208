"""Every tolerance has a sentence in the manual, a count and an end, and the model accepts nothing besides."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.spec.model import MAX_ATTEMPTS, NOTICE_S, PATTERN_CHECK_S, RETRY_S, Model, Violation
from tests.spec.tolerances import IDLE_S, TOLERANCES, UNCOMMITTED

DOCS = Path(__file__).parents[2] / "docs/reference"


@pytest.mark.parametrize("tolerance", TOLERANCES, ids=lambda tolerance: tolerance.name)
def test_the_manual_states_it(tolerance):
    assert tolerance.sentence
    assert tolerance.sentence in " ".join((DOCS / tolerance.page).read_text().split())


class CrashedGroup:
    """A model whose push member has finished a message, and has crashed `after` that many seconds."""

    def __init__(self, after=0.0):
        self.now = 0.0
        self.model = Model(lambda: self.now)
        self.model.create_topic("orders", "plain", 1)
        self.model.join("billing", "orders", None, "first", "push")
        self.model.store(self.model.new_message("orders"))
        self.deliver()
        self.now += after
        self.model.leave("billing", crashed=True)
        self.model.join("billing", "orders", None, "first", "push")

    def deliver(self):
        self.model.deliver("billing", 1, 1, "orders", "red", "")


def test_one_crash_allows_one_repeat():
    group = CrashedGroup()
    group.deliver()
    assert group.model.reached[UNCOMMITTED.name] == 1
    with pytest.raises(Violation, match="duplicate"):
        group.deliver()


def test_a_crash_allows_no_repeat_of_what_was_committed():
    with pytest.raises(Violation, match="duplicate"):
        CrashedGroup(after=10).deliver()


def test_an_idle_group_has_had_its_repeats():
    group = CrashedGroup()
    group.now += IDLE_S + 1
    with pytest.raises(Violation, match="duplicate"):
        group.deliver()


@pytest.mark.parametrize(("handling", "may_overtake"), [("fail once", True), ("release once", False)])
def test_after_a_reset_only_a_retry_may_overtake(handling, may_overtake):
    now = 0.0
    model = Model(lambda: now)
    model.create_topic("orders", "plain", 1)
    sub = model.join("billing", "orders", None, "first", "pop")
    for fields in ({}, {"handling": handling}):
        model.store(message := model.new_message("orders", key="k", **fields))
        model.deliver("billing", message.number, 1, "orders", "red", "")
    model.leave("billing", crashed=True)
    model.reset("billing", "orders", "first")
    model.reset_confirmed(sub)
    now += 1
    model.join("billing", "orders", None, "first", "pop-ordered")
    with nullcontext() if may_overtake else pytest.raises(Violation, match="order"):
        model.deliver("billing", 2, 2, "orders", "red", "")


class Group:
    """A model with one topic, whose clock the test sets, and a member that is online."""

    def __init__(self, mode, source="orders"):
        self.now = 0.0
        self.model = Model(lambda: self.now)
        self.model.create_topic("orders", "plain", 1)
        self.sub = self.model.join("billing", source, None, "first", mode)

    def send(self, **fields):
        self.model.store(self.model.new_message("orders", **fields))

    def begin(self, number=1, attempt=1):
        return self.model.begin("billing", number, attempt, "orders", "red", "")

    def deliver(self, number=1, attempt=1):
        self.model.end(self.begin(number, attempt))

    def crash(self):
        self.model.leave("billing", crashed=True)
        self.rejoin()

    def rejoin(self):
        self.model.join("billing", self.sub.source, None, "first", self.sub.mode)

    def accepted_letters(self):
        """Return how many dead letters of the first message the model accepts."""
        return [count for count in range(4) if not self.model.compare_letters(self.sub, [(1, "orders")] * count)]


def rejected(rule, unless=False):
    return nullcontext() if unless else pytest.raises(Violation, match=f"^{rule}:")


# Lag


def test_the_lag_of_an_online_group_counts_running_messages_and_retries():
    group = Group("pop")
    group.send(handling="fail once")
    group.send()
    group.deliver(1)
    group.begin(2)
    backlog = group.model.backlog(group.sub)
    assert not group.model.compare_lag(group.sub, 2, backlog)
    assert group.model.compare_lag(group.sub, 3, backlog)
    with rejected("lag"):
        group.model.compare_lag(group.sub, 1, backlog)


def test_a_lag_may_omit_what_has_arrived_or_ended_during_the_request():
    group = Group("pop")
    group.send()
    backlog = group.model.backlog(group.sub)
    group.deliver(1)
    group.send()
    assert not group.model.compare_lag(group.sub, 0, backlog)


# Time to live


@pytest.mark.parametrize(
    ("mode", "keeps_it"), [("push", True), ("pop", False), ("pop-ordered", False), ("grpc", False)]
)
def test_only_a_push_member_keeps_a_message_until_it_has_expired(mode, keeps_it):
    group = Group(mode)
    group.send(expires=1)
    group.now = 3
    with rejected("expired", unless=keeps_it):
        group.deliver()


@pytest.mark.parametrize(("mode", "has_batches"), [("pop-ordered", True), ("pop-key", False)])
def test_a_message_may_expire_in_an_ordered_batch(mode, has_batches):
    group = Group(mode)
    group.send()
    group.send(expires=1)
    slow = group.begin(1)
    group.now = 5
    group.model.end(slow)
    with rejected("expired", unless=has_batches):
        group.deliver(2)


@pytest.mark.parametrize(
    ("mode", "is_local"), [("ordered", True), ("broadcast", True), ("push", False), ("pop", False)]
)
def test_only_a_local_retry_outlasts_the_time_to_live(mode, is_local):
    group = Group(mode)
    group.send(expires=RETRY_S / 2, handling="fail once")
    group.deliver()
    group.now = RETRY_S
    with rejected("expired", unless=is_local):
        group.deliver(attempt=2)


def test_a_reset_brings_no_expired_message_back():
    group = Group("push")
    group.send(expires=1)
    group.deliver()
    group.now = 5
    group.model.reset("billing", "orders", "first")
    with rejected("expired"):
        group.deliver()


# Dead letters


def test_a_repeat_excuses_no_later_dead_letter():
    group = Group("push")
    group.send(handling="fail always")
    group.deliver()
    group.crash()
    for attempt in range(2, MAX_ATTEMPTS + 1):
        group.deliver(attempt=attempt)
    assert group.sub.tolerated[1]
    assert group.accepted_letters() == [1]


@pytest.mark.parametrize(("after", "accepted"), [(0, [0, 1]), (1, [1])])
def test_a_crash_excuses_only_a_dead_letter_that_was_on_its_way(after, accepted):
    group = Group("push")
    group.send(handling="reject")
    group.deliver()
    group.now += after
    group.crash()
    assert group.accepted_letters() == accepted


def test_a_tolerated_copy_is_a_dead_letter_only_if_it_has_lost_all_its_attempts():
    group = Group("pop")
    group.send()
    group.deliver()
    for _ in range(MAX_ATTEMPTS):
        assert group.accepted_letters() == [0]
        group.crash()
    assert group.accepted_letters() == [0, 1]


def test_a_dead_letter_outlasts_its_time_to_live_and_its_topic():
    group = Group("pop")
    group.send(handling="reject", expires=1)
    group.deliver()
    group.now = 5
    group.model.begin_deletion("orders")
    group.model.delete_topic("orders")
    assert group.accepted_letters() == [1]


# Deleted topics


@pytest.mark.parametrize("is_in_time", [True, False])
@pytest.mark.parametrize(
    ("mode", "source", "limit_s"),
    [("ordered", "orders", NOTICE_S), ("broadcast", "orders", NOTICE_S), ("broadcast", "ord*", PATTERN_CHECK_S)],
)
def test_every_member_stops_running_a_deleted_topic(mode, source, limit_s, is_in_time):
    group = Group(mode, source)
    group.send()
    group.model.delete_topic("orders")
    group.now = limit_s + (-0.5 if is_in_time else 0.5)
    with rejected("deleted", unless=is_in_time):
        group.deliver()


def test_a_purged_message_ends_with_its_topic():
    group = Group("push")
    group.send()
    group.model.purge("orders")
    group.model.delete_topic("orders")
    group.now = NOTICE_S + 1
    with rejected("deleted"):
        group.deliver()


def test_nobody_has_fetched_a_message_that_was_not_due_at_the_deletion():
    group = Group("push")
    group.send(due=1)
    group.model.delete_topic("orders")
    group.now = 1
    with rejected("deleted"):
        group.deliver()


def test_a_new_member_gets_nothing_of_a_deleted_topic():
    group = Group("push")
    group.send()
    group.model.delete_topic("orders")
    group.model.leave("billing")
    group.rejoin()
    with rejected("deleted"):
        group.deliver()
