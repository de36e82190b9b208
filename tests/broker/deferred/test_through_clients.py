"""Transactions, timers and schedules as applications see them: repeated calls, late calls and outages."""

from contextlib import suppress
from datetime import timedelta

import pytest
import trio

from broker.deferred.delay_routing import SLOT_MS, SLOTS
from tests.client.helpers.clusters import in_cluster, restart
from tests.spec.deployment import SECRET, Setup
from trimq import Message, Outcome
from trimq.admin.accounts import rights_of
from trimq.admin.placement import Placement
from trimq.client.model import from_ms
from trimq.errors import Denied, NoRoute, NotStored, SendUnknown, TrimqError
from trimq.message.names import TRANSIT_TOPIC
from trimq.sim.cluster import CLIENT_IP, SimClock


def message(text, topic="t", **fields):
    return Message.of(topic, text, order_key="k", **fields)


def answering(outcome):
    async def check(_):
        return outcome

    return check


async def read(mq, topic="t"):
    async with mq.pull() as reader:
        return [each async for each in reader.iterate(topic)]


async def texts(mq, topic="t"):
    return [each.text for each in await read(mq, topic)]


def test_a_message_that_was_rolled_back_can_be_used_in_another_transaction():
    @in_cluster()
    async def scenario(cluster, mq):
        async with mq.producer("g", check=answering(Outcome.UNKNOWN)) as producer:
            with suppress(RuntimeError):
                async with producer.transaction(same := message("x")):
                    raise RuntimeError("deadlock")
            for _ in range(2):
                async with producer.transaction(same):
                    pass
        assert await texts(mq) == ["x"]

    scenario()


def test_a_transaction_is_not_rolled_back_by_the_client_that_runs_its_block():
    @in_cluster()
    async def scenario(cluster, mq):
        async with mq.producer("g", check=answering(Outcome.ROLLBACK)) as producer, producer.transaction(message("x")):
            await trio.sleep(10)
        assert await texts(mq) == ["x"]

    scenario()


def test_a_running_block_can_leave_the_outcome_to_its_check():
    @in_cluster()
    async def scenario(cluster, mq):
        check = answering(Outcome.COMMIT)
        async with mq.producer("g", check=check) as producer, producer.transaction(message("x")) as transaction:
            transaction.unknown()
            await trio.sleep(10)
            assert await texts(mq) == ["x"]

    scenario()


def test_a_late_resend_does_not_undo_a_recall():
    @in_cluster()
    async def scenario(cluster, mq):
        async with mq.producer() as producer:
            same = message("x", delay=timedelta(seconds=5))
            assert await producer.recall(await producer.send(same))
            assert (await producer.send(same)).duplicate
        await trio.sleep(10)
        assert await texts(mq) == []

    scenario()


def test_a_check_that_began_during_the_block_does_not_roll_back_after_it():
    @in_cluster()
    async def scenario(cluster, mq):
        booked, checking = [], trio.Event()

        async def slow(_):
            outcome = Outcome.COMMIT if booked else Outcome.ROLLBACK
            checking.set()
            await trio.sleep(0.5)
            return outcome

        async with mq.producer("g", check=slow) as producer:
            async with producer.transaction(message("x")) as transaction:
                await checking.wait()
                booked.append("x")
                transaction.unknown()
            await trio.sleep(10)
        assert await texts(mq) == ["x"]

    scenario()


def test_a_commit_after_a_check_has_rolled_back_says_that_nothing_is_stored():
    @in_cluster()
    async def scenario(cluster, mq):
        async with mq.producer("g", check=answering(Outcome.ROLLBACK)) as producer:
            await (late := producer.transaction(message("x"))).begin()
            await trio.sleep(10)
            with pytest.raises(NotStored, match="will not be delivered") as raised:
                await late.commit()
            assert isinstance(raised.value, SendUnknown)  # as programs for 0.3 expect
            assert raised.value.id == late.id
        assert await texts(mq) == []

    scenario()


def test_each_transaction_is_checked_with_every_producer():
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        async def knows(half):
            return Outcome.COMMIT if half.text == wanted else Outcome.UNKNOWN

        async with (
            cluster.connect() as other,
            other.producer("g", check=answering(Outcome.UNKNOWN)),
            mq.producer("g", check=knows) as producer,
        ):
            await trio.sleep(2)
            for wanted in "ad":
                for text in "ab" if wanted == "a" else "cd":
                    async with producer.transaction(message(text)) as transaction:
                        transaction.unknown()
                await trio.sleep(40)
        assert await texts(mq) == ["a", "d"]

    scenario()


def test_a_backlog_of_transactions_is_checked_before_any_is_given_up():
    @in_cluster(groups=1, transaction_check_max=1)
    async def scenario(cluster, mq):
        async def slow_commit(_):
            await trio.sleep(0.2)
            return Outcome.COMMIT

        await mq.admin.create_topic("later", queues=1)
        async with (
            cluster.connect() as dying,
            dying.producer("g", check=answering(Outcome.UNKNOWN)) as producer,
            trio.open_nursery() as nursery,
        ):
            for _ in range(600):
                nursery.start_soon(producer.transaction(message("x")).begin)
            await trio.sleep(0.1)
            await producer.transaction(message("x", "later")).begin()
        await trio.sleep(5)
        async with mq.producer("g", check=slow_commit):
            await trio.sleep(15)
        assert (len(await texts(mq)), await texts(mq, "later")) == (600, ["x"])

    scenario()


@pytest.mark.parametrize(("replica_group", "producer_group"), [("broker-b", "busy"), ("broker-a", "other")])
def test_one_backlog_of_checks_does_not_use_up_the_checks_of_another(replica_group, producer_group):
    @in_cluster(transaction_check_max=3)
    async def scenario(cluster, mq):
        async def slow_commit(_):
            await trio.sleep(1)
            return Outcome.COMMIT

        await mq.admin.create_topic("backlog", queues=1, groups=["broker-a"])
        await mq.admin.create_topic("single", queues=1, groups=[replica_group])
        async with (
            mq.producer("busy", check=slow_commit) as busy,
            mq.producer(producer_group, check=slow_commit) as one,
        ):
            async with trio.open_nursery() as nursery:
                for _ in range(300):
                    nursery.start_soon(busy.transaction(message("x", "backlog")).begin)
            await trio.sleep(2)
            await one.transaction(message("x", "single")).begin()
            await trio.sleep(25)
        assert await texts(mq, "single") == ["x"]

    scenario()


def test_only_brokers_send_as_the_transit_topic():
    @in_cluster(Setup(accounts=True))
    async def scenario(cluster, mq):
        await mq.admin.create_account("shop", secret=SECRET, rights=rights_of(send=["moving"]))
        await (await Placement.of(mq.admin.session, "moving")).change({0: "broker-a"})
        await trio.sleep(0.3)
        async with cluster.connect("shop") as shop, shop.producer(TRANSIT_TOPIC) as producer:
            with pytest.raises(Denied, match="reserved for brokers"):
                await producer.send(message("x", "moving"))

    scenario()


def test_a_half_message_is_refused_if_its_commit_would_be():
    @in_cluster(timer_max_delay_s=60)
    async def scenario(cluster, mq):
        soon = timedelta(seconds=1)
        large = [message("x", delay=soon, properties={"p": "v" * size}) for size in range(32_500, 32_700, 10)]
        committed = 0
        async with mq.producer("g", check=answering(Outcome.UNKNOWN)) as producer:
            for each in [message("x", delay=timedelta(hours=1)), *large]:
                try:
                    await (transaction := producer.transaction(each)).begin()
                except TrimqError:
                    continue
                await transaction.commit()
                committed += 1
        await trio.sleep(3)
        assert 0 < committed == len(await texts(mq)) < len(large)

    scenario()


def test_a_delayed_transaction_can_be_recalled_with_the_receipt_of_any_commit():
    @in_cluster()
    async def scenario(cluster, mq):
        queue = (await mq.send("t", "plain", order_key="k")).queue
        async with mq.producer("g", check=answering(Outcome.UNKNOWN)) as producer:
            async with producer.transaction(message("x", delay=timedelta(seconds=5))) as transaction:
                pass
            first = transaction.receipt
            await transaction.commit()
            assert (first.queue, transaction.receipt.queue) == (queue, queue)
            assert transaction.receipt.recall_handle == first.recall_handle
            assert await producer.recall(first)
        await trio.sleep(10)
        assert await texts(mq) == ["plain"]

    scenario()


def test_a_send_does_not_overtake_a_commit_whose_queue_has_moved():
    @in_cluster()
    async def scenario(cluster, mq):
        async def place(group):
            await (await Placement.of(mq.admin.session, "moving")).change({0: group})
            await trio.sleep(0.3)

        await place("broker-a")
        async with mq.producer("g", check=answering(Outcome.UNKNOWN)) as producer:
            transactions = [producer.transaction(message(text, "moving")) for text in ("created", "paid")]
            for transaction in transactions:
                await transaction.begin()
            await place("broker-b")
            await producer.send(message("other", "moving"))
            for transaction in transactions:
                await transaction.commit()
            await producer.send(message("shipped", "moving"))
        await trio.sleep(1)
        assert await texts(mq, "moving") == ["other", "created", "paid", "shipped"]

    scenario()


def test_a_recall_whose_response_is_lost_succeeds_and_leaves_another_message_with_the_same_id():
    async def reconnect(net, ip):
        await trio.sleep(0.3)
        net.reset(ip, CLIENT_IP)
        net.heal_links([(ip, CLIENT_IP)])

    @in_cluster()
    async def scenario(cluster, mq):
        async with mq.producer() as producer:
            receipts = [
                await producer.send(message(str(seconds), id="same", delay=timedelta(seconds=seconds)))
                for seconds in (1, 10, 11)
            ]
            await trio.sleep(2)
            assert not await producer.recall(receipts[0])
            (node,) = cluster.sim.nodes
            cluster.sim.net.partition(node.ip, CLIENT_IP)
            cluster.sim.nursery.start_soon(reconnect, cluster.sim.net, node.ip)
            assert [await producer.recall(receipts[1]) for _ in range(2)] == [True, False]
        await trio.sleep(15)
        assert await texts(mq) == ["1", "11"]

    scenario()


@pytest.mark.parametrize("hours_ahead", [(1, 30), (35.9, 36.1)], ids=["around the wheel", "far and near"])
def test_timers_that_became_due_in_an_outage_keep_their_order(hours_ahead):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        revolution_ms = SLOTS * SLOT_MS
        start_ms = (SimClock().wall_ms() // revolution_ms + 2) * revolution_ms - 10 * 3_600_000
        await restart(cluster, clock_ms=start_ms)
        dues = [start_ms + int(hours * 3_600_000) for hours in hours_ahead]
        for number, due_ms in enumerate(dues):
            await mq.send("t", str(number), order_key="k", at=from_ms(due_ms))
        await restart(cluster, clock_ms=dues[-1] + 60_000)
        await trio.sleep(3)
        assert await texts(mq) == ["0", "1"]

    scenario()


def test_a_schedule_is_not_reported_as_cancelled_while_a_replica_group_may_have_a_copy():
    @in_cluster()
    async def scenario(cluster, mq):
        down = (await mq.repeat("t", "x", name="s", cron="* * * * *")).group
        await restart(cluster, groups=[group for group in cluster.sim.groups if group != down])
        await trio.sleep(35)
        assert (await mq.repeat("t", "x", name="s", cron="* * * * *")).group != down
        with pytest.raises(NoRoute):
            await mq.admin.cancel_schedule("t", "s")

    scenario()


def test_a_slightly_late_leader_repeats_no_occurrence_after_a_clock_was_corrected():
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        await restart(cluster, clock_ms=SimClock().wall_ms() + 30 * 86_400_000)
        await mq.send("t", "while the clock was ahead")
        await restart(cluster, clock_ms=SimClock().wall_ms())
        await mq.admin.create_topic("ticks", queues=1)
        await mq.repeat("ticks", "x", name="s", cron="*/2 * * * * *")
        await trio.sleep(10)
        await restart(cluster, clock_ms=SimClock().wall_ms() - 6_000)
        await trio.sleep(10)
        times = [each.properties["SCHEDULED_FOR"] for each in await read(mq, "ticks")]
        assert len(times) > 5
        assert times == sorted(set(times))

    scenario()
