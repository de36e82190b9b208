"""Sends of many connections are admitted together, and each connection still sees its own responses in order."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from broker.log.plain_sends import PlainSends
from tests.broker.support import User, open_local, open_user
from tests.support.calls import counted_calls
from trimq.message.record import unpack_records
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

pytest.importorskip("broker.log.fast_path", reason="no C compiler where trimq was installed")
pytestmark = pytest.mark.trio

CONNECTIONS = 40


@asynccontextmanager
async def connected_users() -> AsyncIterator[list[User]]:
    async with open_local() as (replica, first, world), AsyncExitStack() as stack:
        await first.send("T", b"creates the topic", queue=3)
        users = [
            await stack.enter_async_context(open_user(world, replica.address, host=f"10.0.8.{number}"))
            for number in range(CONNECTIONS)
        ]
        for user in users:
            await user.request(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": "0"})
        yield users


async def send_at_once(users: Sequence[User], *, refused: int = -1) -> dict[int, Command]:
    responses: dict[int, Command] = {}

    async def send(number: int) -> None:
        responses[number] = await users[number].send("T", b"%d" % number, queue=99 if number == refused else 0)

    async with trio.open_nursery() as nursery:
        for number in range(len(users)):
            nursery.start_soon(send, number)
    return responses


async def test_one_pass_is_one_run(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    runs, admit = count(), PlainSends._admit
    monkeypatch.setattr(PlainSends, "_admit", lambda *args: (next(runs), admit(*args))[1])
    async with connected_users() as users:
        await send_at_once(users)  # the earlier single sends paused gathering
        before = next(runs)
        with counted_calls() as found:
            await send_at_once(users)
        assert next(runs) - before <= 3
    assert found["calls"] / CONNECTIONS < 620  # includes the clients, which make most of the calls


async def test_each_connection_gets_its_own_response(autojump_clock: MockClock) -> None:
    async with connected_users() as users:
        responses = await send_at_once(users, refused=7)
        assert responses.pop(7).code == ResponseCode.INVALID_PARAMETER
        records = unpack_records((await users[0].pull("T", 0, 0, count=CONNECTIONS)).body)
        records += unpack_records((await users[0].pull("T", 0, len(records))).body)
    assert len(records) == len(responses)
    for number, response in responses.items():
        record = records[int(response.ext["queueOffset"])]
        assert (bytes(record.body), record.born_host[:4]) == (b"%d" % number, bytes([10, 0, 8, number]))


@pytest.mark.parametrize("passes", [0, 1, 2])
async def test_a_gathered_send_is_not_overtaken(autojump_clock: MockClock, passes: int) -> None:
    """The second send of each connection is not plain, so it is served as soon as it is read."""
    offsets: dict[tuple[int, int], int] = {}

    async def send(user: User, number: int, step: int, submitted: trio.Event) -> None:
        submitted.set()
        response = await user.send("T", b"x", props={"note": "DELAYED" if step else "plain"})
        offsets[number, step] = int(response.ext["queueOffset"])

    async def send_two(user: User, number: int, nursery: trio.Nursery) -> None:
        nursery.start_soon(send, user, number, 0, submitted := trio.Event())
        await submitted.wait()
        for _ in range(passes):
            await trio.lowlevel.checkpoint()
        await send(user, number, 1, trio.Event())

    async with connected_users() as users, trio.open_nursery() as nursery:
        for number, user in enumerate(users):
            nursery.start_soon(send_two, user, number, nursery)
    assert all(offsets[number, 0] < offsets[number, 1] for number in range(CONNECTIONS))
