"""Random histories of the runners of one process, against a model that knows only what each step has done."""

import random

import pytest

from tests.support.seeds import tiered
from trimq.client.outcomes import DONE, RELEASED, Ending, Outcome, decide
from trimq.client.runner import Delivery, Isolation, Runner, State
from trimq.message.retry import Failure, RetryPolicy

LANES = (None, None, "a", "b")


class Consumer:
    """A runner, the steps that an engine and a source take with it, and what must then be true."""

    def __init__(self, isolation: Isolation, rng: random.Random) -> None:
        self.isolation, self.rng = isolation, rng
        self.runner = Runner(isolation, self._announced)
        self.states: dict[Delivery, State] = {}
        self.lanes: dict[str, list[Delivery]] = {"a": [], "b": []}
        self.set_aside: list[Delivery] = []
        """Returned by `next` or added as a repeat, and not offered since."""
        self.is_cleared = False
        self.is_asleep = False
        """Whether `next` has returned None, and nothing was announced since."""

    def _announced(self, count: int) -> None:
        self.is_asleep &= not count

    def pick(self, *states: State) -> Delivery | None:
        return self.rng.choice([each for each, state in self.states.items() if state in states] or [None])

    def may_start(self) -> list[Delivery]:
        turn = self.isolation.turn
        firsts = [lane[0] for lane in self.lanes.values() if lane]
        waiting = [each for each, state in self.states.items() if state is State.WAITING and each not in self.set_aside]
        if turn in waiting and self.is_cleared:
            return [turn]
        free = [each for each in waiting if each in firsts or not self.lane_of(each)]
        return [] if self.isolation.is_exclusive else [each for each in free if not each.is_suspect or turn is None]

    def lane_of(self, delivery: Delivery) -> list[Delivery]:
        return next((lane for lane in self.lanes.values() if delivery in lane), [])

    def forget(self, delivery: Delivery) -> None:
        self.states[delivery] = State.ENDED
        if lane := self.lane_of(delivery):
            lane.remove(delivery)

    # The steps

    def arrive(self) -> None:
        rng = self.rng
        arrivals = [Delivery(rng.choice(LANES), is_suspect=rng.random() < 0.2) for _ in range(rng.randint(1, 3))]
        for delivery in arrivals:
            self.states[delivery] = State.WAITING
            self.lanes.get(delivery.lane, []).append(delivery)
        self.runner.add(dict.fromkeys(arrivals, "message"))

    def take(self) -> None:
        allowed, delivery = self.may_start(), self.runner.next()
        if delivery is None:
            assert not allowed
            self.is_asleep = True
            return
        assert delivery in allowed
        if delivery is not self.isolation.turn and self.rng.random() < 0.2:
            self.set_aside.append(delivery)
        elif delivery is not self.isolation.turn and delivery.is_suspect:
            self.isolation.turn, self.isolation.is_exclusive = delivery, self.rng.random() < 0.5
            self.is_cleared = False
        else:
            self.runner.start(delivery)
            self.states[delivery] = State.RUNNING

    def offer(self) -> None:
        offered, self.set_aside = self.set_aside, []
        self.runner.offer(offered, first=self.rng.random() < 0.5)

    def go_on_with_the_turn(self) -> None:
        suspect = self.isolation.turn
        if suspect not in self.states:
            return
        if not self.is_cleared:
            self.runner.clear(suspect)
            self.is_cleared = True
        elif self.rng.random() < 0.3:
            self.isolation.end_exclusion()
        else:
            self.runner.end_turn(suspect)

    def put_back(self) -> None:
        if delivery := self.pick(State.RUNNING):
            self.runner.put_back(delivery)
            self.states[delivery] = State.WAITING

    def settle(self) -> None:
        if delivery := self.pick(State.RUNNING):
            self.runner.settle(delivery, "message")
            self.states[delivery] = State.SETTLING

    def reopen(self) -> None:
        if delivery := self.pick(State.SETTLING):
            self.runner.reopen(delivery)
            self.states[delivery] = State.RUNNING

    def repeat(self) -> None:
        if earlier := self.pick(State.SETTLING):
            repeat = Delivery(is_suspect=earlier.is_suspect)
            self.runner.add_unoffered(repeat, "message", replacing=earlier)
            if lane := self.lane_of(earlier):
                lane[0] = repeat
            self.states[repeat] = State.WAITING
            self.set_aside.append(repeat)
            self.runner.end(earlier)
            self.forget(earlier)

    def end(self) -> None:
        if delivery := self.pick(*self.rng.choice([State, [State.RUNNING, State.SETTLING]])):
            self.runner.end(delivery)
            self.forget(delivery)

    def withdraw(self) -> None:
        unwanted = {each for each in self.states if self.rng.random() < 0.1}
        expected = {each for each in unwanted if self.states[each] is State.WAITING}
        for lane in self.lanes.values():
            expected.update(lane[min(map(lane.index, expected.intersection(lane)), default=len(lane)) :])
        assert self.runner.withdraw(unwanted.__contains__).keys() == expected
        for delivery in expected:
            self.forget(delivery)

    def check(self) -> None:
        runner, states = self.runner, self.states
        assert {delivery: delivery.state for delivery in states} == states
        assert runner.waiting.keys() == {each for each in states if states[each] is State.WAITING}
        assert runner.active.keys() == {each for each in states if states[each] in (State.RUNNING, State.SETTLING)}
        for name, lane in self.lanes.items():
            assert list(runner.lane(name)) == lane
            assert runner.active.keys().isdisjoint(lane[1:])
        assert not (self.is_asleep and self.may_start()), "a task that waits for a message was not woken"


STEPS = {
    Consumer.arrive: 2,
    Consumer.take: 8,
    Consumer.offer: 1,
    Consumer.go_on_with_the_turn: 3,
    Consumer.put_back: 1,
    Consumer.settle: 2,
    Consumer.reopen: 1,
    Consumer.repeat: 1,
    Consumer.end: 5,
    Consumer.withdraw: 1,
}


@pytest.mark.parametrize("seed", tiered(300, in_ci=20))
def test_the_runners_of_a_process_follow_the_model(seed):
    rng, isolation = random.Random(seed), Isolation()
    consumers = [Consumer(isolation, rng), Consumer(isolation, rng)]
    for step in rng.choices(list(STEPS), list(STEPS.values()), k=300):
        step(rng.choice(consumers))
        for consumer in consumers:
            consumer.check()


POLICY = RetryPolicy(max_attempts=3, delays=[1, 5])
FAILED = Outcome(Ending.RETRY, Failure("declined"))


@pytest.mark.parametrize(
    ("requested", "attempt", "expected"),
    [
        (DONE, 3, (Ending.DONE, 0, "")),
        (RELEASED, 3, (Ending.RELEASE, 0, "")),
        (Outcome(Ending.DEAD, Failure("invalid")), 1, (Ending.DEAD, 0, "invalid")),
        (FAILED, 1, (Ending.RETRY, 1, "declined")),
        (FAILED, 2, (Ending.RETRY, 5, "declined")),
        (FAILED, 3, (Ending.DEAD, 0, "declined")),
        (Outcome(Ending.RETRY, has_own_delay=True), 2, (Ending.RETRY, 0, "")),
        (Outcome(Ending.RETRY, delay_s=9, has_own_delay=True), 4, (Ending.DEAD, 0, "4 attempts failed")),
    ],
)
def test_what_an_attempt_becomes(requested, attempt, expected):
    outcome = decide(requested, attempt, POLICY)
    assert (outcome.ending, outcome.delay_s, outcome.cause.reason) == expected
