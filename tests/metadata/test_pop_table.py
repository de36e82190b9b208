"""The same ops give the same pop state in the applied table, in the leader's view, and after a snapshot."""

from __future__ import annotations

import random

import cbor2
import pytest

from broker.metadata.leases import Lease, LeaseState
from broker.metadata.offsets import Offsets
from broker.metadata.ops import (
    LeasePut,
    OrderTake,
    PopCopied,
    PopDone,
    PopHide,
    PopOp,
    PopTake,
    RequestMode,
    decode_payload,
    encode_op,
    encode_payload,
    key_of,
)
from broker.metadata.overlay import Stamp
from broker.metadata.pop import PopOverlay, PopTable
from broker.metadata.snapshot_encoding import encode_snapshot
from broker.metadata.tables import Applied, Overlaid

GID, TID = 1, 7
KEYS = [key_of(TID, queue) for queue in range(3)]


def seen(table: PopTable | PopOverlay) -> dict[str, object]:
    """Return all externally visible state."""
    return {
        "queues": {
            place: (queue.next, list(queue.rows()), queue.floor)
            for place in sorted(set(table.places()))
            if (queue := table.queue(*place)) is not None
        },
        "copied": dict(table.copied.pop_times),
        "mode": table.mode("T", "g"),
    }


class Writer:
    """Generates ops that are valid for the current state, as a leader would."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now = 1_000

    def op(self, tables: Applied | Overlaid) -> PopOp:
        rng, pop = self.rng, tables.pop
        self.now += rng.randrange(1, 50)
        queue = rng.randrange(3)
        key = key_of(TID, queue)
        held = pop.queue(GID, key)
        batch = held.batch() if held is not None else {}
        start = held.next if held is not None else tables.offsets.get(GID, key) or 0
        kind = rng.choices(["take", "done", "hide", "order", "mode", "put", "copied"], [5, 5, 2, 3, 1, 4, 1])[0]
        out = list(held.offsets()) if held is not None else []
        some = sorted(rng.sample(out, rng.randrange(len(out) + 1)))
        if kind in ("done", "copied"):
            return (PopDone if kind == "done" else PopCopied)([(GID, TID, queue, some)])
        if kind == "put" and out:
            lease = Lease(rng.choice(list(LeaseState)), self.now, self.now + 60, rng.randrange(3), rng.random() < 0.5)
            return LeasePut(GID, TID, queue, 0, lease, some)
        if kind == "hide" and out:
            return PopHide(GID, TID, queue, rng.choice(out), self.now, self.now + rng.randrange(100))
        if kind == "order" and len(out) == len(batch):
            first = min(batch, default=start)
            taken = list(range(first, first + rng.randrange(4)))
            following = taken[-1] + 1 if taken else first + 2
            return OrderTake(GID, TID, queue, following, self.now, self.now + 60, rng.choice(["", "a", "b"]), taken)
        if kind == "mode":
            return RequestMode("T", "g", rng.choice(["PULL", "POP"]), rng.randrange(3))
        offsets = sorted(rng.sample(range(start, start + 6), rng.randrange(5)))
        return PopTake(GID, TID, queue, start + 6, self.now, self.now + 60, offsets)


@pytest.mark.parametrize("seed", range(40))
def test_the_view_matches_the_table_once_its_ops_are_applied(seed: int) -> None:
    rng = random.Random(seed)
    stamp, applied = Stamp(), Applied()
    view, writer = Overlaid(applied, stamp), Writer(rng)
    flying: list[tuple[int, PopOp]] = []
    reference = Applied()
    offsets: dict[int, int] = {}
    for index in range(1, 120):
        stamp.index = index
        op = writer.op(view)
        view.apply(op, 0)
        reference.apply(op, 0)
        flying.append((index, op))
        for _ in range(rng.randrange(3)):
            if flying:
                at, first = flying.pop(0)
                _, (again,) = decode_payload(encode_payload(0, [first]))
                assert again == first
                applied.apply(again, 0)
                view.forget(at)
        assert seen(view.pop) == seen(reference.pop), f"after op {index}: {op}"
        for key in KEYS:
            now = view.offsets.get(GID, key)
            assert now == reference.offsets.get(GID, key)
            assert (now or 0) >= offsets.get(key, 0), "offsets never go back"
            offsets[key] = now or 0
            queue = view.pop.queue(GID, key)
            if queue is not None:
                assert len(queue), "a queue without anything out costs nothing"
                assert queue.floor == min(queue.offsets())
    for index, op in flying:
        applied.apply(op, 0)
        view.forget(index)
    assert seen(applied.pop) == seen(view.pop) == seen(reference.pop)
    restored = PopTable()
    restored.restore(cbor2.loads(encode_snapshot(PopTable.encode(applied.pop.flat()))))
    assert seen(restored) == seen(applied.pop)


def test_a_scan_that_is_overtaken_by_applying_starts_over() -> None:
    stamp, base, offsets = Stamp(), PopTable(), Offsets()
    view = PopOverlay(base, stamp)
    stamp.index = 5
    op = PopTake(GID, TID, 0, 2, 1, 61, [0, 1])
    view.apply(op, offsets)
    for each in (op, PopDone([(GID, TID, 0, [0])])):
        base.apply(each, offsets)  # entries 5 and 6 are applied before 6 is scanned
    view.start_over()
    queue = view.queue(GID, key_of(TID, 0))
    assert queue is not None
    assert list(queue.offsets()) == [1]


def test_dropped_state_is_gone_from_view_and_table() -> None:
    stamp, base, offsets = Stamp(), PopTable(), Offsets()
    base.apply(PopTake(GID, TID, 0, 2, 1, 61, [0, 1]), offsets)
    base.apply(OrderTake(2, TID, 1, 2, 1, 61, "", [0, 1]), offsets)
    base.apply(PopTake(GID, 8, 0, 2, 1, 61, [0, 1]), offsets)
    for by_topic in (True, False):
        table, view = PopTable(), PopOverlay(base, stamp)
        table.restore(cbor2.loads(encode_snapshot(PopTable.encode(base.flat()))))
        for each in (table, view):
            if by_topic:
                each.drop_topic(TID)
            else:
                each.drop_group(2)
                each.drop(GID, KEYS[0])
        assert seen(table) == seen(view)
        assert list(table.places()) == [(GID, key_of(8, 0))]


@pytest.mark.parametrize(
    "raw",
    [
        [32, 1, 1, 0, 5, 1, 2],
        [32, 1, 1, 70_000, 5, 1, 2, []],
        [32, 1, 1, 0, 5, 1, 2, [-1]],
        [33, [[1, 2, 3]]],
        [34, 1, 1, 0, "x", 1, 2],
        [35, 1, 1, 0, 5, 1, 2, 3, []],
        [36, "T", "g", 1, 0],
        [61, 1, 1, 0, 5, [5, 1, 2, 0, False, False, ""], []],
        [62, [[1, 2, 3]]],
    ],
)
def test_malformed_ops_are_named(raw: list[object]) -> None:
    from broker.metadata.ops import ControlError

    with pytest.raises(ControlError, match=f"op code {raw[0]} is malformed"):
        decode_payload(cbor2.dumps([1, 0, [raw]], canonical=True))


def test_an_op_of_32_messages_is_small() -> None:
    lease = Lease(LeaseState.FETCHED, 1_700_000_000_000, 1_700_000_060_000)
    op = LeasePut(GID, TID, 3, 1_000_032, lease, range(1_000_000, 1_000_032))
    assert len(encode_op(op)) < 200
