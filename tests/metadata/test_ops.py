"""The control payload: every op round-trips, the encoding is canonical, and unknown data is never skipped."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.accounts import Account, Policy, Secret
from broker.metadata import ops
from broker.metadata.accounts import AccountDel, AccountPut, Audited
from broker.metadata.queue_mapping import ChainItem, QueueMapping
from broker.metadata.timers import TimerCancel, TimerDone
from broker.metadata.transactions import End, Half, HalfChecked, HalfEnd
from broker.replication.membership import GroupDetail, encode_membership, member_of
from raft.core.types import Membership

ids = st.integers(1, 2**31 - 1)
offsets = st.integers(0, 2**63 - 1)
queues = st.integers(0, 65_535)
names = st.text(max_size=20)
scalars = st.one_of(offsets, names, st.binary(max_size=20))
texts = st.dictionaries(names, names, max_size=3)

name_lists = st.lists(names, max_size=3).map(tuple)
accounts = st.builds(
    Account,
    names,
    st.lists(st.builds(Secret, names, offsets), max_size=2).map(tuple),
    st.booleans(),
    st.booleans(),
    st.lists(st.builds(Policy, names, name_lists, name_lists, st.booleans(), st.booleans()), max_size=3).map(tuple),
)

chains = st.tuples(
    st.builds(ChainItem, ids, names, queues, offsets, offsets, offsets),
    st.builds(ChainItem, ids, names, queues, offsets, st.just(-1), st.just(0)),
)
mappings = st.builds(
    QueueMapping,
    names,
    offsets,
    st.integers(1, 1024),
    st.dictionaries(queues, chains, max_size=2),
    st.frozensets(queues),
)
EVERY_OP = st.one_of(
    st.builds(ops.TopicPut, ids, names, queues, queues, queues, queues, queues, st.booleans(), texts),
    st.builds(ops.CompactedTopicPut, ids, names, queues, queues),
    st.builds(ops.Compacted, ids, queues, offsets, offsets, st.binary()),
    st.builds(ops.TopicDel, ids),
    st.builds(ops.GroupPut, ids, names, st.dictionaries(names, scalars, max_size=3)),
    st.builds(ops.GroupDel, ids, st.booleans()),
    st.builds(ops.OffsetsPut, st.lists(st.tuples(ids, ids, queues, offsets), max_size=5)),
    st.builds(ops.Reset, ids, st.lists(st.tuples(ids, queues, offsets), max_size=5), names),
    st.builds(
        ops.ProducersPut,
        st.lists(
            st.builds(
                ops.ProducerRun,
                st.integers(0, 2**64 - 1),
                offsets,
                offsets,
                st.integers(1, 65_535),
                offsets,
                queues,
            ),
            max_size=3,
        ),
    ),
    st.builds(ops.OwnRecords, st.lists(st.tuples(queues, queues), max_size=5)),
    st.builds(ops.MembersPut, ids, st.lists(names, max_size=4).map(tuple)),
    st.builds(ops.LocksPut, ids, names, st.lists(st.tuples(ids, queues), max_size=4)),
    st.builds(ops.ProgressPut, names, st.one_of(offsets, names), scalars),
    st.builds(ops.ProgressDel, names, st.one_of(offsets, names)),
    st.builds(ops.ConfigPut, names, names, names),
    st.builds(ops.InSyncPut, offsets, st.lists(names, max_size=3).map(tuple), offsets),
    st.builds(ops.FeatureLevel, offsets),
    st.builds(Half, offsets, offsets, offsets),
    st.builds(HalfEnd, offsets, st.sampled_from(End), queues, st.integers(-1, 2**63 - 1), st.integers(-1, 2**63 - 1)),
    st.builds(TimerDone, queues, offsets, offsets, offsets, st.lists(offsets, max_size=3).map(tuple)),
    st.builds(TimerCancel, queues, offsets),
    st.builds(HalfChecked, st.lists(offsets, max_size=5)),
    st.builds(AccountPut, accounts),
    st.builds(ops.Trim, ids, st.lists(st.tuples(queues, offsets), max_size=5)),
    st.builds(ops.LogicalTopicPut, ids, names, queues, queues, mapping=mappings),
    st.builds(AccountDel, names),
    st.builds(Audited, names, names, names),
)


@given(st.integers(0, 2**50), st.lists(EVERY_OP, min_size=1, max_size=5))
def test_a_payload_is_canonical_and_decodes_to_the_same_ops(log_time: int, given_ops: list[ops.Op]) -> None:
    payload = ops.encode_payload(log_time, given_ops)
    assert ops.decode_payload(payload) == (log_time, given_ops)
    assert ops.decode_payload(memoryview(payload)) == (log_time, given_ops)
    assert cbor2.dumps(cbor2.loads(payload), canonical=True) == payload


@pytest.mark.parametrize("count", [0, 1, 23, 24, 255, 256, 65_535, 65_536])
def test_assembling_is_encoding(count: int) -> None:
    rows = [ops.TopicDel(1)] * count
    if not count:
        assert ops.encode_payload(5, rows) == b""
    else:
        assert ops.encode_payload(5, rows) == cbor2.dumps([1, 5, [[2, 1]] * count], canonical=True)


@pytest.mark.parametrize("offsets", [[7, 8], (7, 8), range(7, 9), array("q", [7, 8])])
def test_every_kind_of_sequence_is_encoded_as_an_array(offsets: Sequence[int]) -> None:
    assert ops.encode_op(ops.PopTake(1, 2, 3, 4, 5, 6, offsets)) == cbor2.dumps([32, 1, 2, 3, 4, 5, 6, [7, 8]])


def test_every_code_has_a_level() -> None:
    assert sorted(ops.LEVEL_OF) == [*range(1, 13), *range(14, 19), 24, 25, *range(32, 41), 45, 50, 51, 52, 60, 61, 62]


@pytest.mark.parametrize("payload", [[2, 5, []], [1, 5, [[13, 1]]], [1, 5, [[63]]], [1, 5, [["x"]]], [1, 5, [[True]]]])
def test_an_unknown_op_is_attributed_to_a_newer_version(payload: Any) -> None:
    with pytest.raises(ops.NewerVersion, match="written by a newer version"):
        ops.decode_payload(cbor2.dumps(payload))


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xff",
        cbor2.dumps(1),
        cbor2.dumps([1, 2]),
        cbor2.dumps([1, "t", []]),
        cbor2.dumps([1, -5, []]),
        cbor2.dumps([1, 5, {}]),
        cbor2.dumps([1, 5, [[]]]),
        cbor2.dumps([1, 5, [7]]),
        cbor2.dumps([1, 5, [[2]]]),
        cbor2.dumps([1, 5, [[2, 1, 1]]]),
        cbor2.dumps([1, 5, [[2, 0]]]),
        cbor2.dumps([1, 5, [[2, True]]]),
        cbor2.dumps([1, 5, [[2, 1.5]]]),
        cbor2.dumps([1, 5, [[5, [[1, 1, 65_536, 0]]]]]),
        cbor2.dumps([1, 5, [[5, 7]]]),
        cbor2.dumps([1, 5, [[7, [[1, 0, 0, 0, 0, 0]]]]]),
        cbor2.dumps([1, 5, [[7, [[1, 0, 0, 1, 0]]]]]),
        cbor2.dumps([1, 5, [[7, [[-1, 0, 0, 1, 0, 0]]]]]),
        cbor2.dumps([1, 5, [[7, [[1, True, 0, 1, 0, 0]]]]]),
        cbor2.dumps([1, 5, [[1, 1, b"name", 1, 1, 6, 0, 0, False, {}]]]),
        cbor2.dumps([1, 5, [[3, 1, "name", {"key": None}]]]),
        cbor2.dumps([1, 5, [[11, "kind", b"key", 1]]]),
        cbor2.dumps([1, 5, [[16, 1, -1, 0]]]),
        cbor2.dumps([1, 5, [[17, 1, 7, 0, 0, 0]]]),
        cbor2.dumps([1, 5, [[18, [-1]]]]),
        cbor2.dumps([1, 5, [[18, [2**63]]]]),
        cbor2.dumps([1, 5, [[4, 1]]]),  # the missing field has a default
        cbor2.dumps([1, 5, [[5, [[1, 1, 0, 0, 0]]]]]),
        cbor2.dumps([1, 5, [[12, b"key", "value", ""]]]),
        cbor2.dumps([1, 5, [[51, 1, 0, 0, 1, "YQ=="]]]),
    ],
)
def test_a_malformed_op_stops_the_group_too(payload: bytes) -> None:
    with pytest.raises(ops.ControlError):
        ops.decode_payload(payload)


@given(st.binary(max_size=60))
def test_any_bytes_decode_or_raise_the_control_error(payload: bytes) -> None:
    try:
        ops.decode_payload(payload)
    except ops.ControlError:
        pass


def test_a_queue_key_is_topic_and_queue() -> None:
    key = ops.key_of(0x1234, 0xFFFF)
    assert (key, ops.tid_of(key), ops.queue_of(key)) == (0x1234FFFF, 0x1234, 0xFFFF)


def test_a_membership_payload_of_consensus_has_a_log_time() -> None:
    member = member_of("n0", rank=1, address="10.0.0.1:40911", client_address="10.0.0.1:10911", uuid="ab" * 16)
    detail = GroupDetail(lineage=2**64 - 1, segment_bytes=1 << 20)
    assert ops.log_time_of(encode_membership(Membership((member,), (), detail), 99)) == 99
    with pytest.raises(ops.NewerVersion):
        ops.log_time_of(cbor2.dumps([2, 0, {}]))
    for damaged in (b"", cbor2.dumps([1]), cbor2.dumps([1, -1, {}]), cbor2.dumps([1, "now", {}])):
        with pytest.raises(ops.ControlError):
            ops.log_time_of(damaged)
