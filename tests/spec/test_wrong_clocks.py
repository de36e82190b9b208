"""Clocks that are 30 days ahead for a while, on every node or on the leader alone."""

import random
import re
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from math import inf

import pytest
import trio

from broker.admin.http_status import make_pages
from tests.spec.deployment import SECRET, Deployment, Setup, simulated_tools
from tests.spec.recovery import add_again
from tests.support.seeds import further
from trimq import Message, Outcome, Retry, Start
from trimq.admin.consumers import progress_at
from trimq.errors import BrokerError
from trimq.sim import SimSettings, run_simulation, simulate
from trimq.sim.cluster import CLIENT_IP, SimClock
from trimq.wire.body.stats import TimeSpans
from trimq.wire.codes import RequestCode

MONTH_MS = 30 * 86_400_000
SETUP = Setup(nodes=3)


class Clocks:
    def __init__(self, sim, who):
        self.sim, self.restart, self.cluster = sim, "restarted" in who, Deployment(sim, SETUP)
        self.nodes = [sim.leader("broker-a")] if who == "leader" else sim.nodes

    async def set(self, jump_ms):
        for node in self.sim.nodes if self.restart else ():
            await node.kill()
        for node in self.nodes:
            node.clock.jump_ms = jump_ms
        for node in self.sim.nodes if self.restart else ():
            await node.start()
        assert await self.sim.until(lambda: bool(self.sim.leader("broker-a")), 60)
        await trio.sleep(2)

    async def fail_over(self):
        leader = self.sim.leader("broker-a")
        await leader.kill()
        assert await self.sim.until(lambda: bool(self.sim.leader("broker-a")), 60)
        await leader.start()


def with_clocks(scenario):
    @pytest.mark.parametrize("who", [further("all, restarted"), further("all"), "leader"])
    def test(who):
        async def main(sim):
            await trio.sleep(1)
            async with Deployment(sim, SETUP).connect() as mq:
                await mq.admin.create_topic("jobs", queues=1)
                await mq.admin.create_topic("other", queues=1)
                await scenario(Clocks(sim, who), mq)

        with simulated_tools():
            run_simulation(main, seed=1, settings=SETUP.settings(groups=1), limit_s=inf)

    return test


def now():
    return datetime.fromtimestamp(SimClock().wall_ms() / 1000, UTC)


async def pollute(clocks, mq):
    await clocks.set(MONTH_MS)
    await mq.send("other", "stamped in the future")
    await clocks.set(0)


async def arrivals(mq, seconds):
    """Return the seconds from now at which each text arrives."""
    found, begun = {}, trio.current_time()
    with trio.move_on_after(seconds):
        async with mq.pop("jobs", group="watch", start=Start.FIRST) as jobs:
            async for job in jobs:
                assert job.text not in found
                found[job.text] = trio.current_time() - begun
                await job.ack()
    return found


@with_clocks
async def test_delays_keep_their_length_after_the_correction(clocks, mq):
    await pollute(clocks, mq)
    await mq.send("jobs", "duration", delay=timedelta(seconds=20))
    await mq.send("jobs", "time", at=now() + timedelta(seconds=30))
    await mq.send("jobs", "level", delay_level=3)
    due = sorted(each.due - now() for each in await mq.admin.timers("jobs"))
    assert [round(each.total_seconds()) for each in due] == [20, 30]
    assert await arrivals(mq, 35) == pytest.approx({"level": 10.2, "duration": 20, "time": 30}, abs=0.3)


@with_clocks
async def test_waits_continue_through_failovers_while_the_log_time_stands_still(clocks, mq):
    await pollute(clocks, mq)
    for number in range(3):
        await mq.send("jobs", f"early {number}", delay=timedelta(seconds=1))
        await mq.send("jobs", f"late {number}", delay=timedelta(seconds=90))
        await trio.sleep(20)
        await clocks.fail_over()
    found = await arrivals(mq, 100)
    assert len(found) == 6
    assert 20 < found["late 0"] < found["late 1"] < found["late 2"] < 72


@with_clocks
async def test_what_began_under_the_wrong_clock_ends_and_what_began_before_is_not_early(clocks, mq):
    await mq.send("jobs", "next month", delay=timedelta(days=30, seconds=60))
    await clocks.set(MONTH_MS)
    await mq.send("jobs", "duration", delay=timedelta(seconds=30))
    await mq.send("jobs", "level", delay_level=4)
    await clocks.set(0)
    assert set(await arrivals(mq, 120)) == {"duration", "level"}
    (waiting,) = await mq.admin.timers("jobs")
    assert abs(waiting.due - now() - timedelta(days=30)) < timedelta(minutes=2)


@with_clocks
async def test_leases_end_and_retries_arrive(clocks, mq):
    await clocks.set(MONTH_MS)
    await mq.send("jobs", "job")
    attempts = {"pop": [], "subscribe": []}

    async def consume(mode):
        async def handle(job):
            attempts[mode].append(job.attempt)
            if job.attempt < 3:
                raise Retry(after=timedelta(seconds=20))

        async with getattr(mq, mode)("jobs", group=mode, start=Start.FIRST) as jobs:
            await jobs.run(handle)

    async with trio.open_nursery() as nursery:
        for mode in attempts:
            nursery.start_soon(consume, mode)
        await trio.sleep(5)
        await clocks.set(0)
        await trio.sleep(20)
        assert max(map(len, attempts.values())) <= 2
        await trio.sleep(70)
        nursery.cancel_scope.cancel()
    assert attempts == {"pop": [1, 2, 3], "subscribe": [1, 2, 3]}


@with_clocks
async def test_a_schedule_returns_to_the_present(clocks, mq):
    await mq.repeat("jobs", "tick", name="tick", cron="*/10 * * * * *")
    await pollute(clocks, mq)
    (before,) = await mq.admin.topic_queues("jobs")
    await trio.sleep(60)
    (after,) = await mq.admin.topic_queues("jobs")
    assert after.messages - before.messages == 6


@with_clocks
async def test_an_undecided_transaction_is_checked(clocks, mq):
    await pollute(clocks, mq)

    async def check(message):
        return Outcome.COMMIT

    async with mq.producer("payments", check=check) as producer:
        await producer.transaction(Message(topic="jobs", body=b"paid")).begin()
        assert set(await arrivals(mq, 10)) == {"paid"}


@with_clocks
async def test_a_leap_deletes_nothing(clocks, mq):
    await mq.admin.set_retention("jobs", age="1d")
    for topic in "jobs", "other", "other":
        for number in range(20):
            await mq.send(topic, random.Random(number).randbytes(10_000))
        for node in clocks.sim.nodes:
            await node.replicas()[0].store.snapshot()
    await trio.sleep(30)
    hours = (4 - datetime.fromtimestamp(now().timestamp()).hour) % 24
    await clocks.set(MONTH_MS + hours * 3_600_000)
    await mq.send("other", "x")
    await trio.sleep(100)
    if not clocks.restart:
        await mq.admin.session.request("broker-a", RequestCode.DELETE_EXPIRED_COMMITLOG)
    assert [(await mq.admin.topic_queues(topic))[0].messages for topic in ("jobs", "other")] == [20, 41]
    assert [node.replicas()[0].store.log.first_index for node in clocks.sim.nodes] == [1, 1, 1]


@with_clocks
async def test_nor_does_a_new_store_whose_log_has_the_leap_in_it(clocks, mq):
    await mq.admin.set_retention("jobs", age="1d")
    await mq.send("jobs", "x")
    await trio.sleep(15)
    await clocks.set(MONTH_MS)
    await mq.send("other", "stamped in the future")
    node = clocks.sim.leader("broker-a") if len(clocks.nodes) > 1 else clocks.nodes[0]
    await node.kill()
    assert await clocks.sim.until(lambda: bool(clocks.sim.leader("broker-a")), 60)
    await mq.admin.remove_replica("broker-a", node.name, maintenance=True)
    await add_again(mq, node)
    await trio.sleep(12)
    is_alone = len(clocks.nodes) == 1
    with pytest.raises(BrokerError, match="is wrong") if is_alone else nullcontext():
        await mq.admin.transfer_leader("broker-a", node.name)
    await trio.sleep(25)
    assert (clocks.sim.leader("broker-a") is node) != is_alone
    assert node.replicas()[0].store.ages.doubt_ms() > MONTH_MS - 60_000
    assert (await mq.admin.topic_queues("jobs"))[0].messages == 1


@pytest.mark.parametrize("is_restarted", [False, further(True)])
@simulate(seeds=1, settings=SimSettings())
async def test_a_replica_whose_clock_is_behind_does_not_lead(sim, is_restarted):
    slow = sim.nodes[0]
    async with sim.client() as mq:
        await mq.send("jobs", "x")
        assert await sim.until(lambda: sim.leader("broker-a") is slow, 60)
        if is_restarted:
            await slow.kill()
        slow.clock.jump_ms = -3_600_000
        await sim.heal() if is_restarted else await trio.sleep(3)
        led_s = 0
        for _ in range(90):
            await trio.sleep(1)
            led_s += sim.leader("broker-a") is slow
        assert led_s <= 2 * is_restarted
        slow.clock.jump_ms = 0
        assert await sim.until(lambda: sim.leader("broker-a") is slow, 60)


@pytest.mark.parametrize("meanwhile", ["one is down", further("all were down")])
@simulate(seeds=1, settings=SimSettings())
async def test_nor_does_it_during_or_after_an_outage(sim, meanwhile):
    slow, _, third = sim.nodes
    await trio.sleep(15)  # until each has saved its time
    for node in [third] if meanwhile == "one is down" else sim.nodes:
        await node.kill()
    for node in sim.nodes:
        node.clock.jump_ms = (5 * (meanwhile == "all were down") - (node is slow)) * 3_600_000
    if meanwhile == "all were down":
        await sim.heal()
    await trio.sleep(15)
    for _ in range(90):
        await trio.sleep(1)
        assert sim.leader("broker-a") not in (slow, None)


@simulate(seeds=1, settings=SimSettings())
async def test_a_corrected_clock_leads_again_while_a_replica_is_down(sim):
    first, second, third = sim.nodes
    await third.kill()
    for slow, right in (first, second), (second, first):
        await trio.sleep(15)
        slow.clock.jump_ms = -3_600_000
        await trio.sleep(15)
        assert sim.leader("broker-a") is right
        slow.clock.jump_ms = 0


@simulate(seeds=1, settings=SimSettings())
async def test_clocks_that_leap_after_an_outage_do_not_take_leadership(sim):
    right, *others = sim.nodes
    await trio.sleep(15)  # until each has saved its time
    for node in sim.nodes:
        await node.kill()
        node.clock.jump_ms = 7_200_000
    await sim.heal()
    assert await sim.until(lambda: sim.leader("broker-a") is right, 60)
    for node in others:
        node.clock.jump_ms += MONTH_MS
    await trio.sleep(30)
    assert sim.leader("broker-a") is right


@pytest.mark.parametrize("minutes", [further(45), 480])
@simulate(seeds=1, settings=SimSettings())
async def test_a_preferred_leader_that_returns_with_a_leap_does_not_lead(sim, minutes):
    ahead = sim.nodes[0]
    await trio.sleep(15)  # until each has saved its time
    await ahead.kill()
    ahead.clock.jump_ms = minutes * 60_000
    await trio.sleep(3)
    await ahead.start()
    for second in range(120):
        await trio.sleep(1)
        if second == 45:
            await next(node for node in sim.nodes[1:] if node is not sim.leader("broker-a")).stop()
        assert sim.leader("broker-a") is not ahead


@pytest.mark.parametrize("errors_ms", [(1_500_000, None), (MONTH_MS, MONTH_MS)])
@simulate(seeds=1)
async def test_clocks_that_are_ahead_do_not_take_leadership(sim, errors_ms):
    right, *others = sim.nodes
    await trio.sleep(15)  # until each has saved its time
    for node, error_ms in zip(others, errors_ms, strict=True):
        await node.kill()
        if error_ms is not None:
            node.clock.jump_ms = error_ms
            await node.start()
            await trio.sleep(3)
    right.clock.jump_ms = 1_000  # so that it compares now
    await trio.sleep(5)
    assert sim.leader("broker-a") is right


@with_clocks
async def test_a_leap_expires_no_lite_topic(clocks, mq):
    await mq.admin.create_topic("chat", queues=1, lite=True)
    await clocks.cluster.command("admin", "updateTopic", "-t", "chat", "-a", "+lite.topic.expiration=1440")
    await mq.send("chat", "before", lite_topic="a")
    await clocks.set(MONTH_MS)
    await mq.send("chat", "during", lite_topic="a")
    await clocks.set(0)
    async with mq.lite("chat", group="g", lite_topics="a") as chat:
        with trio.fail_after(10):
            assert (await anext(chat)).text == "before"


@with_clocks
async def test_a_delivery_from_before_a_reset_is_not_taken_for_a_later_one(clocks, mq):
    await pollute(clocks, mq)
    await mq.send("jobs", "job")
    async with mq.pop("jobs", group="g", start=Start.FIRST) as jobs:
        deliveries = []
        for _ in range(3):
            deliveries += await jobs.receive(wait=3)
            if len(deliveries) < 3:
                await mq.admin.reset("g", "jobs", to=Start.FIRST)
                await trio.sleep(5)
        assert [await each.ack() for each in deliveries[1:]] == [False, True]


@with_clocks
async def test_lag_ages_after_a_correction(clocks, mq):
    await pollute(clocks, mq)
    async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
        await mq.send("jobs", "done")
        await (await anext(jobs)).ack()
    await mq.send("jobs", "waiting")
    await trio.sleep(40)
    page = await make_pages(clocks.sim.leader("broker-a").replicas()[0].parts)["/metrics"]({})
    (age_ms,) = re.findall(r'rocketmq_consumer_lag_latency_milliseconds{.*topic="jobs".*} (\d+)', page[2].decode())
    assert 40_000 <= int(age_ms) < 41_000
    response = await mq.admin.session.request(
        "broker-a", RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "jobs", "group": "g"}
    )
    stats = await progress_at(mq.admin.session, "g", "jobs", "broker-a")
    assert max(row.lastTimestamp for row in stats.offsetTable.values()) < SimClock().wall_ms() - 40_000
    assert 40_000 <= TimeSpans.from_json(response.body).consumeTimeSpanSet[0].delayTime < 41_000


@with_clocks
async def test_lag_ages_even_if_the_producers_clock_leapt_too(clocks, mq):
    async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
        await mq.send("jobs", "done")
        await (await anext(jobs)).ack()
    await clocks.set(MONTH_MS)
    mq.instance.clock.jump_ms = MONTH_MS
    await mq.send("jobs", "waiting")
    await clocks.set(0)
    await trio.sleep(100)
    response = await mq.admin.session.request(
        "broker-a", RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "jobs", "group": "g"}
    )
    assert 90_000 <= TimeSpans.from_json(response.body).consumeTimeSpanSet[0].delayTime < 110_000


@pytest.mark.parametrize("crash", ["killed", "cut off"])
@pytest.mark.parametrize("error_ms", [MONTH_MS, -MONTH_MS])
@simulate(seeds=1)
async def test_a_wrong_clock_that_wins_an_election_writes_nothing(sim, error_ms, crash):
    await trio.sleep(15)
    leader = sim.leader("broker-a")
    wrong, right = (node for node in sim.nodes if node is not leader)
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        wrong.clock.jump_ms = error_ms
        await right.kill()
        await mq.send("jobs", "later", delay=timedelta(hours=1))  # so only the wrong one can be elected
        await mq.send("jobs", "kept", ttl=timedelta(hours=1))
        if crash == "killed":
            await leader.kill()
        else:
            sim.isolate(leader)
        await right.start()
        assert await sim.until(lambda: sim.leader("broker-a") is right, 10)
        assert not any(each.event.ready for each in wrong.replicas()[0].parts.replicator.status().history)
        assert list(await arrivals(mq, 20)) == ["kept"]


@pytest.mark.parametrize("failure", ["crash", further("restart while the third is down")])
@pytest.mark.parametrize("minutes", [45, further(480)])
@simulate(seeds=1)
async def test_nor_does_one_that_was_wrong_at_its_start(sim, minutes, failure):
    await trio.sleep(15)
    leader = sim.leader("broker-a")
    wrong, right = (node for node in sim.nodes if node is not leader)
    await wrong.stop()
    wrong.clock.jump_ms = minutes * 60_000
    await wrong.start()
    await trio.sleep(15)
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await right.kill()
        await mq.send("jobs", "later", delay=timedelta(minutes=30))
        await mq.send("jobs", "kept", ttl=timedelta(minutes=30))
        await (leader.kill() if failure == "crash" else leader.stop())
        await (right if failure == "crash" else leader).start()
        assert list(await arrivals(mq, 20)) == ["kept"]
        assert not any(each.event.ready for each in wrong.replicas()[0].parts.replicator.status().history)


@simulate(seeds=1, settings=SimSettings(groups=1, broker={"admin_allow": (CLIENT_IP,)}))
async def test_a_replica_in_maintenance_leads_rather_than_a_wrong_clock(sim):
    await trio.sleep(15)
    leader = sim.leader("broker-a")
    wrong, right = (node for node in sim.nodes if node is not leader)
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.admin.set_broker_config("maintenanceNode", right.name)
        wrong.clock.jump_ms = MONTH_MS
        await trio.sleep(20)
        await mq.send("jobs", "later", delay=timedelta(hours=1))
        await mq.send("jobs", "kept", ttl=timedelta(hours=1))
        await leader.kill()
        assert list(await arrivals(mq, 30)) == ["kept"]


@pytest.mark.parametrize("other", ["is behind", "is in maintenance"])
@simulate(seeds=1, settings=SimSettings(groups=1, broker={"admin_allow": (CLIENT_IP,)}))
async def test_two_shunned_replicas_settle_on_a_leader(sim, other):
    await trio.sleep(15)
    leader = sim.leader("broker-a")
    ahead, second = (node for node in sim.nodes if node is not leader)
    async with sim.client() as mq:
        ahead.clock.jump_ms = 120_000
        if other == "is behind":
            second.clock.jump_ms = -120_000
        else:
            await mq.admin.set_broker_config("maintenanceNode", second.name)
        await trio.sleep(20)
    term = leader.replicas()[0].parts.replicator.status().term
    await leader.kill(power=True)
    assert await sim.until(lambda: bool(sim.leader("broker-a")), 3)
    await trio.sleep(20)
    assert sim.leader("broker-a").replicas()[0].parts.replicator.status().term <= term + 3


@with_clocks
async def test_the_audit_log_has_real_times_after_a_correction(clocks, mq):
    await pollute(clocks, mq)
    await mq.admin.create_account("root", admin=True, secret=SECRET)
    await trio.sleep(100)
    await mq.admin.delete_topic("other")
    ages = [now().timestamp() - each.at_ms / 1000 for each in await mq.admin.audit()]
    assert (ages[0], ages[-1]) == pytest.approx((0, 100), abs=5)
