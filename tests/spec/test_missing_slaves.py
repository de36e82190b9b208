"""Interfaces without a receipt report no success that a promotion could undo."""

from datetime import timedelta
from functools import partial

import pytest
import trio

from tests.client.helpers.clusters import in_cluster, stored
from tests.spec.pairs import GROUP, in_pair, master_and_slave, promote
from trimq import Message, Outcome, SendStatus
from trimq.celery.confirms import Unconfirmed, send_confirmed
from trimq.errors import BrokerError, NotStored
from trimq.wire.codes import RequestCode
from trimq.wire.headers.send import SendBackHeader, SendHeader


@in_pair()
async def test_a_transaction_does_not_begin_without_the_slave(cluster, mq):
    _, slave = await master_and_slave(cluster, mq)
    await slave.kill()
    message = Message.of("pay", "order")
    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        transaction = producer.transaction(message)
        with pytest.raises(NotStored, match="not replicated"):
            async with transaction:
                pytest.fail("the local work ran")
        await slave.start()
        await trio.sleep(40)
        assert await stored(mq, "pay") == []
        async with transaction:
            pass
    assert await stored(mq, "pay") == ["order"]


@pytest.mark.parametrize("delay", [None, timedelta(seconds=3)])
@pytest.mark.parametrize("is_promoted", [False, True])
def test_a_celery_send_fails_or_survives_and_is_stored_once(is_promoted, delay):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        await slave.kill()
        await trio.sleep(4)
        async with mq.producer() as producer, trio.open_nursery() as nursery:
            send = partial(send_confirmed, mq.instance, producer)
            with trio.fail_after(2 if delay else 20), pytest.raises(Unconfirmed, match="SLAVE_NOT_AVAILABLE"):
                await send(Message.of("pay", "unconfirmed", delay=delay))
            mq.instance.default_timeout = 60
            nursery.start_soon(send, Message.of("pay", "confirmed", delay=delay))
            await trio.sleep(5)
            assert nursery.child_tasks
            await (promote(mq, master, slave) if is_promoted else slave.start())
        await trio.sleep(5)
        assert await stored(mq, "pay") == (["confirmed"] if is_promoted else ["confirmed", "unconfirmed"])

    scenario()


@in_cluster(groups=1)
async def test_a_master_that_never_had_a_slave_does_not_wait_for_one(cluster, mq):
    await mq.admin.create_topic("pay", queues=1)
    await mq.admin.set_strategy(GROUP, "sync")
    await trio.sleep(3)
    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        receipt = await send_confirmed(mq.instance, producer, Message.of("pay", "task"))
        assert receipt.status is SendStatus.SLAVE_NOT_AVAILABLE
        async with producer.transaction(Message.of("pay", "order")):
            pass
    assert await stored(mq, "pay") == ["order", "task"]


@pytest.mark.parametrize("slave_is", ["down", "frozen"])
@pytest.mark.parametrize("level", [0, -1], ids=["retry", "dead letter"])
def test_a_rocketmq_consumer_keeps_a_failed_message_until_the_slave_has_its_copy(slave_is, level):
    @in_pair()
    async def scenario(cluster, mq):
        master, slave = await master_and_slave(cluster, mq)
        await mq.admin.update_group("g")
        receipt = await mq.send("pay", "order")
        message = await mq.admin.message_at(receipt.queue, receipt.offset)
        request = partial(mq.admin.session.request, f"{master.ip}:10911")
        back = SendBackHeader(offset=message.position, group="g", delay_level=level, origin_topic="pay")
        resend = SendHeader(
            producer_group="inner", topic="%RETRY%g", queue_id=0, sys_flag=0, born_timestamp=1, reconsume_times=1
        )
        if slave_is == "down":
            await slave.kill()
            await trio.sleep(5)
        else:
            slave.pause()  # the master cannot know of that in advance
        with pytest.raises(BrokerError):
            await request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())
        await trio.sleep(30)
        for _ in range(3):
            with pytest.raises(BrokerError):
                await request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())
        await trio.sleep(15)
        copies = await stored(mq, "%DLQ%g" if level else "%RETRY%g")
        assert len(copies) == (1 if slave_is == "down" else 2), (
            "for a client that ignores the response, but not for each repeat"
        )
        with pytest.raises(BrokerError, match="too few slaves"):  # how Java's consumer goes on after that error
            await request(RequestCode.SEND_MESSAGE, resend.to_ext(), b"order")
        if slave_is == "down":
            await slave.start()
        else:
            slave.resume()
        await trio.sleep(10)
        await request(RequestCode.CONSUMER_SEND_MSG_BACK, back.to_ext())

    scenario()
