"""Joining and slicing of queued output."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from trimq.remoting.outbox import CHUNK_BYTES, Outbox


def test_small_frames_are_sent_as_one_chunk() -> None:
    outbox = Outbox()
    for frame in (b"one", b"two", b"three"):
        outbox.put(frame)
    assert outbox.size == 11
    assert outbox.take() == b"onetwothree"
    assert not outbox
    assert outbox.size == 0


@given(st.lists(st.sampled_from([1, 100, CHUNK_BYTES - 1, CHUNK_BYTES, 3 * CHUNK_BYTES, 9 * CHUNK_BYTES]), max_size=12))
def test_chunks_are_bounded_and_carry_every_byte_in_order(sizes: list[int]) -> None:
    outbox = Outbox()
    frames = [bytes([n + 1]) * size for n, size in enumerate(sizes)]
    for frame in frames:
        outbox.put(frame)
    pieces = []
    while outbox:
        before = outbox.size
        pieces.append(outbox.take())
        assert 0 < len(pieces[-1]) <= 4 * CHUNK_BYTES
        assert outbox.size == before - len(pieces[-1])
    assert b"".join(pieces) == b"".join(frames)


def test_clear_drops_everything_and_returns_the_size() -> None:
    outbox = Outbox()
    outbox.put(b"abc")
    outbox.put(b"de")
    assert outbox.clear() == 5
    assert not outbox
    assert outbox.size == 0
