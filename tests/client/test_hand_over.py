"""A graceful stop or a rebalance of push consumers repeats no finished message."""

from collections import Counter
from datetime import timedelta
from functools import partial

import pytest
import trio

from tests.client.helpers.workers import Worker, Workers, fill
from trimq import Limits, Message, Queue, Received, Retry, Start
from trimq.admin.placement import Placement
from trimq.client.client import open_client
from trimq.client.holds import Holds
from trimq.sim import SimSettings, Simulation, simulate
from trimq.sim.cluster import NAMESRV, SimClock

ADMIN = {"admin_allow": ("10.0.2.1",)}
one_node = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000, broker=ADMIN))
three_nodes = simulate(seeds=1, settings=SimSettings(nodes=3, broker=ADMIN))
ORDERED = pytest.mark.parametrize("ordered", [False, True])


class Jobs:
    """A handler that records its calls. The first call for a text in `stuck` never ends."""

    def __init__(self, *stuck: object, takes_s: float = 0) -> None:
        self.stuck = set(map(str, stuck))
        self.takes_s = takes_s
        self.started: list[str] = []
        self.finished: Counter[str] = Counter()

    async def __call__(self, worker: Worker, message: Received) -> None:
        self.started.append(message.text)
        if message.text in self.stuck:
            self.stuck.remove(message.text)
            await trio.sleep_forever()
        await trio.sleep(self.takes_s)
        self.finished[message.text] += 1


def once(texts: object) -> Counter[str]:
    return Counter(map(str, texts))


async def stop_with_a_gap(sim: Simulation, mq, count: int = 10) -> tuple[Jobs, Workers]:
    """Finish all messages but number 2, which is cancelled by a graceful stop."""
    await mq.admin.create_topic("t", queues=1)
    await fill(mq, range(count))
    workers = Workers(sim, jobs := Jobs(2))
    await workers.start()
    assert await sim.until(lambda: len(jobs.finished) == count - 1, 5)
    await workers.stop()
    return jobs, workers


@pytest.mark.slow
@ORDERED
@three_nodes
async def test_deployments_and_leader_transfers_repeat_nothing(sim: Simulation, ordered: bool) -> None:
    workers = Workers(sim, jobs := Jobs(takes_s=0.05), ordered=ordered)

    async def send() -> None:
        for number in range(600):
            await mq.send("t", str(number))
            await trio.sleep(0.02)

    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=4)
        old = await workers.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            for _ in range(5):
                new = await workers.start()
                await trio.sleep(1)
                nursery.start_soon(mq.admin.transfer_leader, "broker-a")
                await old.stop()
                await trio.sleep(1)
                old = new
        assert await sim.until(lambda: len(jobs.finished) == 600, 10)
        await workers.stop()
    assert jobs.finished == once(range(600))


@one_node
async def test_what_finished_behind_a_cancelled_message_survives_several_owners(sim: Simulation) -> None:
    async with sim.client() as mq:
        jobs, workers = await stop_with_a_gap(sim, mq, 700)
        jobs.stuck.add("2")
        await (await workers.start()).stop()
        await workers.start()
        await trio.sleep(1)
        await workers.stop()
        jobs.stuck.clear()
        await workers.start()
        await trio.sleep(1)
        await workers.stop()
        assert jobs.finished == once(range(700))
        assert (await mq.admin.lag("g")).messages == 0


@ORDERED
@one_node
async def test_the_next_owner_starts_as_soon_as_a_slow_handler_has_ended(sim: Simulation, ordered: bool) -> None:
    workers = Workers(sim, jobs := Jobs(takes_s=100.3), concurrency=1, ordered=ordered)
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, "ab")
        await workers.start(2)
        new = await workers.start(1)
        assert await sim.until(lambda: jobs.finished == once("a"), 110)
        assert await sim.until(lambda: jobs.started == ["a", "b"], 1.1 if ordered else 0.1)
        assert any(queue.topic == "t" for queue in new.consumer.assignment)
        await workers.stop()


@ORDERED
@one_node
async def test_a_stuck_handler_does_not_block_its_queue_for_ever(sim: Simulation, ordered: bool) -> None:
    finished = []

    async def handle(worker: Worker, message: Received) -> None:
        if worker.number == 2:
            with trio.CancelScope(shield=True):
                await trio.sleep(200)
        else:
            finished.append(message.text)

    workers = Workers(sim, handle, concurrency=1, ordered=ordered, process_s=10)
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, "ab")
        await workers.start(2)
        await workers.start(1)
        assert await sim.until(lambda: sorted(finished) == ["a", "b"], 40)
        await workers.stop()


@one_node
async def test_an_ordered_message_keeps_its_attempts(sim: Simulation) -> None:
    attempts = []

    async def fail(worker: Worker, message: Received) -> None:
        attempts.append(message.attempt)
        raise Retry(after=timedelta(seconds=100))

    workers = Workers(sim, fail, ordered=True, max_attempts=3)
    async with sim.client() as mq:
        await fill(mq, "a")
        for _ in range(4):
            worker = await workers.start()
            await trio.sleep(80)
            await worker.stop()
    assert attempts == [1, 2, 3]


@pytest.mark.parametrize("by", ["reset", "clone", "seek", "deleting the group", "recreating the topic"])
@one_node
async def test_finished_offsets_are_forgotten(sim: Simulation, by: str) -> None:
    async with sim.client() as mq:
        jobs, workers = await stop_with_a_gap(sim, mq)
        jobs.finished.clear()
        first = 0
        if by == "reset":
            await mq.admin.reset("g", "t", to=Start.FIRST)
        elif by == "deleting the group":
            await mq.admin.delete_group("g")
        elif by == "recreating the topic":
            await mq.admin.delete_topic("t")
            await mq.admin.create_topic("t", queues=1)
            await fill(mq, range(10))
        else:
            first = 2  # the offset stays the same
            async with mq.pull("g" if by == "seek" else "source") as reader:
                await reader.commit(dict.fromkeys(await reader.queues("t"), first))
            if by == "clone":
                await mq.admin.clone("source", "g", "t")
        await workers.start()
        await trio.sleep(2)
        await workers.stop()
    assert jobs.finished == once(range(first, 10))


@three_nodes
async def test_a_reset_takes_effect_once_also_under_a_new_leader(sim: Simulation) -> None:
    workers = Workers(sim, jobs := Jobs())
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, range(5))
        await workers.start()
        await trio.sleep(1)
        jobs.finished.clear()
        await mq.admin.reset("g", "t", to=Start.FIRST)
        await trio.sleep(0.5)
        await mq.admin.transfer_leader("broker-a")
        await trio.sleep(10)
        await workers.stop()
    assert jobs.finished == once(range(5))


@simulate(seeds=1, settings=SimSettings(nodes=1, groups=2, broker=ADMIN))
async def test_a_hold_moves_with_its_logical_queue(sim: Simulation) -> None:
    workers = Workers(sim, jobs := Jobs(2))
    async with sim.client() as mq:
        await (await Placement.of(mq.admin.session, "t")).change({0: "broker-a"})
        await trio.sleep(1)
        await fill(mq, range(10))
        await workers.start()
        await trio.sleep(6)
        await (await Placement.of(mq.admin.session, "t")).change({0: "broker-b"})
        await workers.stop()
        await workers.start()
        await trio.sleep(3)
        await workers.stop()
    assert jobs.finished == once(range(10))


@simulate(seeds=1, settings=SimSettings(nodes=1, broker={**ADMIN, "max_feature_level": 6}))
async def test_below_feature_level_7_only_the_offset_is_stored(sim: Simulation) -> None:
    async with sim.client() as mq:
        jobs, workers = await stop_with_a_gap(sim, mq)
        await workers.start()
        await trio.sleep(1)
        await workers.stop()
    assert jobs.finished == once([*range(10), *range(3, 10)])


@one_node
async def test_a_member_that_was_cut_off_gives_way_and_loses_nothing(sim: Simulation) -> None:
    workers = Workers(sim, jobs := Jobs(0))
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, range(3))
        old = await workers.start(2)
        await trio.sleep(6)
        sim.net.partition(old.host, sim.nodes[0].ip)
        await workers.start(1)
        assert await sim.until(lambda: len(jobs.finished) == 3, 70)
        sim.net.heal()
        assert await sim.until(lambda: not any(queue.topic == "t" for queue in old.consumer.assignment), 30)
        await workers.stop()
        assert jobs.finished == once(range(3))
        assert (await mq.admin.lag("g")).messages == 0


@one_node
async def test_two_clients_with_one_id_do_not_take_a_queue_from_each_other(sim: Simulation) -> None:
    def connect():
        return open_client(NAMESRV, sim.clients(), SimClock(), sim.rng, client_id="same")

    async with connect() as one, connect() as other:
        await one.admin.create_topic("t", queues=1)
        async with one.subscribe("t", group="g") as first, other.subscribe("t", group="g") as second:
            with trio.move_on_after(70):
                await anext(first.changes())
                pytest.fail("the assignment has changed")
            await one.send("t", "x")
            assert [(await anext(consumer)).attempt for consumer in (first, second)] == [1, 1]


async def one_queue(mq, count):
    await mq.admin.create_topic("t", queues=1)
    await trio.sleep(0.5)
    await fill(mq, range(count))


@one_node
async def test_concurrent_commits_outlast_the_loss_of_a_hold(sim):
    reconnecting, committed = trio.Event(), []

    async def handle(worker, message):
        if worker.number == 2:
            await reconnecting.wait()
            await message.ack()
            await worker.consumer.commit()
            committed.append(message.offset)

    async with sim.client() as mq:
        await one_queue(mq, 8)
        workers = Workers(sim, handle, concurrency=8)
        cut_off = await workers.start(2)
        await trio.sleep(6)
        sim.net.partition(cut_off.host, sim.nodes[0].ip)
        await workers.start(1)
        await trio.sleep(65)
        reconnecting.set()
        await trio.sleep(3)
        sim.net.heal()
        await trio.sleep(20)
        await workers.stop()
    assert sorted(committed) == [*range(8)]


@one_node
async def test_an_ordered_pop_keeps_its_order_below_where_a_push_member_started(sim):
    async with sim.client() as mq, sim.worker(9)[1] as other:
        await one_queue(mq, 10)
        async with other.pop("t", group="g", start=Start.FIRST, invisible=600) as slow:
            (held,) = await slow.receive(max=1, wait=2)
            for _ in range(2):
                workers = Workers(sim, Jobs())
                await workers.start()
                await trio.sleep(2)
                await workers.stop()
            async with mq.pull("g") as reader:
                await reader.commit({(await reader.queues("t"))[0]: 3})
            async with mq.pop("t", group="g", ordered=True) as ordered:
                (first,) = await ordered.receive(max=1, wait=3)
                await first.release()
            await held.ack()
            await fill(mq, "xy")
        async with mq.pop("t", group="g", ordered=True) as ordered:
            assert [job.offset for job in await ordered.receive(max=1, wait=3)] == [3]


@one_node
async def test_a_pop_repeats_nothing_after_push_members(sim):
    async with sim.client() as mq:
        await stop_with_a_gap(sim, mq, 50)
        async with mq.pop("t", group="g", prefetch=0) as jobs:
            assert (await mq.admin.lag("g")).messages == 1
            await (await anext(jobs)).ack()
            assert await jobs.receive(wait=3) == []
        assert (await mq.admin.lag("g")).messages == 0


@one_node
async def test_a_restart_with_the_same_client_id_frees_the_queues_of_the_crashed_process(sim: Simulation) -> None:
    workers = Workers(sim, jobs := Jobs())
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await (await workers.start(2)).kill()
        async with trio.open_nursery() as nursery:  # the queue now falls to a member that finds the holder's id alive
            nursery.start_soon(workers.start, 1)
            nursery.start_soon(workers.start, 2)
        await mq.send("t", "job")
        assert await sim.until(lambda: jobs.finished == once(["job"]), 5)
        await workers.stop()


@ORDERED
@pytest.mark.parametrize("first", ["subscribe", "pop"])
@one_node
async def test_an_ordered_retry_keeps_its_delay_through_a_hand_over(sim, first, ordered):
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=1)
        await fill(mq, range(1 + ordered))
        options = {"group": "g", "start": Start.FIRST, "ordered": True}
        async with getattr(mq, first)("t", **options) as consumer:
            await (await anext(consumer)).retry(after=timedelta(seconds=40))
            failed_at = trio.current_time()
        async with mq.subscribe("t", **options | {"ordered": ordered}) as consumer:
            message = await anext(consumer)
            assert (message.text, message.attempt) == ("0", 2)
            assert 39.5 < trio.current_time() - failed_at < 41


@pytest.mark.parametrize(("outcome", "expected"), [("ack", ("1", 1)), ("timeout", ("0", 2))])
@one_node
async def test_a_push_member_waits_for_the_message_that_an_ordered_pop_holds(sim, outcome, expected):
    options = {"group": "g", "start": Start.FIRST, "ordered": True}
    async with sim.client() as mq, sim.worker(9)[1] as other:
        await one_queue(mq, 2)
        async with other.pop("t", invisible=12, **options) as popping:
            held = await anext(popping)
            popping.stop()
            async with mq.subscribe("t", **options) as consumer:
                with trio.move_on_after(8):
                    pytest.fail(f"got {await anext(consumer)} while another member has it")
                if outcome == "ack":
                    await held.ack()
                message = await anext(consumer)
                assert (message.text, message.attempt) == expected


@one_node
async def test_a_reset_reaches_a_full_reader_whose_commit_is_in_flight(sim, monkeypatch):
    request, answered, proceed = Holds._request, trio.Event(), trio.Event()

    async def delay_response(holds, group, changes):
        outcomes = await request(holds, group, changes)
        if any(change.offset == 1 for change in changes.values()):
            answered.set()
            await proceed.wait()
        return outcomes

    async with sim.client() as mq, sim.worker(9)[1] as other:
        await one_queue(mq, 40)
        async with other.subscribe("t", group="g", start=Start.FIRST, limits=Limits(messages=8)) as consumer:
            await (await anext(consumer)).ack()
            monkeypatch.setattr(Holds, "_request", delay_response)
            await answered.wait()
            await mq.admin.reset("g", "t", to=Start.FIRST)
            await trio.sleep(0.1)
            proceed.set()
            await trio.sleep(0.1)
            assert (await anext(consumer)).offset == 0


@ORDERED
@one_node
async def test_what_a_push_member_finishes_of_an_ordered_pops_batch_stays_finished(sim, ordered):
    workers = Workers(sim, jobs := Jobs(0))

    async def suspend(message):
        raise Retry(after=timedelta(seconds=2))

    async with sim.client() as mq:
        await one_queue(mq, 5)
        async with mq.pop("t", group="g", start=Start.FIRST, ordered=True) as popping:
            with trio.move_on_after(1):
                await popping.run(suspend)
        await workers.start()
        assert await sim.until(lambda: jobs.finished == once(range(1, 5)) and "0" in jobs.started, 10)
        await workers.stop()
        assert (await mq.admin.lag("g")).messages == 1
        async with mq.pop("t", group="g", ordered=ordered) as popping:
            with trio.move_on_after(20):
                await popping.run(partial(jobs, None))
        assert jobs.finished == once(range(5))
        assert (await mq.admin.lag("g")).messages == 0


@one_node
async def test_an_ordered_pop_starts_nothing_after_its_stop(sim):
    started = []

    async def handle(message):
        started.append((message.text, message.attempt))
        await trio.sleep(1)
        jobs.stop()

    async with sim.client() as mq:
        await one_queue(mq, 3)
        for count in (1, 2, 3):
            async with mq.pop("t", group="g", start=Start.FIRST, ordered=True) as jobs:
                with trio.fail_after(5):
                    await jobs.run(handle)
            assert started == [(str(number), 1) for number in range(count)]


@one_node
async def test_a_member_that_has_just_joined_keeps_its_queue_through_a_restart(sim):
    workers = Workers(sim, jobs := Jobs(takes_s=5))
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        await workers.start()
        await trio.sleep(0.1)
        newest = await workers.start()
        await trio.sleep(0.1)
        async with mq.producer() as producer:
            await producer.send(Message.of("t", "job"), queue=Queue("t", "broker-a", 1))
        assert await sim.until(lambda: jobs.started == ["job"], 0.3)
        await sim.nodes[0].kill()
        sim.net.partition(newest.host, sim.nodes[0].ip)  # it reconnects later than the other member
        await sim.nodes[0].start()
        await trio.sleep(3)
        sim.net.heal()
        await trio.sleep(10)
        await workers.stop()
    assert jobs.started == ["job"]


@ORDERED
@pytest.mark.parametrize(("hangs", "attempts"), [(1, [1, 1]), (9, [1, 1, 2, 2])])
@one_node
async def test_an_open_consumer_redelivers_a_cancelled_block(sim, ordered, hangs, attempts):
    seen = []
    async with sim.client() as mq:
        await one_queue(mq, 3)
        async with mq.subscribe("t", group="g", start=Start.FIRST, ordered=ordered, max_attempts=2) as consumer:
            with trio.move_on_after(40):
                async for message in consumer:
                    with trio.move_on_after(2):
                        async with message:
                            if message.text == "0":
                                seen.append(message.attempt)
                                await trio.sleep(5 if len(seen) <= hangs else 0)
        assert seen == attempts
        assert (await mq.admin.lag("g")).messages == 0


@one_node
async def test_a_paused_consumer_stays_paused_in_the_queues_that_it_gains(sim):
    workers = Workers(sim, jobs := Jobs())
    async with sim.client() as mq:
        await mq.admin.create_topic("t", queues=2)
        paused, other = await workers.start(), await workers.start()
        await trio.sleep(1)
        paused.consumer.pause()
        await other.stop()
        for number in range(4):
            await mq.send("t", str(number))
        await trio.sleep(3)
        assert jobs.started == []
        paused.consumer.resume()
        assert await sim.until(lambda: jobs.finished == once(range(4)), 3)
        await paused.stop()


@ORDERED
@one_node
async def test_the_late_commit_of_a_member_that_has_left_does_not_undo_pops(sim, ordered):
    jobs = Jobs()
    async with sim.client() as mq:
        await one_queue(mq, 3)
        pushing = await Workers(sim, jobs).start(5)
        await trio.sleep(2)
        sim.net.partition(sim.nodes[0].ip, pushing.host)  # only the responses
        sim.nursery.start_soon(pushing.stop)
        await trio.sleep(0.1)
        await fill(mq, range(3, 23))
        popping = await Workers(sim, jobs, kind="pop", ordered=ordered).start(2)
        await trio.sleep(7)
        sim.net.heal()
        await trio.sleep(40)
        assert jobs.finished == once(range(23))
        await popping.stop()
