"""Single acknowledgements that arrive in one read are logged as one op."""

from __future__ import annotations

from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import pytest
import trio
from trio.testing import MockClock

from broker.log.admission import Admission
from broker.metadata.ops import PopDone
from broker.replication.base import Overloaded
from tests.broker.helpers.pop import committed, create, send
from tests.broker.pop_user import Popped, PopUser
from tests.broker.support import open_local
from tests.support.calls import counted_calls
from trimq.wire.codes import ResponseCode
from trimq.wire.command import decode, encode
from trimq.wire.frame import FrameDecoder
from trimq.wire.pop import ack_request

pytestmark = pytest.mark.trio


@asynccontextmanager
async def popping(count: int):
    """Yield a consumer with `count` messages of two queues in flight, and a function that acks in one write."""
    async with open_local() as (replica, user, world):
        await create(user, "T", 2)
        consumer = PopUser(user, "g", "T")
        await send(consumer, count, queues=2)
        await trio.sleep(1)  # handles from the first millisecond of a term cannot be acknowledged twice
        host, _, port = replica.address.rpartition(":")

        async def acknowledge(popped: list[Popped]) -> list[int]:
            requests = [ack_request("g", each.topic, each.handle) for each in popped]
            for opaque, request in enumerate(requests):
                request.opaque = opaque
            codes, decoder = {}, FrameDecoder()
            await stream.send_all(b"".join(map(encode, requests)))
            while len(codes) < len(requests):
                codes |= {
                    each.opaque: each.code for each in map(decode, decoder.feed(await stream.receive_some(1 << 16)))
                }
            return [codes[opaque] for opaque in sorted(codes)]

        async with aclosing(await world.at("10.0.9.2").connect(host, int(port))) as stream:
            popped = sorted(await consumer.pop(count), key=lambda each: int(each.body))
            yield consumer, popped, acknowledge


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of offsets in each op that ends leases."""
    found, put_ops = [], Admission.put_ops

    def record(self, ops, *args, **options):
        found.extend(sum(len(row[-1]) for row in op.rows) for op in ops if isinstance(op, PopDone))
        put_ops(self, ops, *args, **options)

    monkeypatch.setattr(Admission, "put_ops", record)
    return found


async def test_one_read_is_one_op(autojump_clock: MockClock, logged: list[int]) -> None:
    async with popping(32) as (consumer, popped, acknowledge):
        with counted_calls() as found:
            assert await acknowledge(popped) == [ResponseCode.SUCCESS] * 32
        assert logged == [32]
        assert found["calls"] / 32 < 160
        assert [await committed(consumer, queue) for queue in range(2)] == [16, 16]


async def test_a_stale_handle_fails_alone(autojump_clock: MockClock, logged: list[int]) -> None:
    async with popping(8) as (consumer, popped, acknowledge):
        assert await consumer.hide(replace(popped[3]), 0) == 0
        await trio.sleep(1)
        logged.clear()
        assert await acknowledge([*popped, popped[0]]) == [0, 0, 0, ResponseCode.NO_MESSAGE, 0, 0, 0, 0, 0]
        assert logged == [3, 4]
        assert [await committed(consumer, queue) for queue in range(2)] == [4, 4]


async def test_an_overloaded_leader_refuses_each(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def refuse(self, ops, *, responses, pace):
        attempts.append(len(responses))
        raise Overloaded("too much is waiting")

    async with popping(4) as (consumer, popped, acknowledge):
        with monkeypatch.context() as patch:
            patch.setattr(Admission, "put_ops", refuse)
            assert await acknowledge(popped) == [ResponseCode.SYSTEM_BUSY] * 4
        assert attempts == [4, 1, 1, 1, 1]
        assert await committed(consumer, 0) == 0
