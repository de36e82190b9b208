"""Histories of changes between push, pop and lite consumers: a few random ones, and those that have found a fault."""

from dataclasses import replace

import pytest

from tests.client.helpers.jobs import ADMIN, ONE
from tests.spec.mode_changes import Phase, check, draw

LEVEL_6 = replace(ONE, broker={**ADMIN, "max_feature_level": 6})


@pytest.mark.parametrize("seed", range(10))
def test_a_random_history(seed):
    check(*draw(seed))


@pytest.mark.parametrize("settings", [ONE, LEVEL_6], ids=["level 7", "level 6"])
def test_a_retry_that_an_ordered_pop_has_taken_over_reaches_a_push_consumer(settings):
    phases = [Phase("pop", ("retry",), 3), Phase("pop", ("release late",), 6), Phase("ordered pop", ("retry",), 3)]
    check(1, phases, "push", settings)


@pytest.mark.parametrize("outcome", ["retry late", "release late"])
def test_a_push_consumer_does_not_pull_what_waits_behind_an_ordered_message(outcome):
    check(2, [Phase("pop", ("hold", outcome)), Phase("ordered pop", ("retry",))], "push")


@pytest.mark.parametrize("before", [[], [Phase("pop", ("hold",))]], ids=["unread", "released"])
def test_a_lite_consumer_continues_the_attempts_of_a_push_consumer(before):
    check(1, [*before, Phase("ordered push", ("retry",))], "lite")


def test_a_lite_consumer_skips_a_released_message_that_a_push_consumer_has_finished():
    check(2, [Phase("pop", ("hold", "hold")), Phase("ordered push", ()), Phase("push", ("hold", "ack"))], "lite")


def test_a_delayed_retry_does_not_reorder_the_messages_of_an_ordered_pop():
    phases = [Phase("pop", ("hold", "hold", "retry late")), Phase("ordered pop", ("retry",))]
    assert check(4, phases, "ordered push")[:2] == ["0", "1"]


def test_below_level_7_a_lite_consumer_gets_what_an_ordered_pop_has_failed():
    check(2, [Phase("ordered pop", ("retry late",))], "lite", LEVEL_6)


def test_a_lite_consumer_does_not_end_the_retry_delay_of_another_message():
    phases = [Phase("pop", ("release late",), 3), Phase("ordered pop", ("retry late",))]
    assert check(2, phases, "lite") == ["0", "1"]


def test_a_released_retry_that_stays_behind_in_a_move_reaches_a_push_consumer():
    check(1, [Phase("pop", ("retry",), 3), Phase("pop", ("hold",), then_moves=True)], "push")


def test_a_key_continues_when_its_delay_has_ended_while_its_queue_was_away():
    check(2, [Phase("keyed pop", ("retry late", "hold"), 6, then_moves=True), Phase("push", (), 0, True)], "keyed pop")
