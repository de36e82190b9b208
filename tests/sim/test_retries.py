"""Retries by clients without sequence numbers, through any replica and across failovers, in simulated time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from broker.replication.receipts import BROKEN, LOSS_MS, QUERY_TIMEOUT_S, ForwardedSend, ReceiptLog, Receipts
from raft.introduction import hello_fields
from tests.sim.unnumbered import ClientConnection
from trimq.sim import SimSettings, Simulation, run_simulation
from trimq.sim.cluster import CLIENT_IP, SimNode

TOPIC = "t"
SETTINGS = SimSettings(latency_ms=1.0, jitter_ms=0.01, disk_ms=2.0, disk_jitter_ms=0.0)


class Group:
    """A ready replica group with a topic."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.name = sim.groups[0]
        leader = sim.leader(self.name)
        assert leader is not None
        self.leader = leader
        self.follower, self.other = (node for node in sim.nodes if node is not leader)

    async def connect(self, node: SimNode) -> ClientConnection:
        replica = self.sim.replica(node, self.name)
        assert replica is not None
        return await ClientConnection.open(self.sim.clients(), replica.address, self.sim.nursery)

    async def successor(self) -> SimNode:
        assert await self.sim.until(lambda: self.sim.leader(self.name) not in (None, self.leader), 10)
        found = self.sim.leader(self.name)
        assert found is not None
        return found

    async def stored(self) -> Counter[str]:
        """Return the number of copies of each message, once all in-flight requests have settled."""
        await trio.sleep(2)
        async with self.sim.client() as mq, mq.pull() as reader:
            queue = (await reader.queues(TOPIC))[0]
            batch = await reader.read(queue, 1, max=256, wait=0.0)
        return Counter(message.body.decode() for message in batch.messages)


def run(scenario: Callable[[Group], Awaitable[None]]) -> None:
    async def main(sim: Simulation) -> None:
        group = Group(sim)
        assert (await (await group.connect(group.leader)).send(TOPIC, "first")).positions
        await trio.sleep(1)
        await scenario(group)

    run_simulation(main, seed=1, settings=SETTINGS)


@pytest.mark.parametrize("writes", range(3, 11))
def test_a_retry_is_stored_once_wherever_in_a_turn_the_leader_is_killed(writes: int) -> None:
    async def scenario(group: Group) -> None:
        connection = await group.connect(group.leader)
        attempts = []

        async def send_steadily() -> None:
            while not connection.closed:
                attempts.append(await connection.start(TOPIC, f"M{len(attempts)}"))
                await trio.sleep(0.0007)

        group.leader.disks[group.name].stall("sync", 0.004, times=100)  # the leader's own write completes the quorum
        group.sim.net.slow[group.other.ip, group.leader.ip] = 0.1
        group.sim.nursery.start_soon(send_steadily)
        await group.sim.net.mute_after(group.leader.ip, writes)
        await group.leader.kill()
        again = await group.connect(await group.successor())
        for attempt in attempts:
            assert attempt.positions or (await again.send(TOPIC, *attempt.ids)).positions
        assert await group.stored() == Counter(attempt.ids[0] for attempt in attempts)

    run(scenario)


@pytest.mark.parametrize("ids", [("M",), ("B0", "B1", "B2")], ids=["message", "batch"])
@pytest.mark.parametrize("pause_s", [0.0, 0.1])
@pytest.mark.parametrize("retry_at", ["leader", "follower", "other"])
def test_a_retry_is_stored_once_after_the_client_left_a_follower(
    retry_at: str, pause_s: float, ids: tuple[str, ...]
) -> None:
    async def scenario(group: Group) -> None:
        first, again = await group.connect(group.follower), await group.connect(getattr(group, retry_at))
        await first.start(TOPIC, *ids)
        await first.close()
        await trio.sleep(pause_s)
        assert (await again.send(TOPIC, *ids)).positions
        assert await group.stored() == dict.fromkeys(ids, 1)
        assert (await again.send(TOPIC, *ids)).positions
        assert await group.stored() == dict.fromkeys(ids, 2), "a resend after the acknowledgement is a new message"

    run(scenario)


@pytest.mark.parametrize("resend_at", ["leader", "follower", "other"])
def test_a_resend_after_a_follower_relayed_the_acknowledgement_is_a_new_message(resend_at: str) -> None:
    async def scenario(group: Group) -> None:
        first = await group.connect(group.follower)
        for pause_s in (0.0, 0.6, 0.0):
            assert (await first.send(TOPIC, "M")).positions
            await trio.sleep(pause_s)
        await first.close()
        assert (await (await group.connect(getattr(group, resend_at))).send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 4}

    run(scenario)


def test_a_retry_is_stored_once_when_the_connection_to_a_follower_broke_under_the_response() -> None:
    async def scenario(group: Group) -> None:
        first = await group.connect(group.follower)
        group.sim.net.slow[group.follower.ip, CLIENT_IP] = 0.2
        attempt = await first.start(TOPIC, "M")
        await trio.sleep(0.1)
        group.sim.net.reset(group.follower.ip, CLIENT_IP)
        await attempt.done.wait()
        assert not attempt.positions
        assert (await (await group.connect(group.leader)).send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 1}

    run(scenario)


def test_a_retry_is_stored_once_when_the_response_was_slow_between_leader_and_follower() -> None:
    async def scenario(group: Group) -> None:
        connection = await group.connect(group.follower)
        group.sim.net.slow[group.leader.ip, group.follower.ip] = 0.7
        first = await connection.start(TOPIC, "M")
        await trio.sleep(0.6)  # the client's timeout
        assert not first.done.is_set()
        assert (await connection.send(TOPIC, "M")).positions
        group.sim.net.heal()
        assert await group.stored() == {"M": 1}

    run(scenario)


def test_an_attempt_that_a_paused_follower_forwards_after_the_retry_is_not_stored() -> None:
    async def scenario(group: Group) -> None:
        first, again = await group.connect(group.follower), await group.connect(group.leader)
        group.follower.pause()
        await first.start(TOPIC, "M")
        await trio.sleep(0.6)
        assert (await again.send(TOPIC, "M")).positions
        await first.close()
        group.follower.resume()
        assert await group.stored() == {"M": 1}
        assert (await again.send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 2}

    run(scenario)


def test_two_sends_have_two_copies_although_an_attempt_arrived_after_its_retry() -> None:
    async def scenario(group: Group) -> None:
        first, again = await group.connect(group.follower), await group.connect(group.leader)
        for node in group.sim.nodes:
            node.disks[group.name].stall("sync", 0.7, times=1)
        group.sim.net.slow[CLIENT_IP, group.follower.ip] = 0.6
        await first.start(TOPIC, "M")
        await trio.sleep(0.01)
        assert (await again.send(TOPIC, "M")).positions
        group.sim.net.reset(group.follower.ip, CLIENT_IP)
        await trio.sleep(0.1)
        assert (await again.send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 2}

    run(scenario)


def test_a_retry_is_stored_once_when_the_response_died_with_the_leader_on_its_way_to_a_follower() -> None:
    async def scenario(group: Group) -> None:
        through, direct = await group.connect(group.follower), await group.connect(group.leader)
        assert (await through.send(TOPIC, "ACKNOWLEDGED")).positions
        group.sim.net.partition(group.leader.ip, group.follower.ip)
        attempt = await through.start(TOPIC, "M")
        for filler in ("X", "Y"):  # the other follower learns that M is committed
            await trio.sleep(0.05)
            assert (await direct.send(TOPIC, filler)).positions
        group.sim.net.reset(group.leader.ip, group.follower.ip)
        await group.leader.kill()
        await attempt.done.wait()
        assert not attempt.positions
        again = await group.connect(await group.successor())
        for message in ("M", "ACKNOWLEDGED"):
            assert (await again.send(TOPIC, message)).positions
        assert await group.stored() == {"ACKNOWLEDGED": 2, "M": 1, "X": 1, "Y": 1}

    run(scenario)


def test_a_follower_that_does_not_respond_delays_a_resend_and_does_not_swallow_it() -> None:
    async def scenario(group: Group) -> None:
        assert (await (await group.connect(group.follower)).send(TOPIC, "M")).positions
        group.follower.pause()
        with trio.fail_after(QUERY_TIMEOUT_S + 0.2):
            assert (await (await group.connect(group.leader)).send(TOPIC, "M")).positions
        group.follower.resume()
        assert await group.stored() == {"M": 2}

    run(scenario)


def test_a_follower_of_an_earlier_version_is_not_queried(monkeypatch: pytest.MonkeyPatch) -> None:
    def hello_without_version(*given: Any) -> dict[str, Any]:
        return {name: value for name, value in hello_fields(*given).items() if name != "app"}

    monkeypatch.setattr("raft.group.hello_fields", hello_without_version)
    monkeypatch.setattr(Receipts, "on_query", lambda *_: pytest.fail("it would close the link"))

    async def scenario(group: Group) -> None:
        for node in (group.follower, group.leader):
            assert (await (await group.connect(node)).send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 2}

    run(scenario)


def test_a_lost_response_is_recognised_after_a_leader_with_a_fast_clock() -> None:
    async def scenario(group: Group) -> None:
        group.leader.clock.jump_ms += 60_000
        assert (await (await group.connect(group.leader)).send(TOPIC, "EARLY")).positions
        await group.leader.kill()
        successor = await group.successor()
        first, again = await group.connect(successor), await group.connect(successor)
        await first.start(TOPIC, "M")
        await first.close()
        await trio.sleep(0.1)
        assert (await again.send(TOPIC, "M")).positions
        assert await group.stored() == {"EARLY": 1, "M": 1}

    run(scenario)


def test_a_response_lost_to_power_loss_is_recognised_if_the_node_returns_before_the_election() -> None:
    async def scenario(group: Group) -> None:
        connection = await group.connect(group.leader)
        group.sim.net.partition(group.leader.ip, CLIENT_IP)
        for message in ("M", "X"):
            await connection.start(TOPIC, message)
            await trio.sleep(0.05)
        await group.leader.kill(power=True)
        await trio.sleep(2.5 * SETTINGS.beat_ms / 1000)
        group.sim.net.boot(group.leader.ip)  # the machine refuses connections: its broker has not started yet
        assert (await (await group.connect(await group.successor())).send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 1, "X": 1}

    run(scenario)


@pytest.mark.parametrize("waits", [True, False], ids=["after the election", "during the election"])
def test_a_resend_is_stored_if_an_entry_that_the_next_leader_has_yet_to_apply_shows_the_response(waits: bool) -> None:
    async def scenario(group: Group) -> None:
        sim, leader = group.sim, group.leader
        await group.other.kill()  # so that only the leader can succeed itself
        connection = await group.connect(leader)
        assert (await connection.send(TOPIC, "M")).positions
        await trio.sleep(0.3)
        sim.net.partition(leader.ip, group.follower.ip)
        await connection.start(TOPIC, "X")  # its entry says that M's is committed
        await trio.sleep(0.1)
        await leader.kill()
        sim.net.heal()
        await leader.start()
        assert await sim.until(
            lambda: sim.leader(group.name) is leader if waits else sim.replica(leader, group.name), 10
        )
        assert (await (await group.connect(leader)).send(TOPIC, "M")).positions
        assert await group.stored() == {"M": 2, "X": 1}

    run(scenario)


def test_a_retry_that_waits_for_a_receipt_is_not_stored_after_the_next_retry() -> None:
    async def scenario(group: Group) -> None:
        first, again = await group.connect(group.follower), await group.connect(group.leader)
        await first.start(TOPIC, "M")
        await trio.sleep(0.003)
        group.sim.net.partition(group.leader.ip, group.follower.ip)
        await trio.sleep(0.1)
        await again.start(TOPIC, "M")  # waits for the follower
        await trio.sleep(0.6)
        group.sim.net.partition(group.follower.ip, group.leader.ip)
        last = await again.start(TOPIC, "M")
        await last.done.wait()
        group.sim.net.heal()
        assert (await group.stored())["M"] <= 2, "one copy more at most, for the follower that could not be queried"

    run(scenario)


def test_a_missed_response_does_not_count_for_another_message_of_the_same_millisecond() -> None:
    async def scenario(group: Group) -> None:
        connection = await group.connect(group.follower)
        acknowledged, missed = connection.prepare(["ACKNOWLEDGED"]), connection.prepare(["MISSED"])
        await connection.write(acknowledged, TOPIC)
        await acknowledged.done.wait()
        await trio.sleep(LOSS_MS / 1000 + 1)
        await connection.write(missed, TOPIC)
        await connection.close()
        await trio.sleep(0.1)
        again = await group.connect(group.leader)
        for message in ("ACKNOWLEDGED", "MISSED"):
            assert (await again.send(TOPIC, message)).positions
        assert await group.stored() == {"ACKNOWLEDGED": 2, "MISSED": 1}

    run(scenario)


def test_many_attempts_that_wait_for_each_others_receipts_are_stored_once() -> None:
    async def scenario(group: Group) -> None:
        connections = [await group.connect(group.follower) for _ in range(8)]
        group.sim.net.slow[group.follower.ip, group.leader.ip] = 0.1
        for connection in connections:
            await connection.start(TOPIC, "M")
            await connection.close()
            await trio.sleep(0.01)
        assert await group.stored() == {"M": 1}

    run(scenario)


@pytest.mark.trio
async def test_a_connection_that_closed_with_a_local_request_outstanding_counts_as_broken() -> None:
    class Client:
        closed = lost = False

    client, log, send = Client(), ReceiptLog(), (b"host", 1)
    forwarded = ForwardedSend(send, client, trio.current_time(), b"")
    log.forwarded(forwarded)
    log.withdrawn(forwarded)
    client.closed = True
    log.closed(client)
    assert log.receipt(send, 0) == 0
    client.lost = True  # the replica responded to another of its requests after it had closed
    assert log.receipt(send, 0) == BROKEN
    log.expire(trio.current_time() + 6)
    assert log.receipt(send, 0) == 0
