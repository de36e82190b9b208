"""A master stores a retry, a dead letter, a redrive or a commit without its slave, which is then promoted."""

from collections import Counter
from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest
import trio

from broker.config import FlushDiskType
from tests.client.helpers.clusters import in_cluster, stored
from tests.spec.deployment import Setup
from tests.spec.pairs import GROUP, in_pair, master_and_slave, promote
from trimq import DeadLetter, Message, Outcome, Retry, Start
from trimq.backup.diverged import resend
from trimq.client.holds import Holds
from trimq.client.requests import BrokerApi
from trimq.client.transactions import end_half
from trimq.errors import BrokerError, SendUnknown
from trimq.message.ids import parse_offset_message_id
from trimq.message.record import unpack_records
from trimq.message.retry import Failure


async def consume(cluster, handle):
    async with cluster.connect() as mq, mq.subscribe("pay", group="g", start=Start.FIRST) as consumer:
        await consumer.run(handle, concurrency=5)


@pytest.mark.parametrize("error", [Retry, DeadLetter])
@pytest.mark.parametrize(
    "case",
    ["promoted soon", "before a lost one", "the slave takes commits", "closed", "async", "in sync", "async, in sync"],
)
def test_a_failed_message_outlives_its_lost_copy(case, error):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        if "async" in case:
            await mq.admin.set_strategy(GROUP, "async")
        is_alone, retried = trio.Event(), []

        async def handle(message):
            if message.text == "slow":
                await trio.sleep(40)
            elif message.attempt > 1:
                retried.append(message.text)
            elif message.text == "fails":
                await is_alone.wait()
                raise Retry(after=timedelta(seconds=20)) if error is Retry else DeadLetter("declined")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, cluster, handle)
            await mq.send("pay", "slow")  # it keeps the committed offset from showing the loss
            await mq.send("pay", "fails")
            await trio.sleep(7)
            await slave.kill()
            await trio.sleep(0 if "in sync" in case else 4)  # until the master notices
            is_alone.set()
            if case == "before a lost one":
                await mq.send("pay", "lost")
            await trio.sleep(6)
            await master.kill()
            await slave.start()
            await trio.sleep(40 if case in ("the slave takes commits", "closed") else 3)
            if case != "closed":
                await mq.admin.promote_master(GROUP, slave.name, force="async" in case)
                await master.start()
                await trio.sleep(70)
            nursery.cancel_scope.cancel()
        if case == "closed":
            await mq.admin.promote_master(GROUP, slave.name)
            await master.start()
            with trio.move_on_after(150):
                await consume(cluster, handle)
        assert (await stored(mq, "%DLQ%g") if error is DeadLetter else retried) == ["fails"]

    scenario()


@pytest.mark.parametrize("strategy", ["sync", "async"])
@pytest.mark.parametrize("was_away", [False, True])
def test_a_promotion_repeats_nothing_once_the_slave_has_the_copies(was_away, strategy):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        if strategy == "async":
            await mq.admin.set_strategy(GROUP, strategy)
        seen = []

        async def handle(message):
            seen.append(message.text)
            if message.text == "fails":
                raise DeadLetter("declined")
            await trio.sleep(120)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, cluster, handle)
            await mq.send("pay", "slow")
            await trio.sleep(6)
            if was_away:
                await slave.kill()
            await mq.send("pay", "fails")
            await trio.sleep(1)
            if was_away:
                await trio.sleep(6)
                await slave.start()
                await trio.sleep(8)
            await slave.kill()
            await promote(mq, master, slave, force=strategy == "async")
            await trio.sleep(130)
            nursery.cancel_scope.cancel()
        assert seen == ["slow", "fails"]

    scenario()


@in_pair()
async def test_a_replicated_copy_does_not_keep_commits_from_the_slave(cluster, mq):
    master, _ = await master_and_slave(cluster, mq)
    for body in "fails", "next":
        await mq.send("pay", body)
    async with mq.subscribe("pay", group="g", start=Start.FIRST) as consumer:
        async with await anext(consumer):
            raise DeadLetter("declined")
        await master.kill()
        async with await anext(consumer):
            pass
        await trio.sleep(40)
    await master.start()
    await trio.sleep(20)
    assert (await mq.admin.lag("g")).messages == 0


@in_pair()
async def test_a_commit_waits_for_the_slave(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)

    async def restart_slave():
        await trio.sleep(4)
        await slave.start()

    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        async with trio.open_nursery() as nursery, producer.transaction(Message.of("pay", "1")):
            await slave.kill()
            nursery.start_soon(restart_slave)
        await trio.sleep(3)
        second = producer.transaction(Message.of("pay", "2"))
        await second.begin()
        await slave.kill()
        with pytest.raises(SendUnknown, match="SLAVE_NOT_AVAILABLE"):
            await second.commit()
        await promote(mq, master, slave)
        assert await stored(mq, "pay") == ["1"]
        await second.commit()
    assert await stored(mq, "pay") == ["1", "2"]


@in_pair()
async def test_a_request_for_a_lost_message_spares_the_one_that_has_its_position(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await slave.kill()
    await promote(mq, master, slave)
    lost_id = Message.of("pay", "lost").id
    async with (
        mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer,
        producer.transaction(Message.of("pay", "new")) as new,
    ):
        with pytest.raises(BrokerError, match="has another id"):
            await end_half(mq.instance, GROUP, "shop", replace(new._half, id=lost_id), Outcome.ROLLBACK)
    assert await stored(mq, "pay") == ["new"]

    queue, offset_id = new.receipt.queue, new.receipt.offset_id
    _, position = parse_offset_message_id(offset_id)
    assert (await cluster.command("admin", "updateSubGroup", "-g", "g")).ok
    fields = {"level": -1, "max_retries": None, "attempt": 1, "cause": Failure()}
    bury = partial(BrokerApi(mq.instance).send_back, queue, "g", position, topic="pay", **fields)
    with pytest.raises(BrokerError, match="has another id"):
        await bury(id=lost_id)
    for named in new.id, offset_id, "":
        await bury(id=named)
    await trio.sleep(1)
    assert await stored(mq, "%DLQ%g") == ["new"] * 3


@in_pair()
async def test_the_commit_of_a_lost_transaction_promises_no_check(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await mq.admin.set_strategy(GROUP, "async")
    await trio.sleep(1)
    await slave.kill()
    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        lost = producer.transaction(Message.of("pay", "lost"))
        await lost.begin()
        await promote(mq, master, slave, force=True)
        with pytest.raises(SendUnknown, match="send it again"):
            await lost.commit()


@in_pair(groups=2)
async def test_a_redrive_leaves_a_letter_open_if_its_copy_may_be_lost(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await mq.admin.set_strategy("broker-b", "async")
    await mq.admin.transfer_leader("broker-b", master.name)
    bodies = [str(number) for number in range(8)]

    async def decline(message):
        raise DeadLetter("declined")

    async def redrive():
        async with mq.admin.dead_letters("g") as letters:
            return [each async for each in letters.redrive(to="topic")]

    for body in bodies:
        await mq.send("pay", body)
    with trio.move_on_after(8):
        await consume(cluster, decline)
    await slave.kill()
    await trio.sleep(6)
    assert any(isinstance(each.error, SendUnknown) for each in await redrive())
    await promote(mq, master, slave)
    await redrive()
    assert Counter(await stored(mq, "pay")) >= Counter(bodies * 2)  # a letter whose mark was lost is sent again


@pytest.mark.parametrize("answer", [Outcome.COMMIT, Outcome.UNKNOWN])
def test_a_resend_omits_a_lost_commit_that_a_check_has_repeated(answer):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        async with mq.producer("shop", check=lambda _: answer) as producer, mq.pull() as reader:
            with pytest.raises(SendUnknown):
                async with producer.transaction(Message.of("pay", "1")):
                    await slave.kill()
            (queue,) = await reader.queues("pay")
            lost = list(unpack_records((await reader.read_stored(queue, 0, max=1, wait=0)).body))
            await promote(mq, master, slave)
            await trio.sleep(40)  # the new master needs the producer's heartbeat
            result = await resend(mq, lost, GROUP)
        assert (result.stored, result.present) == ((0, 1) if answer is Outcome.COMMIT else (1, 0))
        assert await stored(mq, "pay") == ["1"]

    scenario()


@in_cluster(groups=1, flush_disk_type=FlushDiskType.ASYNC_FLUSH)
async def test_a_failed_message_outlives_a_single_brokers_power_loss(cluster, mq):
    (node,) = cluster.sim.nodes
    await mq.admin.create_topic("pay", queues=1)
    await mq.admin.set_strategy(GROUP, "async")
    is_stalled, seen = trio.Event(), []

    async def handle(message):
        seen.append(message.text)
        if message.text == "fails":
            await is_stalled.wait()
            raise DeadLetter("declined")
        await trio.sleep(40)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume, cluster, handle)
        for body in "slow", "fails":
            await mq.send("pay", body)
        await trio.sleep(7)
        disk = node.disks[GROUP]
        disk.stall("sync", 2)
        is_stalled.set()
        await trio.sleep(0.2)
        disk.crash = partial(disk.crash, keep=0)
        await node.kill(power=True)
        await node.start()
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert (seen.count("fails"), await stored(mq, "%DLQ%g")) == (2, ["fails"])


@in_cluster(Setup(nodes=3, master_slave=True), groups=1)
async def test_a_promotion_repeats_nothing_if_only_another_slave_lacks_the_copy(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    await mq.admin.set_strategy(GROUP, "async")
    await next(node for node in cluster.sim.nodes if node not in (master, slave)).kill()
    seen = []

    async def handle(message):
        seen.append(message.text)
        if message.text == "fails":
            raise DeadLetter("declined")
        await trio.sleep(40)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume, cluster, handle)
        for body in "slow", "fails":
            await mq.send("pay", body)
        await trio.sleep(10)
        await slave.kill()
        await promote(mq, master, slave, force=True)
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert seen == ["slow", "fails"]


@in_pair()
async def test_the_next_holder_also_goes_back_for_a_lost_copy(cluster, mq):
    master, slave = await master_and_slave(cluster, mq)
    for body in "slow", "fails":
        await mq.send("pay", body)
    await slave.kill()
    await trio.sleep(4)

    async def handle(message):
        if message.text == "fails":
            raise DeadLetter("declined")
        await trio.sleep(40)

    with trio.move_on_after(8):
        await consume(cluster, handle)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume, cluster, handle)
        await trio.sleep(8)
        await promote(mq, master, slave)
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert await stored(mq, "%DLQ%g") == ["fails"]


@in_cluster(groups=1, flush_disk_type=FlushDiskType.ASYNC_FLUSH)
async def test_a_single_broker_needs_a_stamp_only_until_it_has_flushed(cluster, mq):
    await mq.admin.set_strategy(GROUP, "async")
    await mq.send("t", "fails")
    async with mq.subscribe("t", group="g", start=Start.FIRST) as consumer:
        async with (message := await anext(consumer)):
            raise DeadLetter("declined")
        assert message._home.lease.stamps
        await trio.sleep(11)
        assert not message._home.lease.stamps


def test_a_failure_does_not_resend_the_stamps_of_all_other_queues(monkeypatch):
    queues, changes, request = 40, [], Holds._request

    async def counted(self, group, sent):
        changes.extend(change for change in sent.values() if change.stamps)
        return await request(self, group, sent)

    async def decline(message):
        raise DeadLetter("declined")

    @in_pair()
    async def scenario(cluster, mq):
        _, slave = await master_and_slave(cluster, mq)
        await mq.admin.set_strategy(GROUP, "async")
        await mq.admin.create_topic("wide", queues=queues)
        await slave.kill()
        async with mq.subscribe("wide", group="g", start=Start.FIRST) as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(consumer.run, decline)
            for _ in range(queues):
                await mq.send("wide", "fails")
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
        assert len(await stored(mq, "%DLQ%g")) == queues

    monkeypatch.setattr(Holds, "_request", counted)
    scenario()
    assert queues <= len(changes) <= 3 * queues  # after the failure, at one periodic check, and with the release
