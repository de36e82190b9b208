"""The accumulator against a model of the broker's sequence rules, with lost, refused and abandoned sends."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from trimq.client.batcher import BATCH_COUNT_MAX, Accumulator, GivenUp, SealedBatch, Slot
from trimq.client.encoding import prepare
from trimq.client.model import Message, Queue, Receipt, SendStatus, from_ms
from trimq.errors import BadRequest, NotStored

QUEUES = [Queue("t", "a", number) for number in range(3)]


def slot(number: int, queue: Queue = QUEUES[0], **more: bool) -> Slot:
    message = Message(topic="t", body=b"%d" % number, id=f"{number:032X}")
    return Slot(prepare(message, 4096), queue, lambda _slot: None, number=number, **more)


def number_of(one: Slot) -> int:
    return int(one.message.body)


def receipt(one: Slot) -> Receipt:
    return Receipt(one.message.message.id, one.queue, 0, SendStatus.OK, False, from_ms(0))


# Individual cases


def test_an_idle_accumulator_sends_at_once_and_a_busy_one_batches() -> None:
    accumulator = Accumulator("a")
    accumulator.put(slot(0))
    first = accumulator.next_request()
    assert first is not None
    assert len(first.slots) == 1
    for number in range(1, 6):
        accumulator.put(slot(number))
    assert accumulator.next_request() is None, "its queue has a request in flight"
    accumulator.responded(first, stored=True)
    second = accumulator.next_request()
    assert second is not None
    assert [number_of(s) for s in second.slots] == [1, 2, 3, 4, 5]
    assert (second.first, second.end, accumulator.floor) == (1, 6, 1)


def test_other_queues_do_not_wait_for_each_other() -> None:
    accumulator = Accumulator("a")
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
    sent = [accumulator.next_request() for _ in QUEUES]
    assert [request.queue for request in sent if request] == QUEUES
    assert [request.first for request in sent if request] == [0, 1, 2]


def test_a_full_batch_is_sent_while_a_request_is_in_flight() -> None:
    accumulator = Accumulator("a")
    accumulator.put(slot(0))
    assert accumulator.next_request()
    for number in range(BATCH_COUNT_MAX + 1):
        accumulator.put(slot(number))
    full = accumulator.next_request()
    assert full is not None
    assert len(full.slots) == BATCH_COUNT_MAX
    assert accumulator.next_request() is None, "what is left is no full batch"


def test_an_unsequenced_accumulator_keeps_one_request_per_queue() -> None:
    accumulator = Accumulator("a", sequenced=False)
    accumulator.put(slot(0))
    assert accumulator.next_request()
    for number in range(2 * BATCH_COUNT_MAX):
        accumulator.put(slot(number))
    assert accumulator.next_request() is None


def test_the_window_bounds_unsettled_requests() -> None:
    accumulator = Accumulator("a", window=2)
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
    first = accumulator.next_request()
    assert first
    assert accumulator.next_request()
    assert accumulator.next_request() is None
    accumulator.responded(first, stored=True)
    assert accumulator.next_request() is not None


def test_after_a_disconnect_requests_with_unknown_outcome_are_resent_unchanged() -> None:
    accumulator = Accumulator("a")
    sent = []
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
        sent.append(accumulator.next_request())
    assert accumulator.restart() == [], "all of them may have been stored"
    assert [accumulator.next_request() for _ in QUEUES] == sent
    assert accumulator.next_request() is None


def test_the_newest_definitely_refused_requests_are_unbatched() -> None:
    accumulator = Accumulator("a")
    requests: list[SealedBatch] = []
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
        request = accumulator.next_request()
        assert request is not None
        requests.append(request)
    for request in requests[1:]:
        assert accumulator.refused(request, certain=True)
    freed = accumulator.restart()
    assert [number_of(s) for s in freed] == [1, 2]
    assert accumulator.unsettled == (requests[0],)
    accumulator.put_back(freed)
    assert accumulator.next_request() is requests[0]
    again = accumulator.next_request()
    assert again is not None
    assert again.first == 1, "the numbers of what was taken apart are used again"


def test_a_request_with_unknown_outcome_keeps_older_batches_intact() -> None:
    accumulator = Accumulator("a")
    requests: list[SealedBatch] = []
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
        request = accumulator.next_request()
        assert request is not None
        requests.append(request)
    accumulator.refused(requests[0], certain=True)
    accumulator.refused(requests[1], certain=True)
    accumulator.refused(requests[2], certain=False)
    assert accumulator.restart() == []
    assert accumulator.unsettled == tuple(requests)


def test_a_late_response_to_an_earlier_epoch_starts_nothing() -> None:
    accumulator = Accumulator("a")
    accumulator.put(slot(0))
    request = accumulator.next_request()
    assert request is not None
    accumulator.restart()
    accumulator.next_request()
    accumulator.refused(request, certain=True)
    assert not request.certain, "the newer transmission is still out"
    assert accumulator.responded(request, stored=True)


def test_an_abandoned_send_is_not_stored_if_queued_and_unknown_if_in_flight() -> None:
    accumulator = Accumulator("a")
    flying, waiting = slot(0), slot(1)
    accumulator.put(flying)
    request = accumulator.next_request()
    accumulator.put(waiting)
    assert accumulator.give_up(waiting) is GivenUp.NOT_STORED
    assert accumulator.give_up(flying) is GivenUp.UNKNOWN
    assert request is not None
    assert request.settled
    assert accumulator.idle
    assert accumulator.floor == 1, "the floor says that its number is settled"


def test_a_sequence_gap_blocks_later_requests_until_the_floor_covers_it() -> None:
    accumulator = Accumulator("a")
    requests: list[SealedBatch] = []
    for number, queue in enumerate(QUEUES):
        accumulator.put(slot(number, queue))
        request = accumulator.next_request()
        assert request is not None
        requests.append(request)
    accumulator.restart()
    accumulator.give_up(requests[1].slots[0])
    assert accumulator.next_request() is requests[0]
    assert accumulator.next_request() is None, "sequence 1 is missing at the broker, so 2 would be out of sequence"
    accumulator.responded(requests[0], stored=True)
    assert accumulator.floor == 2
    assert accumulator.next_request() is requests[2]


def test_an_explicit_batch_stays_together() -> None:
    accumulator = Accumulator("a")
    bundle = tuple(slot(number) for number in range(3))
    for one in bundle:
        one.bundle = bundle
    accumulator.put(slot(9))
    for one in bundle:
        accumulator.put(one)
    accumulator.put(slot(10))
    lone = accumulator.next_request()
    assert lone is not None
    assert len(lone.slots) == 1
    accumulator.responded(lone, stored=True)
    batch = accumulator.next_request()
    assert batch is not None
    assert tuple(batch.slots) == bundle
    assert accumulator.give_up(bundle[0]) is GivenUp.UNKNOWN
    assert batch.settled


def test_unpinned_messages_can_be_taken_out() -> None:
    accumulator = Accumulator("a")
    bound = slot(0, pinned=True)
    free = slot(1)
    accumulator.put(bound)
    accumulator.put(free)
    assert accumulator.take(lambda slot: not slot.pinned) == [free]
    assert accumulator.waiting == 1


def test_expired_messages_are_named_once() -> None:
    accumulator = Accumulator("a")
    late = Slot(slot(0).message, QUEUES[0], lambda _slot: None, deadline=5.0)
    fine = Slot(slot(1).message, QUEUES[0], lambda _slot: None, deadline=50.0)
    accumulator.put(late)
    accumulator.put(fine)
    accumulator.next_request()
    assert accumulator.expired(10.0) == [late]
    late.settle(NotStored("late"))
    assert accumulator.expired(10.0) == []


# Random runs against the model


def is_invalid(number: int) -> bool:
    return number % 37 == 5


@dataclass
class Log:
    """One producer's state in a replica group, which deduplicates by (first, count) above a floor."""

    next: int = 0
    floor: int = 0
    runs: dict[tuple[int, int], bool] = field(default_factory=dict)
    stored: list[int] = field(default_factory=list)

    def offer(self, first: int, numbers: list[int], floor: int, again: bool) -> str:
        if any(map(is_invalid, numbers)):
            return "invalid"
        self.floor = max(self.floor, floor)
        self.runs = {run: True for run in self.runs if run[0] + run[1] > self.floor}
        expected = max(self.next, floor)
        if first == expected:
            self.next = first + len(numbers)
            self.runs[first, len(numbers)] = True
            self.stored += [number for number in numbers if not (again and number in self.stored)]
            return "ok"
        if first > expected:
            return "out of sequence"
        return "duplicate" if (first, len(numbers)) in self.runs else "stale"


class Wire:
    """A connection that delivers requests and responses in order, and loses both when it breaks."""

    def __init__(self, log: Log, rng: random.Random) -> None:
        self.log = log
        self.rng = rng
        self.going: list[tuple[SealedBatch, int, list[int], int, bool]] = []
        self.coming: list[tuple[SealedBatch, str]] = []

    def deliver(self) -> None:
        if self.going:
            request, first, numbers, floor, again = self.going.pop(0)
            if self.rng.random() < 0.1:
                response = "not now"
            else:
                response = self.log.offer(first, numbers, floor, again)
                if response == "ok" and self.rng.random() < 0.05:
                    response = "unknown"
            self.coming.append((request, response))


@pytest.mark.parametrize("seed", range(60))
def test_messages_are_stored_once_and_in_order_under_random_faults(seed: int) -> None:
    rng = random.Random(seed)
    accumulator = Accumulator("a", window=rng.choice([1, 3, 64]))
    log = Log()
    wire = Wire(log, rng)
    slots: list[Slot] = []
    given_up: set[int] = set()
    surely_not: set[int] = set()
    steps = 0
    while steps < 3000 and (len(slots) < 120 or not accumulator.idle):
        steps += 1
        calm = steps > 2000
        match rng.choice(["put", "send", "send", "deliver", "deliver", "answer", "answer", "break", "give up"]):
            case "put" if len(slots) < 120:
                one = slot(len(slots), rng.choice(QUEUES))
                slots.append(one)
                accumulator.put(one)
            case "send":
                request = accumulator.next_request()
                if request is not None:
                    numbers = [number_of(s) for s in request.slots]
                    wire.going.append((request, request.first, numbers, accumulator.floor, request.again))
            case "deliver":
                wire.deliver()
            case "answer" if wire.coming:
                request, response = wire.coming.pop(0)
                assert response != "stale" or request.hole, "only an abandoned or withdrawn request is stale"
                if response == "invalid" and len(request.slots) > 1:
                    for one in request.slots:
                        one.message.alone = True
                    accumulator.put_back(accumulator.withdraw(request))
                elif response == "invalid":
                    if accumulator.responded(request, stored=False):
                        request.slots[0].settle(BadRequest("invalid"))
                        accumulator.put_back(accumulator.restart())
                elif response in ("ok", "duplicate", "stale"):
                    if accumulator.responded(request, stored=response != "stale"):
                        for one in request.slots:
                            one.settle(receipt(one))
                elif accumulator.refused(request, certain=response != "unknown"):
                    accumulator.put_back(accumulator.restart())
            case "break" if not calm and rng.random() < 0.2:
                for _ in range(rng.randrange(3)):
                    wire.deliver()
                wire = Wire(log, rng)
                accumulator.put_back(accumulator.restart())
            case "give up" if not calm and rng.random() < 0.1:
                waiting = [s for s in slots if s.outcome is None]
                if waiting:
                    one = rng.choice(waiting)
                    known = accumulator.give_up(one)
                    one.settle(NotStored("given up"))
                    given_up.add(number_of(one))
                    if known is GivenUp.NOT_STORED and not one.again:
                        surely_not.add(number_of(one))
    assert accumulator.idle, "once faults end, everything settles"
    acked = [number_of(s) for s in slots if isinstance(s.outcome, Receipt)]
    assert len(log.stored) == len(set(log.stored)), "nothing is stored twice"
    assert set(acked) <= set(log.stored), "everything acknowledged is stored"
    assert not surely_not & set(log.stored), "what was called surely not stored is not there"
    assert {number for number in range(120) if not is_invalid(number)} <= {*acked, *given_up}
    for queue in QUEUES:
        mine = [number for number in log.stored if slots[number].queue == queue]
        assert mine == sorted(mine), "order per queue is kept"
