"""Leases per pop, compared with a dictionary per message."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from broker.metadata.leases import Lease, LeaseState, LeaseTable
from broker.metadata.offsets import Offsets
from broker.metadata.ops import LeasePut, key_of
from broker.metadata.overlay import Stamp
from broker.metadata.pop import PopOverlay, PopTable


@pytest.mark.parametrize("seed", range(10))
def test_leases_behave_like_one_entry_per_message(seed):
    rng, table, model = random.Random(seed), LeaseTable(0), {}
    for step in range(300):
        chosen = sorted(rng.sample(range(max(table.next, 40)), rng.randrange(40)))
        if rng.random() < 0.6:
            table.remove(chosen)
            model = {offset: lease for offset, lease in model.items() if offset not in chosen}
        else:
            if rng.random() < 0.7:
                chosen = list(range(table.next, table.next + 32, rng.choice([1, 1, 7])))
                table.next += rng.choice([32, 32, 200])
            lease = Lease(rng.choice(list(LeaseState)), step // 3, step // 3 + 60, ordered=rng.random() < 0.2)
            table.put(chosen, lease)
            model |= dict.fromkeys(chosen, lease)
        assert (len(table), table.floor) == (len(model), min(model, default=table.next))
        assert table.ready == sum(lease.is_ready for lease in model.values())
        assert [table.lease(offset) for offset in chosen] == [model.get(offset) for offset in chosen]
    assert list(table.offsets()) == sorted(model)
    assert list(table.ready_offsets()) == [at for at in sorted(model) if model[at].is_ready]
    assert list(table.batch().items()) == [(at, model[at]) for at in sorted(model) if model[at].ordered]
    assert LeaseTable.of(table.next, table.rows()) == table
    for lease in set(model.values()):
        assert table.leased(lease, 10, 900) == [at for at in sorted(model) if model[at] == lease and 10 <= at <= 900]


def test_a_message_in_flight_takes_a_few_bytes():
    table = LeaseTable(0)
    tracemalloc.start()
    try:
        for first in range(1 << 40, (1 << 40) + 32_000, 32):
            table.put(range(first, first + 32), Lease(LeaseState.STARTED, first + 1, first + 2))
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(table) == 32_000
    assert used < 16 * len(table)


def test_the_leader_does_not_copy_a_busy_queue_again():
    stamp, table, offsets = Stamp(), PopTable(), Offsets()
    view, seen = PopOverlay(table, stamp), []
    for index in range(1, 5):
        stamp.index = index
        op = LeasePut(1, 7, 0, index + 1, Lease(LeaseState.STARTED, index, 60), [index])
        view.apply(op, offsets)
        seen.append(view.queue(1, key_of(7, 0)))
        table.apply(op, offsets)
        view.forget(index)
    assert all(each is seen[0] for each in seen)
