"""The ops and snapshots of earlier releases give the leases that those releases meant."""

import cbor2
import pytest

from broker.metadata import legacy
from broker.metadata.leases import LeaseState
from broker.metadata.ops import FeatureLevel, GroupPut, OrderTake, PopDone, PopHide, PopTake, TopicPut, key_of
from broker.metadata.pop import PopTable
from broker.metadata.row_kinds import LITE_FAILURES
from broker.metadata.snapshot_encoding import encode_snapshot
from broker.metadata.state import GroupState

KEY = key_of(7, 0)
BATCH = OrderTake(1, 7, 0, 3, 5, 65, "a", [0, 1, 2])
AGAIN = OrderTake(1, 7, 0, 3, 70, 130, "b", [0, 1, 2])


def applied(*ops, state=None):
    state = state or GroupState()
    for op in ops:
        state.tables.apply(op, 0)
    return state


def restored(state):
    other = GroupState()
    other.restore(state.snapshot()())
    return other


def failures(state):
    table = state.pop.queue(1, KEY)
    return {offset: table.lease(offset).failures for offset in table.offsets()}


@pytest.mark.parametrize("between", [lambda state: state, restored], ids=["log", "snapshot"])
@pytest.mark.parametrize(
    ("before", "following", "expected"),
    [
        ([], AGAIN, {0: 1, 1: 0, 2: 0}),
        ([], BATCH, {0: 0, 1: 0, 2: 0}),
        ([PopHide(1, 7, 0, 0, 0, 6)], AGAIN, {0: 0, 1: 0, 2: 0}),
        ([PopHide(1, 7, 0, 0, 5, 1)], AGAIN, {0: 1, 1: 0, 2: 0}),
        ([PopHide(1, 7, 0, 0, 0, 6), PopDone([(1, 7, 0, [0])])], OrderTake(1, 7, 0, 2, 70, 130, "", [1]), {1: 1, 2: 0}),
    ],
    ids=["timed out", "repeated", "released", "expired by a newer leader", "shorter"],
)
def test_only_the_first_message_of_an_ordered_batch_fails(between, before, following, expected):
    assert failures(applied(following, state=between(applied(BATCH, *before)))) == expected


def test_a_snapshot_below_level_7_has_the_earlier_format():
    state = applied(BATCH, PopHide(1, 7, 0, 1, 0, 9), PopTake(2, 7, 0, 2, 5, 65, [0, 1]), PopHide(2, 7, 0, 0, 0, 1))
    assert cbor2.loads(encode_snapshot(PopTable.encode(state.pop.flat(for_older=True)))) == {
        "queues": [[2, KEY, 2, [[5, 65, [1]], [0, 1, [0]]]]],
        "batches": [[1, KEY, 5, 65, "a", [0, 1, 2], [], {1: 9}, {}]],
        "released": [[1, KEY, [1]]],
        "modes": [],
    }


def test_the_attempts_of_a_lite_message_move_into_its_lease_at_level_7():
    waiting = PopTake(1, 7, 0, 2, 0, 0, [0, 1])
    state = restored(applied(GroupPut(1, "g"), TopicPut(7, "T", 1, 1), waiting, LITE_FAILURES.put((1, KEY, 0), 3)))
    assert state.pop.queue(1, KEY).lease(0).state is LeaseState.READY
    state = restored(applied(PopTake(1, 7, 0, 0, 5, 65, [0]), FeatureLevel(7), state=state))
    assert (failures(state), state.rows.all(LITE_FAILURES)) == ({0: 3, 1: 0}, {})


def test_leases_that_move_are_rebuilt_with_the_earlier_ops():
    table = applied(BATCH, AGAIN, PopHide(1, 7, 0, 2, 70, 200)).pop.queue(1, KEY)
    assert applied(*legacy.rebuild_ops(1, KEY, table)).pop.queue(1, KEY) == table
