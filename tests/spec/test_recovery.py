"""Forced recovery: a few random disasters, and the cases that they do not reach."""

import json
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import pytest
import trio

from broker.config import Peer
from broker.consuming.position.lost_tail import RETURN_S
from broker.stopped_stores import listening, open_stopped, read_only
from broker.store.fs_memory import MemoryDisk
from broker.supervisor import StartError
from raft.introduction import Introduction
from tests.spec import lost_moves
from tests.spec.deployment import Deployment, Setup, simulated_tools
from tests.spec.recovery import GROUP, SETTINGS, add_again, env_of, explore, is_fenced, recover, stored
from tests.support.seeds import tiered
from trimq import Start
from trimq.admin.placement import Placement
from trimq.backup.cluster import set_offsets
from trimq.errors import TrimqError
from trimq.sim import SimNode, SimSettings, run_simulation, simulate
from trimq.sim.cluster import NAMESRV_IP, PEER_PORT
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command

in_cluster = simulate(seeds=1, settings=SimSettings(**SETTINGS))


async def kill_all(sim):
    await trio.sleep(1)
    for node in sim.nodes:
        await node.kill()


@pytest.mark.parametrize("seed", tiered(2, in_ci=1))
def test_random_disasters(seed):
    assert explore(seed, Counter()) == ""


@pytest.mark.long
def test_the_disasters_notice_consumers_that_are_not_sent_back():
    with (
        patch("broker.consuming.position.lost_tail.LostTail._send_back"),
        patch("broker.consuming.position.epochs.Epochs._first_ops", return_value=[]),
    ):
        assert "subscribe skipped" in explore(21, Counter())


def test_the_disasters_notice_a_member_that_is_not_fenced():
    with patch.object(Introduction, "predates", return_value=False):
        assert "not fenced" in explore(0, Counter())


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@in_cluster
async def test_the_later_of_two_recoveries_prevails_and_the_other_can_be_repeated(sim, order):
    earlier, later = (sim.nodes[number] for number in order)
    await kill_all(sim)
    for node in earlier, earlier, later:
        await recover(node)
        await node.start()
        assert await sim.until(lambda node=node: sim.leader(GROUP) is node, 10)
        await trio.sleep(1)
        await node.kill()
    await later.start()
    await earlier.start()
    await trio.sleep(3)
    assert (is_fenced(earlier), is_fenced(later), sim.leader(GROUP)) == (True, False, later)
    if earlier.up:  # a process exits if it is fenced before it has started
        await earlier.kill()
    await later.kill()
    await recover(earlier)
    await earlier.start()
    assert await sim.until(lambda: sim.leader(GROUP) is earlier, 10)
    await later.start()
    await trio.sleep(5)
    assert (is_fenced(earlier), is_fenced(later), sim.leader(GROUP)) == (False, True, earlier)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("knows_name_server", [True, False])
@in_cluster
async def test_a_recovered_store_that_serves_is_not_displaced_by_an_unused_one(sim, order, knows_name_server):
    used, unused, _ = sim.nodes
    if not knows_name_server:
        sim.net.partition(unused.ip, NAMESRV_IP)
    await kill_all(sim)
    for number in order:
        await recover(sim.nodes[number])
        await trio.sleep(1)
    await used.start()
    async with sim.client() as mq:
        await mq.send("jobs", "first")
        await unused.start()
        await trio.sleep(35)
        assert (is_fenced(used), is_fenced(unused)) == (False, True)
        await mq.send("jobs", "last")
        assert sorted(await stored(mq)) == ["first", "last"]


@in_cluster
async def test_nor_is_one_that_has_served_and_lacks_a_leader(sim):
    used, unused, added = sim.nodes
    await kill_all(sim)
    for node in used, unused, unused:
        await recover(node)
        await trio.sleep(1)
    await used.start()
    async with sim.client() as mq:
        await mq.send("jobs", "first")
        await add_again(mq, added)
        await added.kill()
        await trio.sleep(5)
        assert sim.leader(GROUP) is None
        await unused.start()
        await trio.sleep(5)
        await added.start()
        await trio.sleep(5)
        assert [is_fenced(node) for node in sim.nodes] == [False, True, False]
        assert await stored(mq) == ["first"]


@in_cluster
async def test_nor_is_a_majority_that_has_returned_first_and_requires_a_login(sim):
    unused, *others = sim.nodes
    async with sim.client() as mq:
        await mq.send("jobs", "x")
        await mq.admin.create_account("root", secret="a long enough secret", admin=True)
    await kill_all(sim)
    await recover(unused)
    for node in others:
        await node.start()
    await trio.sleep(5)
    await unused.start()
    await trio.sleep(5)
    assert [is_fenced(node) for node in sim.nodes] == [True, False, False]


@in_cluster
async def test_nor_is_a_group_that_has_continued_for_hours_and_is_down(sim):
    unused, *others = sim.nodes
    await kill_all(sim)
    await recover(unused)
    for node in sim.nodes:
        node.clock.jump_ms = 2 * 3_600_000
    for node in others:
        await node.start()
    async with sim.client() as mq:
        await mq.send("jobs", "first")
        for node in others:
            await node.kill()
        await unused.start()
        await trio.sleep(10)
        assert (unused.up, is_fenced(unused)) == (False, False)
        for node in others:
            await node.start()
        assert await stored(mq) == ["first"]
    for node in others:
        await node.kill()
    await recover(unused)
    await unused.start()
    assert await sim.until(lambda: sim.leader(GROUP) is unused, 30)


@in_cluster
async def test_a_recovery_under_a_clock_that_was_ahead_must_be_repeated(sim):
    survivor = sim.nodes[0]
    await kill_all(sim)
    survivor.clock.jump_ms = 86_400_000
    for is_repeated in False, True:
        await recover(survivor)
        survivor.clock.jump_ms = 0
        await survivor.start()
        await trio.sleep(10)
        assert survivor.up == is_repeated


@in_cluster
async def test_an_unrelated_log_does_not_fence_a_recovered_store(sim):
    survivor = sim.nodes[2]
    await kill_all(sim)
    await recover(survivor)
    kept = {path: survivor.disks[GROUP].content(path) for path in survivor.disks[GROUP].paths()}
    for node in sim.nodes:
        node.disks[GROUP].wipe()
    await sim.heal()
    await trio.sleep(5)
    await survivor.kill()
    survivor.disks[GROUP].wipe()
    for path, content in kept.items():
        survivor.disks[GROUP].replace(path, content)
    await trio.sleep(3)
    assert sim.leader(GROUP) is not None
    await survivor.start()
    await trio.sleep(5)
    assert not is_fenced(survivor)


@in_cluster
async def test_a_second_recovery_from_the_same_copy_fences_the_members_of_the_first(sim):
    survivor, *others = sim.nodes
    await kill_all(sim)
    copy = {path: survivor.disks[GROUP].content(path) for path in survivor.disks[GROUP].paths()}
    async with sim.client() as mq:
        await recover(survivor)
        await survivor.start()
        await trio.sleep(3)
        for node in others:
            await add_again(mq, node)
        await kill_all(sim)
        survivor.disks[GROUP].wipe()
        for path, content in copy.items():
            survivor.disks[GROUP].replace(path, content)
        await recover(survivor)
        await survivor.start()
        await mq.send("jobs", "kept")
        await sim.heal()
        await trio.sleep(5)
        assert all(map(is_fenced, others))
        assert await stored(mq) == ["kept"]
        address = f"{survivor.ip}:10911"
        assert max(await mq.admin.replica_terms(address)) == (await mq.admin.replica_status(address))[1].term


@simulate(seeds=1, settings=SimSettings(**SETTINGS, retention_s=1))
async def test_a_store_that_is_installed_after_a_recovery_is_not_fenced(sim):
    survivor, other, _ = sim.nodes
    async with sim.client() as mq:
        for _ in range(24):
            await mq.send("jobs", sim.rng.randbytes(12_000))
        await kill_all(sim)
        await recover(survivor)
        await survivor.start()
        await trio.sleep(3)
        store = survivor.replicas()[0].store
        await store.snapshot()
        await store.retain(removable=store.dispatched, any_hour=True)
        assert store.log.first_index > 1
        await add_again(mq, other)
        await mq.admin.transfer_leader(GROUP, other.name)
    assert not is_fenced(other)


@in_cluster
async def test_a_new_group_of_the_same_name_is_not_fenced(sim):
    await kill_all(sim)
    await recover(sim.nodes[0])
    await sim.nodes[0].start()
    await trio.sleep(2)
    await sim.nodes[0].kill()
    for node in sim.nodes:
        node.disks[GROUP].wipe()
        await node.start()
    await trio.sleep(3)
    async with sim.client() as mq:
        await mq.send("jobs", "x")


@in_cluster
async def test_a_group_moves_to_new_addresses_with_all_its_members(sim):
    async with sim.client() as mq:
        await mq.send("jobs", "before")
        await kill_all(sim)
        peers, config = tuple(Peer(node.name, node.ip, PEER_PORT + 1) for node in sim.nodes), SimNode.config
        with patch.object(SimNode, "config", lambda node, group: replace(config(node, group), peers=peers)):
            await sim.heal()
            await mq.send("jobs", "after")
            await sim.leader(GROUP).kill()
            await mq.send("jobs", "without one")
            assert sorted(await stored(mq)) == ["after", "before", "without one"]


@in_cluster
async def test_two_members_swap_their_addresses(sim):
    async with sim.client() as mq:
        await mq.send("jobs", "before")
        await kill_all(sim)
        _, one, other = sim.nodes
        one.ip, other.ip = other.ip, one.ip
        peers, config = tuple(Peer(node.name, node.ip, PEER_PORT) for node in sim.nodes), SimNode.config
        with patch.object(SimNode, "config", lambda node, group: replace(config(node, group), peers=peers)):
            await sim.heal()
            await mq.send("jobs", "after")
            await trio.sleep(3)
            await sim.nodes[0].kill()
            await trio.sleep(3)
            listed = sim.leader(GROUP).replicas()[0].replicator._group.core.membership.voters
            assert [member.address for member in listed] == [f"{node.ip}:{PEER_PORT}" for node in sim.nodes]
            await mq.send("jobs", "without one")
            assert sorted(await stored(mq)) == ["after", "before", "without one"]


@in_cluster
async def test_a_moved_member_takes_over_from_its_old_node_when_that_stops(sim):
    first, second, old = sim.nodes
    await kill_all(sim)
    moved = SimNode(sim, 2)
    moved.ip = "10.0.0.13"
    for path in old.disks[GROUP].paths():
        moved.disks[GROUP].replace(path, old.disks[GROUP].content(path))
    peers, config = tuple(Peer(node.name, node.ip, PEER_PORT) for node in (first, second, moved)), SimNode.config

    def configured(node, group):
        return config(node, group) if node is old else replace(config(node, group), peers=peers)

    with patch.object(SimNode, "config", configured):
        await sim.heal()
        await trio.sleep(5)
        await moved.start()
        await trio.sleep(5)
        await old.kill()
        await trio.sleep(5)
        await (second if sim.leader(GROUP) is first else first).kill()
        async with sim.client() as mq:
            await mq.send("jobs", "needs the moved member")
        await moved.kill()


@in_cluster
async def test_a_dry_run_names_the_running_members_and_changes_nothing(sim):
    node, running, _ = sim.nodes
    await node.kill(power=True)
    await sim.nodes[2].kill()
    disk, config = node.disks[GROUP], node.config(GROUP)
    before = {path: disk.content(path) for path in disk.paths()}
    node.disks["scratch/0"] = MemoryDisk()
    async with read_only([config], env_of(node), "scratch") as env, open_stopped(config, env) as survivor:
        assert await listening(survivor, env) == [f"n1 at {running.ip}:{PEER_PORT}"]
        await survivor.recover(sim.rng)
    assert {path: disk.content(path) for path in disk.paths()} == before


@pytest.mark.parametrize("leap_ms", [0, 120_000])
@in_cluster
async def test_the_last_write_is_the_true_one_after_a_clock_was_ahead(sim, leap_ms):
    async with sim.client() as mq:
        for jump_ms in leap_ms, 0:
            for node in sim.nodes:
                node.clock.jump_ms = jump_ms
            await trio.sleep(3)
            await mq.send("jobs", "x")
    written_ms = sim.nodes[0].clock.wall_ms()
    await kill_all(sim)
    await trio.sleep(200)
    async with open_stopped(sim.nodes[0].config(GROUP), env_of(sim.nodes[0])) as survivor:
        assert abs(survivor.newest_ms - written_ms) < 1000


@in_cluster
async def test_an_empty_store_is_refused(sim):
    await kill_all(sim)
    sim.nodes[0].disks[GROUP].wipe()
    with pytest.raises(StartError, match="it is empty"):
        await recover(sim.nodes[0])


@in_cluster
async def test_a_consumer_that_is_ahead_is_sent_back_however_late_it_returns(sim):
    async with sim.client() as mq:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "kept")
        async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
            await (await anext(jobs)).ack()
        await kill_all(sim)
        await recover(sim.nodes[0])
        await sim.nodes[0].start()
        await trio.sleep(10)
        for _ in range(8):
            await mq.send("jobs", "new")
        await trio.sleep(200)
        pull = {"consumerGroup": "g", "topic": "jobs", "queueId": "0", "queueOffset": "6", "commitOffset": "6"}
        pull |= {
            "maxMsgNums": "32",
            "sysFlag": "5",
            "suspendTimeoutMillis": "0",
            "subscription": "*",
            "subVersion": "0",
        }
        response = await mq.admin.invoke("10.0.0.1:10911", Command(code=RequestCode.PULL_MESSAGE, ext=pull))
        assert response.ext["nextBeginOffset"] == "1"


async def outdated_store(sim, mq, committed=None, is_deleted=False):
    """Stop a follower that has one message, and perhaps an offset of group g, and return it."""
    await mq.admin.create_topic("jobs", queues=1)
    sent = await mq.send("jobs", "before")
    if committed is not None:
        async with mq.pull(group="g") as reader:
            await reader.commit({sent.queue: committed})
    if is_deleted:
        await mq.admin.delete_group("g", offsets=False)
    await trio.sleep(1)
    survivor = next(node for node in sim.nodes if node is not sim.leader(GROUP))
    await survivor.kill()
    return survivor


async def lose_three_messages(sim, mq, survivor):
    for _ in range(3):
        await mq.send("jobs", "lost")
    await trio.sleep(1)
    for node in sim.nodes:
        if node.up:
            await node.kill()
    await recover(survivor)


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
@pytest.mark.parametrize(
    ("sent", "then"), [(2, ""), (8, ""), (8, "clock leap"), (8, "recovery"), (8, "clock leap, recovery")]
)
@pytest.mark.parametrize("level", [6, 8])
def test_a_consumer_whose_subscription_is_lost_misses_nothing_new(level, mode, sent, then):
    settings = SimSettings(**SETTINGS | {"broker": SETTINGS["broker"] | {"max_feature_level": level}})
    run_simulation(
        partial(lose_a_subscription, level=level, mode=mode, sent=sent, then=then), seed=0, settings=settings
    )


async def lose_a_subscription(sim, level, mode, sent, then):
    received = []

    async def handle(message):
        received.append(message.text)

    async def consume(mq):
        async with getattr(mq, mode)("jobs", group="g", start=Start.LAST) as jobs:
            await jobs.run(handle)

    with patch("broker.topics.queue.YOUNG_BYTES", 0):
        host, worker = sim.worker(1)
        async with sim.client() as mq, worker as far, trio.open_nursery() as nursery:
            survivor = await outdated_store(sim, mq)
            nursery.start_soon(consume, far)
            await trio.sleep(2)
            await lose_three_messages(sim, mq, survivor)
            assert received == ["lost"] * 3
            sim.net.partition(host, survivor.ip)
            await survivor.start()
            await trio.sleep(3)
            if "clock leap" in then:
                survivor.clock.jump_ms = 3_600_000
            for number in range(sent):
                await mq.send("jobs", f"new {number}")
            if "recovery" in then:
                await trio.sleep(1)
                await survivor.kill()
                await recover(survivor)
                await survivor.start()
                await trio.sleep(3)
            sim.net.heal()
            await trio.sleep(90)
            nursery.cancel_scope.cancel()
    later = received[3:] if level >= 7 else set(received[3:])  # without epochs, a jump may be noticed after a read
    assert sorted(later) == [f"new {number}" for number in range(sent)]


@pytest.mark.parametrize("mode", ["subscribe", "pop"])
@pytest.mark.parametrize("topic", ["jobs", "job*"])
@pytest.mark.parametrize("is_restarted", [False, True])
@in_cluster
async def test_it_gets_nothing_older_and_may_be_restarted(sim, mode, topic, is_restarted):
    received = []

    async def consume(mq, task_status):
        with trio.CancelScope() as scope:
            async with getattr(mq, mode)(topic, group="g", start=Start.LAST) as jobs:
                task_status.started(scope)
                await jobs.run(lambda message: received.append(message.text))

    with patch("broker.topics.queue.YOUNG_BYTES", 0):
        async with sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("jobs", queues=1)
            await mq.send("jobs", "older")
            await trio.sleep(10)
            survivor = await outdated_store(sim, mq)
            first = await nursery.start(consume, mq)
            await trio.sleep(4)
            if is_restarted:
                first.cancel()
                await trio.sleep(3)
            await lose_three_messages(sim, mq, survivor)
            await survivor.start()
            await trio.sleep(3)
            await mq.send("jobs", "new")
            await trio.sleep(8)
            if is_restarted:
                await nursery.start(consume, mq)
            await trio.sleep(40)
            nursery.cancel_scope.cancel()
    assert [text for text in received if text != "lost"] == ["new"]


@pytest.mark.parametrize("first", ["heartbeat", "commit", "pull"])
@in_cluster
async def test_so_does_a_rocketmq_consumer(sim, first):
    async with sim.client() as mq:
        survivor = await outdated_store(sim, mq)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(3)
        for _ in range(8):
            await mq.send("jobs", "new")
        address, place = f"{survivor.ip}:10911", {"consumerGroup": "g", "topic": "jobs", "queueId": "0"}
        member = {"groupName": "g", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING"}
        member |= {"consumeFromWhere": "CONSUME_FROM_LAST_OFFSET", "subscriptionDataSet": [{"topic": "jobs"}]}
        body = json.dumps({"clientID": "java", "consumerDataSet": [member]}).encode()
        if first != "pull":
            await mq.admin.invoke(address, Command(code=RequestCode.HEART_BEAT, body=body))
        if first == "commit":
            commit = Command(code=RequestCode.UPDATE_CONSUMER_OFFSET, ext=place | {"commitOffset": "4"})
            await mq.admin.invoke(address, commit)
        pull = place | {"queueOffset": "4", "commitOffset": "4", "maxMsgNums": "32", "sysFlag": "5"}
        pull |= {"suspendTimeoutMillis": "0", "subscription": "*", "subVersion": "0"}
        response = await mq.admin.invoke(address, Command(code=RequestCode.PULL_MESSAGE, ext=pull))
        assert response.ext["nextBeginOffset"] == "1"


@in_cluster
async def test_new_groups_and_restored_offsets_are_not_sent_back(sim):
    received = []
    async with sim.client() as mq:
        survivor = await outdated_store(sim, mq)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(3)
        queue = (await mq.send("jobs", "new")).queue
        with trio.move_on_after(30):
            async with mq.subscribe("jobs", group="g", start=Start.FIRST) as jobs:
                await jobs.run(lambda message: received.append(message.text))
        assert sorted(received) == ["before", "new"]
        await set_offsets(mq, {("restored", queue): 2}, lambda *_: False)
        async with mq.pull(group="restored") as reader:
            assert await reader.committed(queue) == 2


@pytest.mark.parametrize("after", ["reset", "recovery"])
@pytest.mark.parametrize("offset", [0, 2])
@in_cluster
async def test_a_restore_moves_a_group_that_has_not_pulled_since(sim, after, offset):
    async with sim.client() as mq, mq.pull(group="g") as reader:
        await mq.admin.create_topic("t", queues=1)
        queue, _, _ = [(await mq.send("t", "x")).queue for _ in range(3)]
        await reader.commit({queue: 1})
        if after == "reset":
            await mq.admin.reset("g", "t", queue=queue, to=1)
        else:
            survivor = await outdated_store(sim, mq)
            await lose_three_messages(sim, mq, survivor)
            await survivor.start()
            await trio.sleep(100)
        await mq.admin.update_group("g", enabled=False)
        await set_offsets(mq, {("g", queue): offset}, lambda *_: True)
        assert await reader.committed(queue) == offset
        await reader.commit({queue: 3})
        assert await reader.committed(queue) == offset, "a consumer must still follow first"


async def read_on(reader, queue, offset):
    texts = []
    for _ in range(3):
        batch = await reader.read(queue, offset)
        offset = batch.next_offset
        texts += [message.text for message in batch.messages]
    return texts


@pytest.mark.parametrize("then", ["restore", "reset", "reset of another group"])
@in_cluster
async def test_a_consumer_that_returns_long_after_a_recovery_and_a_reset_misses_nothing(sim, then):
    async with sim.client() as mq, mq.pull(group="g") as reader:
        survivor = await outdated_store(sim, mq, committed=0)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(100)
        queue, *_ = [(await mq.send("jobs", "new")).queue for _ in range(4)]
        if then == "restore":
            await set_offsets(mq, {("g", queue): 1}, lambda *_: False)
        else:
            await mq.admin.update_group("other")
            await mq.admin.reset("g" if then == "reset" else "other", "jobs", queue=queue, to=1)
        await trio.sleep(70)
        assert (await read_on(reader, queue, 4)).count("new") == 4

        await reader.commit({queue: 5})
        await mq.admin.reset("g", "jobs", queue=queue, to=1)
        await trio.sleep(70)
        assert await read_on(reader, queue, 4) == ["new"], "once the group has followed, resets expire as usual"


@pytest.mark.parametrize("deleted", ["before", "after", "after, and restored"])
@in_cluster
async def test_nor_does_one_whose_group_is_deleted_with_its_offsets_kept(sim, deleted):
    async with sim.client() as mq, mq.pull(group="g") as reader:
        survivor = await outdated_store(sim, mq, committed=0, is_deleted=deleted == "before")
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(100)
        queue, *_ = [(await mq.send("jobs", "new")).queue for _ in range(4)]
        if deleted != "before":
            await mq.admin.delete_group("g", offsets=False)
        if deleted == "after, and restored":
            await set_offsets(mq, {("g", queue): 1}, lambda *_: False)
            assert await reader.committed(queue) == 1
        assert (await read_on(reader, queue, 4)).count("new") == 4
        await reader.commit({queue: 5})
        assert await reader.committed(queue) == 5


@in_cluster
async def test_the_kept_offsets_of_a_pop_group_are_not_fenced_for_good(sim):
    async with sim.client() as mq, mq.pull(group="g") as reader:
        await mq.admin.create_topic("work", queues=1)
        async with mq.pop("work", group="g", start=Start.FIRST) as jobs:
            queue = (await mq.send("work", "done")).queue
            await (await anext(jobs)).ack()
        survivor = await outdated_store(sim, mq, is_deleted=True)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(RETURN_S + 100)
        await mq.send("work", "new")
        await reader.commit({queue: 2})
        assert await reader.committed(queue) == 2


@in_cluster
async def test_a_restore_reports_a_commit_that_an_older_broker_ignores(sim, caplog):
    async with sim.client() as mq, mq.pull(group="g") as reader:
        queue = (await mq.send("t", "x")).queue
        await reader.commit({queue: 0})
        await mq.admin.reset("g", "t", queue=queue, to=1)
        with patch("broker.consuming.push.offsets.OffsetCommits._replaces_reset", return_value=False):
            await set_offsets(mq, {("g", queue): 0}, lambda *_: True)
            assert f"the offset of g in {queue} is still 1" in caplog.text
            await trio.sleep(60)
            await set_offsets(mq, {("g", queue): 0}, lambda *_: True)
        assert await reader.committed(queue) == 0


@simulate(seeds=1, settings=SimSettings(**SETTINGS | {"broker": SETTINGS["broker"] | {"server_side_reset": False}}))
async def test_a_redrive_after_a_recovery_is_not_repeated(sim):
    async def bury(mq, text):
        await mq.send("t", text)
        async with mq.pop("t", group="g", start=Start.FIRST) as jobs:
            async for message in jobs:
                if message.text == text:
                    await message.dead_letter()
                    return
                await message.ack()

    async def redrive(mq):
        await trio.sleep(5)
        async with mq.admin.dead_letters("g") as letters:
            return [done.letter.body async for done in letters.redrive()]

    async with sim.client() as mq:
        await bury(mq, "first")
        assert await redrive(mq) == [b"first"]
        survivor = await outdated_store(sim, mq)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(100)
        await bury(mq, "second")
        assert (await redrive(mq), await redrive(mq)) == ([b"second"], [])


@in_cluster
async def test_a_recovery_ends_maintenance(sim):
    async with sim.client() as mq:
        await mq.send("other", "x")
        await mq.admin.set_broker_config("maintenanceNode", "n9")
        survivor = await outdated_store(sim, mq)
        await lose_three_messages(sim, mq, survivor)
        await survivor.start()
        await trio.sleep(3)
        assert not survivor.replicas()[0].state.settings.get("maintenanceNode")


@in_cluster
async def test_a_group_that_is_new_long_after_a_recovery_starts_at_the_end(sim):
    with patch("broker.topics.queue.YOUNG_BYTES", 0), patch("broker.consuming.position.lost_tail.RETURN_S", 5):
        async with sim.client() as mq:
            survivor = await outdated_store(sim, mq)
            await lose_three_messages(sim, mq, survivor)
            await survivor.start()
            await trio.sleep(3)
            await mq.send("jobs", "earlier")
            await trio.sleep(20)
            async with mq.subscribe("jobs", group="g", start=Start.LAST) as jobs:
                await trio.sleep(1)
                await mq.send("jobs", "later")
                assert (await anext(jobs)).text == "later"


@pytest.mark.parametrize("seed", [1, 200])
def test_random_lost_moves(seed):
    assert lost_moves.explore(seed, Counter()) == ""


def with_logical_queues(test):
    async def scenario(sim):
        cluster = Deployment(sim, Setup())
        await cluster.wait_ready(sim.groups)
        async with cluster.connect(timeout=5) as mq:

            async def place(group):
                await (await Placement.of(mq.admin.session, "t")).change({0: group})

            await place("broker-a")
            await test(cluster, mq, place)

    def run():
        with simulated_tools():
            run_simulation(scenario, seed=1, settings=Setup().settings())

    return run


@with_logical_queues
async def test_a_queue_that_may_have_moved_accepts_nothing_until_its_owner_is_known(cluster, mq, place):
    await mq.send("t", "kept")
    await mq.send("t", "delayed", delay=timedelta(seconds=5))
    copy = lost_moves.copy_of(cluster.sim, "broker-a")
    await mq.send("t", "lost")
    await place("broker-b")
    await mq.send("t", "moved")
    await lost_moves.recover_from(cluster.sim, {"broker-a": copy})
    await cluster.wait_ready(cluster.sim.groups)
    with pytest.raises(TrimqError, match="broker-a was recovered"):
        await place("broker-a")
    await trio.sleep(15)
    async with mq.subscribe("t", group="g", start=Start.FIRST) as messages:
        assert [(await anext(messages)).text for _ in range(3)] == ["kept", "moved", "delayed"]


@with_logical_queues
async def test_messages_in_flight_are_delivered_again_when_the_arrival_of_their_queue_is_lost(cluster, mq, place):
    copy = lost_moves.copy_of(cluster.sim, "broker-b")
    await mq.send("t", "unfinished")
    pop = {"consumerGroup": "g", "topic": "t", "queueId": -1, "maxMsgNums": 1, "invisibleTime": 600_000, "initMode": 0}
    ext = {name: str(value) for name, value in pop.items()} | {"pollTime": "0"}
    assert (await mq.admin.session.request("broker-a", RequestCode.POP_MESSAGE, ext)).body
    await place("broker-b")
    await lost_moves.recover_from(cluster.sim, {"broker-b": copy})
    await trio.sleep(15)
    async with mq.pop("t", group="g") as messages:
        with trio.fail_after(30):
            assert (await anext(messages)).text == "unfinished"


@with_logical_queues
async def test_consumers_of_logical_queues_whose_subscriptions_are_lost_twice_miss_nothing_new(cluster, mq, place):
    sim, received = cluster.sim, {"subscribe": [], "pop": []}
    host, worker = sim.worker(1)

    async def consume(far, mode):
        async with getattr(far, mode)("t", group=mode, start=Start.LAST) as messages:
            async for message in messages:
                received[mode].append(message.text)
                await message.ack()

    with patch("broker.topics.queue.YOUNG_BYTES", 0):
        await mq.send("t", "before")
        await trio.sleep(1)
        copies = {group: lost_moves.copy_of(sim, group) for group in sim.groups}
        async with worker as far, trio.open_nursery() as nursery:
            for mode in received:
                nursery.start_soon(consume, far, mode)
            await trio.sleep(2)
            await mq.send("t", "lost")
            await trio.sleep(1)
            sim.net.partition(host, sim.nodes[0].ip)
            await lost_moves.recover_from(sim, copies)
            await trio.sleep(18)
            for _ in range(3):
                await mq.send("t", "new")
            await lost_moves.recover_from(sim, {group: lost_moves.copy_of(sim, group) for group in sim.groups})
            await trio.sleep(18)
            sim.net.heal()
            await trio.sleep(70)
            nursery.cancel_scope.cancel()
    assert received == {mode: ["lost", "new", "new", "new"] for mode in received}


@with_logical_queues
async def test_a_consumer_that_returns_long_after_a_recovery_and_a_move_misses_nothing(cluster, mq, place):
    async with mq.pull(group="g") as reader:
        await reader.commit({(await mq.send("t", "kept")).queue: 1})
        await trio.sleep(1)
        copy = lost_moves.copy_of(cluster.sim, "broker-a")
        await mq.send("t", "lost")
        await lost_moves.recover_from(cluster.sim, {"broker-a": copy})
        await trio.sleep(30)
        await mq.send("t", "new")
        await place("broker-b")
        await trio.sleep(70)
        assert await read_on(reader, (await mq.send("t", "moved")).queue, 2) == ["new", "moved"]

        await reader.commit({(await mq.send("t", "last")).queue: 3})
        await mq.admin.reset("g", "t", to=Start.FIRST)
        await place("broker-a")
        await trio.sleep(70)
        assert await read_on(reader, (await mq.send("t", "back")).queue, 4) == ["back"], "an ordinary reset expires"


@with_logical_queues
async def test_nor_does_one_whose_kept_offsets_have_moved(cluster, mq, place):
    async with mq.pull(group="before") as before, mq.pull(group="after") as after:
        queue = (await mq.send("t", "kept")).queue
        for reader in before, after:
            await reader.commit({queue: 1})
        await mq.admin.delete_group("before", offsets=False)
        await trio.sleep(1)
        copy = lost_moves.copy_of(cluster.sim, "broker-a")
        await mq.send("t", "lost")
        await lost_moves.recover_from(cluster.sim, {"broker-a": copy})
        await trio.sleep(30)
        await mq.send("t", "new")
        await mq.admin.delete_group("after", offsets=False)
        await place("broker-b")
        await trio.sleep(70)
        await mq.send("t", "moved")
        assert [await read_on(reader, queue, 2) for reader in (before, after)] == [["new", "moved"]] * 2


@with_logical_queues
async def test_doctor_names_the_queues_that_wait_after_a_recovery(cluster, mq, place):
    await lost_moves.recover_from(cluster.sim, {"broker-a": lost_moves.copy_of(cluster.sim, "broker-a")})
    await cluster.wait_ready(cluster.sim.groups)
    assert "t has logical queues without an owner" in (await cluster.command("doctor")).stdout
    await trio.sleep(10)
    assert "logical queues" not in (await cluster.command("doctor")).stdout
    await mq.send("t", "accepted")
