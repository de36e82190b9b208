"""Bursts of requests are spread over passes of the event loop."""

import pytest
import trio

from trimq.remoting.pacing import METERED_FRAMES, PASS_S, TURN_S, Turns, frames_for_turn


def test_costly_requests_get_short_turns():
    assert [frames_for_turn(100, took_s, 1024) for took_s in (0, TURN_S, 1)] == [1024, 100, METERED_FRAMES]


@pytest.mark.trio
async def test_a_burst_on_many_connections_lets_other_tasks_run():
    turns, served, most = Turns(), [], 0

    async def connection():
        await turns.wait()
        turns.spent_s += PASS_S / 2
        served.append(None)

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(connection)
        while len(served) < 50:
            before = len(served)
            await trio.lowlevel.checkpoint()
            most = max(most, len(served) - before)
    assert most <= 4  # the end of one pass and the start of the next


@pytest.mark.trio
async def test_under_sustained_load_every_connection_gets_its_share():
    turns, served = Turns(), [0] * 100

    async def connection(number):
        while sum(served) < 2_000:
            await turns.wait()
            turns.spent_s += PASS_S / 2
            served[number] += 1
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        for number in range(len(served)):
            nursery.start_soon(connection, number)
    assert min(served) >= 10  # half of an even share


@pytest.mark.trio
async def test_cheap_requests_of_many_connections_are_served_in_large_batches(autojump_clock):
    turns, served, most = Turns(), 0, 0

    async def connection():
        nonlocal served
        await turns.wait()
        turns.spent_s += PASS_S / 1000
        served += 1

    turns.spent_s = PASS_S
    async with trio.open_nursery() as nursery:
        for _ in range(1000):
            nursery.start_soon(connection)
        while (before := served) < 1000:
            await trio.lowlevel.checkpoint()
            most = max(most, served - before)
    assert most > 100
