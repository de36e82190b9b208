"""Hostile input is rejected before it is expanded, as measured in allocated bytes."""

from __future__ import annotations

import tracemalloc
import zlib
from collections.abc import Callable

import cbor2
import pytest

from trimq.errors import ProtocolError, RecordError
from trimq.message.batch import ELEMENTS_MAX, BatchElement, encode_batch, iter_batch
from trimq.wire import header_cbor
from trimq.wire.body.atomic import decode_atomic
from trimq.wire.body.registration import RegisterBrokerBody
from trimq.wire.signature import is_signed

KIB = 1 << 10
MANY = 500_000
EMPTY_ARRAYS = b"\x9a" + MANY.to_bytes(4) + b"\x80" * MANY


def peak_of_refusal(decode: Callable[[bytes], object], data: bytes) -> int:
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError):
            decode(data)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("body", [EMPTY_ARRAYS, b"\x81" + EMPTY_ARRAYS, b"\x81\x86" + EMPTY_ARRAYS], ids=range(3))
def test_an_atomic_send_is_counted_before_it_is_read(body: bytes) -> None:
    assert peak_of_refusal(decode_atomic, body) < 64 * KIB


def test_no_semantic_tag_in_a_cbor_header_is_evaluated() -> None:
    pattern = cbor2.CBORTag(35, "(a|b)" * 10_000)
    assert peak_of_refusal(header_cbor.decode_header, cbor2.dumps([1, 2, 0, 3, 0, pattern, {}])) < 64 * KIB


def test_a_registration_is_measured_before_it_is_expanded() -> None:
    packed = zlib.compress(bytes(65 << 20), 1)
    assert peak_of_refusal(lambda data: RegisterBrokerBody.read(data, compressed=True), packed) < 4096 * KIB


def test_a_batch_is_read_up_to_the_limit() -> None:
    one = encode_batch([BatchElement(b"")])
    assert len(iter_batch(one * ELEMENTS_MAX)) == ELEMENTS_MAX
    with pytest.raises(RecordError, match="over the limit of 65,535 messages"):
        iter_batch(one * (ELEMENTS_MAX + 1))


def test_field_names_of_wrongly_signed_requests_are_not_kept() -> None:
    tracemalloc.start()
    try:
        for number in range(100):
            assert not is_signed("secret", {f"{number}".ljust(60_000, "x"): "", "Signature": "guess"}, b"")
        kept = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert kept < 64 * KIB
