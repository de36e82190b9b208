"""`doctor` reports a transaction that was given up, as it does a dead letter."""

import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Message, Outcome
from trimq.admin.doctor import examine_with
from trimq.sim.cluster import SimClock
from trimq.wire.codes import RequestCode


@in_cluster(groups=1, transaction_check_max=2)
async def test_a_transaction_is_reported_until_it_is_resumed(cluster, mq):
    async def reported():
        return [each.what for each in await examine_with(mq.admin.session, SimClock()) if "transaction" in each.what]

    async with mq.producer("shop", check=lambda _: Outcome.UNKNOWN) as producer:
        with trio.CancelScope() as crash:
            async with producer.transaction(Message.of("t", "order")):
                crash.cancel()
                await trio.lowlevel.checkpoint()
        assert await reported() == []
        await trio.sleep(200)
    assert await reported() == ["transactions of shop were given up"]
    async with mq.pull() as reader:
        (message,) = [each async for each in reader.iterate("TRANS_CHECK_MAX_TIME_TOPIC")]
    await mq.admin.session.request("broker-a", RequestCode.RESUME_CHECK_HALF_MESSAGE, {"msgId": message.offset_id})
    await trio.sleep(1)
    assert await reported() == []
