"""A redrive keeps a message's time to live."""

from datetime import timedelta

import trio

from tests.client.helpers.clusters import in_cluster
from trimq import Start


def test_redriving_an_expired_dead_letter_warns_and_its_advice_delivers_it(caplog):
    @in_cluster(groups=1)
    async def scenario(cluster, mq):
        receipt = await mq.send("t", "x", ttl=timedelta(seconds=5))
        async with mq.pop("t", group="g", start=Start.FIRST) as jobs:
            await (await anext(jobs)).dead_letter("declined")
            await trio.sleep(6)
            assert (await cluster.command("dlq", "redrive", "g", "--all")).ok
            assert (await cluster.command("dlq", "edit", "g", receipt.id, "--set", "TIMER_EXPIRE_MS=")).ok
            with trio.fail_after(20):
                assert (await anext(jobs)).text == "x"

    scenario()
    assert caplog.text.count("this dead letter has expired") == 1
