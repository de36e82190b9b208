"""Every tolerance has a sentence in the manual, a count and an end."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.spec.model import Model, Violation
from tests.spec.tolerances import IDLE_S, TOLERANCES, UNCOMMITTED

DOCS = Path(__file__).parents[2] / "docs"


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
