"""Leases per pop, compared with a dictionary per message."""

from __future__ import annotations

import random
import tracemalloc

import cbor2
import pytest

from broker.metadata.in_flight import RELEASED, PopQueue
from broker.metadata.offsets import Offsets
from broker.metadata.ops import OrderTake, PopDone, PopHide, PopTake, key_of
from broker.metadata.overlay import Stamp
from broker.metadata.pop import PopOverlay, PopTable
from broker.metadata.snapshot_encoding import encode_snapshot


@pytest.mark.parametrize("seed", range(10))
def test_leases_behave_like_one_entry_per_message(seed):
    rng, queue, model = random.Random(seed), PopQueue(0), {}
    for step in range(300):
        chosen = sorted(rng.sample(range(max(queue.next, 40)), rng.randrange(40)))
        if rng.random() < 0.6:
            queue.remove(chosen)
            model = {offset: times for offset, times in model.items() if offset not in chosen}
        else:
            if rng.random() < 0.7:
                chosen = list(range(queue.next, queue.next + 32, rng.choice([1, 1, 7])))
                queue.next += rng.choice([32, 32, 200])
            times = step // 3, step // 3 + 60
            queue.take(chosen, *times)
            model |= dict.fromkeys(chosen, times)
        assert (len(queue), queue.floor) == (len(model), min(model, default=queue.next))
        leases = [queue.lease(offset) for offset in chosen]
        assert [each and (each.pop_ms, each.until_ms) for each in leases] == [model.get(offset) for offset in chosen]
    assert list(queue.offsets()) == sorted(model)
    assert PopQueue.of(queue.next, queue.rows()) == queue
    for times in set(model.values()):
        assert queue.leased(*times, 10, 900) == [at for at in sorted(model) if model[at] == times and 10 <= at <= 900]


def test_a_message_in_flight_takes_a_few_bytes():
    queue = PopQueue(0)
    tracemalloc.start()
    try:
        for first in range(1 << 40, (1 << 40) + 32_000, 32):
            queue.take(range(first, first + 32), first + 1, first + 2)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(queue) == 32_000
    assert used < 16 * len(queue)


def test_the_leader_does_not_copy_a_busy_queue_again():
    stamp, table, offsets = Stamp(), PopTable(), Offsets()
    view, seen = PopOverlay(table, stamp), []
    for index in range(1, 5):
        stamp.index = index
        op = PopTake(1, 7, 0, index + 1, index, 60, [index])
        view.apply(op, offsets)
        seen.append(view.queue(1, key_of(7, 0)))
        table.apply(op, offsets)
        view.forget(index)
    assert all(each is seen[0] for each in seen)


def test_a_release_in_an_ordered_batch_survives_a_snapshot():
    table, restored, offsets = PopTable(), PopTable(), Offsets()
    for op in (OrderTake(1, 7, 0, 3, 5, 65, "", [0, 1, 2]), PopHide(1, 7, 0, 0, RELEASED, 6)):
        table.apply(op, offsets)
    restored.restore(cbor2.loads(encode_snapshot(PopTable.encode(table.flat()))))
    assert restored.batch(1, key_of(7, 0)).counted([0, 1, 2], "") == {0: 0, 1: 0, 2: 0}
    restored.apply(PopDone([(1, 7, 0, [0])]), offsets)
    assert restored.batch(1, key_of(7, 0)).counted([1, 2], "") == {1: 1, 2: 0}
