"""`trimq.sim` as an application's tests use it: the documented scenario, and determinism."""

from __future__ import annotations

import threading
from itertools import pairwise

import pytest
import trio

from trimq import Message, Received, Start
from trimq.errors import TrimqError
from trimq.sim import SimSettings, Simulation, run_simulation, simulate
from trimq.sim.net import _Pipe


async def power_cut(sim: Simulation) -> None:
    seen: list[bytes] = []

    async def handle(message: Received) -> None:
        seen.append(message.body)

    async with (
        sim.client() as mq,
        mq.subscribe("orders", group="billing", start=Start.FIRST) as orders,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(orders.run, handle)
        await mq.send("orders", b"before")
        victim = sim.leader(sim.groups[0])
        assert victim is not None
        await victim.kill(power=True)
        await mq.send("orders", b"after")
        await victim.start()
        assert await sim.until(lambda: {b"before", b"after"} <= set(seen), 30)
        nursery.cancel_scope.cancel()


def test_an_applications_handler_survives_power_loss_and_the_run_is_deterministic() -> None:
    first = run_simulation(power_cut, seed=7)
    assert run_simulation(power_cut, seed=7) == first != run_simulation(power_cut, seed=8)


def test_the_run_is_deterministic_when_clients_have_their_own_tasks() -> None:
    async def scenario(sim: Simulation) -> None:
        async def send() -> None:
            async with sim.client() as mq:
                await mq.send("orders", b"x")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            nursery.start_soon(send)

    assert run_simulation(scenario, seed=7) == run_simulation(scenario, seed=7)


def test_another_loop_in_the_same_process_is_left_alone() -> None:
    """Fixtures and applications may run their own event loops in other threads."""
    stop = threading.Event()
    beats: list[float] = []

    async def beat() -> None:
        while not stop.is_set():
            await trio.sleep(0.001)
            beats.append(trio.current_time())

    alone = run_simulation(power_cut, seed=7)
    thread = threading.Thread(target=trio.run, args=(beat,))
    thread.start()
    try:
        assert run_simulation(power_cut, seed=7) == alone
    finally:
        stop.set()
        thread.join()
    assert len(beats) > 10
    assert beats == sorted(beats)


def test_a_paused_leader_is_replaced_and_goes_on_as_a_follower() -> None:
    async def scenario(sim: Simulation) -> None:
        group = sim.groups[0]
        old = sim.leader(group)
        assert old is not None
        old.pause()
        assert await sim.until(lambda: sim.leader(group) not in (None, old), 10)
        async with sim.client() as mq:
            await mq.send("t", b"x")
            old.resume()
            assert await sim.until(lambda: all(not r.ready for r in old.replicas()), 1)

    run_simulation(scenario, seed=1)


def test_a_scenarios_exception_propagates() -> None:
    async def scenario(sim: Simulation) -> None:
        await trio.sleep(1)
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError):
        run_simulation(scenario, seed=1)


@pytest.mark.slow
def test_a_leader_that_is_stopped_costs_its_clients_less_than_100_ms() -> None:
    """Simulated time has no CPU cost, so this measures only the steps of the leadership transfer."""
    pauses: list[float] = []

    async def stops(sim: Simulation) -> None:
        async with sim.client(default_timeout=30) as mq, mq.producer("load") as producer:
            await producer.send(Message(topic="t", body=b"first"))
            acks = [trio.current_time()]

            async def send() -> None:
                await producer.send(Message(topic="t", body=b"on"))
                acks.append(trio.current_time())

            async def probe() -> None:
                while True:
                    nursery.start_soon(send)
                    await trio.sleep(0.005)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(probe)
                await trio.sleep(0.2)
                for _ in range(2):
                    victim = sim.leader(sim.groups[0])
                    assert victim is not None
                    acks[:] = acks[-1:]
                    assert await victim.stop()
                    await trio.sleep(0.3)
                    await victim.start()
                    assert await sim.until(lambda: sim.leader(sim.groups[0]) is not None, 5)
                    await trio.sleep(0.5)
                    pauses.append(max(after - before for before, after in pairwise(acks)))
                nursery.cancel_scope.cancel()

    run_simulation(stops, seed=7)
    print("pauses of clients in ms:", *(round(1000 * pause) for pause in pauses))
    assert max(pauses) < 0.1


def test_sends_that_wait_for_their_first_route_keep_the_order_of_their_calls() -> None:
    async def scenario(sim: Simulation) -> None:
        offsets: list[int] = []

        async def send(batch: bool) -> None:
            number = len(offsets)
            offsets.append(-1)
            messages = [Message(topic="orders", body=b"x", order_key="k") for _ in range(1 + batch)]
            offsets[number] = (await producer.send_batch(messages))[0].offset

        async with sim.client() as mq, mq.producer() as producer, trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(send, number % 4 == 0)
        assert offsets == sorted(set(offsets))

    run_simulation(scenario, seed=1)


def test_bytes_in_flight_do_not_overtake_those_held_by_a_partition() -> None:
    async def scenario(sim: Simulation) -> None:
        pipe = _Pipe("a", "b")
        sim.net.pipes.append(pipe)
        sim.net.partition("a", "b")
        sim.net.transmit(pipe, b"held, ")
        await trio.sleep(0.1)
        sim.net.transmit(pipe, b"on their way, ")
        sim.net.heal()
        sim.net.transmit(pipe, b"later")
        await trio.sleep(1)
        assert pipe.arrived == b"held, on their way, later"

    run_simulation(scenario, seed=1)


def test_a_failure_is_reported_while_a_node_is_paused() -> None:
    async def scenario(sim: Simulation) -> None:
        sim.nodes[0].pause()
        await trio.sleep(0.5)
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        run_simulation(scenario, seed=3)


def test_a_call_ends_at_its_default_timeout_and_a_scenario_at_its_limit():
    waited = []

    async def scenario(sim):
        async with sim.client(default_timeout=2) as mq:
            await mq.send("t", "before")
            await sim.nodes[0].kill()
            began = trio.current_time()
            with pytest.raises(TrimqError):
                await mq.send("t", "after")
            waited.append(trio.current_time() - began)
        await trio.sleep_forever()

    with pytest.raises(trio.TooSlowError, match="100 simulated seconds"):
        run_simulation(scenario, seed=1, settings=SimSettings(nodes=1), limit_s=100)
    assert waited == [pytest.approx(2, abs=0.5)]


@simulate(seeds=1, settings=SimSettings(broker={"preferred_leader": "n1"}))
async def test_broker_settings_override_those_of_the_simulator(sim: Simulation) -> None:
    assert await sim.until(lambda: sim.leader("broker-a") is sim.nodes[1], 30)


def test_a_power_loss_brings_no_file_back_to_a_wiped_disk():
    async def scenario(sim: Simulation) -> None:
        node = sim.nodes[0]
        (disk,) = node.disks.values()
        await disk.unlink(disk.paths()[0])  # its directory is not synced
        await node.kill()
        disk.wipe()
        disk.crash()
        assert disk.paths() == []

    run_simulation(scenario, seed=1)
