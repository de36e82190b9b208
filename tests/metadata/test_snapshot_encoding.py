"""A snapshot that is written in chunks has the same bytes as one written at once."""

from __future__ import annotations

import gc

import cbor2
import pytest

from broker.metadata.ops import key_of
from broker.metadata.snapshot_encoding import Rows, _Input, _Output, decode_snapshot, encode_snapshot
from broker.metadata.state import GroupState
from broker.metadata.transactions import Half


@pytest.mark.parametrize("count", [0, 23, 24, 255, 256, 257, 600])
def test_rows_are_encoded_like_a_list(count: int) -> None:
    rows = [[n, {"b": 1, "a": n}] for n in range(count)]
    lazy = Rows(iter(rows))
    assert encode_snapshot({"rows": lazy, "a": 1}) == cbor2.dumps({"rows": rows, "a": 1}, canonical=True)


def test_the_encoder_returns_to_the_interpreter_often(monkeypatch: pytest.MonkeyPatch) -> None:
    state = GroupState()
    for n in range(20_000):
        state.transactions.apply(Half(n, 1_000 * n, 0), n)
        state.offsets.put(1, n, n)
    assert not gc.is_tracked(state.transactions.open[0])
    write, sizes = _Output.write, list[int]()

    def counted(output: _Output, data: bytes) -> int:
        sizes.append(len(data))
        return write(output, data)

    monkeypatch.setattr(_Output, "write", counted)
    restored = GroupState()
    restored.restore(state.snapshot()())
    assert restored.transactions.open == state.transactions.open
    assert max(sizes) < 16_384 < sum(sizes)


def test_the_decoder_returns_to_the_interpreter_often(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [[n, n, n] for n in range(20_000)]
    read, sizes = _Input.read, list[int]()

    def counted(source: _Input, size: int) -> bytes:
        sizes.append(size)
        return read(source, size)

    monkeypatch.setattr(_Input, "read", counted)
    assert decode_snapshot(encode_snapshot(rows)) == rows
    assert max(sizes) < 16_384 < sum(sizes)


def test_offsets_are_copied_when_they_change_and_not_for_the_snapshot() -> None:
    state = GroupState()
    for gid in (1, 2, 3):
        for tid in (1, 2):
            state.offsets.put(gid, key_of(tid, 0), 5)
    assert state.offsets.flat()["groups"][1] is state.offsets.of_group(1)
    before, encode = state.snapshot()(), state.snapshot()
    state.offsets.put(1, key_of(2, 0), 6)
    state.offsets.drop_topic(1)
    assert encode() == before
    assert [state.offsets.of_group(gid) for gid in (1, 2)] == [{key_of(2, 0): 6}, {key_of(2, 0): 5}]


def test_values_that_span_the_decoder_s_reads_are_intact():
    rows = {f"row {number}": bytes([number % 251]) * (number % 97) for number in range(2_000)}
    assert decode_snapshot(encode_snapshot(rows)) == rows
