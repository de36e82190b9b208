"""RocketMQ's tools set offsets with plain commits, which take effect wherever they arrive."""

import re
from pathlib import Path

import pytest
import trio

from tests.broker.helpers.logical_queues import A, B, run
from trimq.remoting.client import open_remoting_client
from trimq.wire.codes import LanguageCode, RequestCode
from trimq.wire.command import Command
from trimq.wire.signature import Credentials

JS = Path(__file__).parents[3] / "clients/js/trimq.js"
UNREGISTERED = {
    "Go": {"language": LanguageCode.GO, "version": 317},
    "ali-ons": {"language": LanguageCode.JAVA, "version": 121},
    "trimq.js": {"language": LanguageCode.OTHER, "version": int(re.search(r"VERSION = (\d+)", JS.read_text())[1])},
}
"""Consumers that commit before their first heartbeat after a reconnect."""


@pytest.mark.parametrize("account", [None, Credentials("root", "secret-secret-123")], ids=["open", "accounts"])
def test_a_tool_sets_offsets_through_followers_and_former_owners(account):
    async def scenario(site):
        await site.send(range(10))
        await site.place(B)
        await trio.sleep(1)
        brokers = (await site.session.cluster()).brokerAddrTable
        addresses = [*brokers[A].brokerAddrs.values(), *brokers[B].brokerAddrs.values()]
        assert len(addresses) == 6

        async def stored_after(client, address, group, offsets, **sender):
            queue, stored = {"consumerGroup": group, "topic": "T", "queueId": "0"}, []
            for offset in offsets:
                ext = {**queue, "commitOffset": str(offset)}
                commit = Command(code=RequestCode.UPDATE_CONSUMER_OFFSET, ext=ext, **sender)
                assert (await client.invoke(address, commit)).code == 0
                stored.append(int((await site.request(B, RequestCode.QUERY_CONSUMER_OFFSET, queue)).ext["offset"]))
            return stored

        async with (
            open_remoting_client(site.mq.instance.remoting._network, credentials=account) as tool,
            open_remoting_client(site.mq.instance.remoting._network, credentials=account) as consumer,
        ):
            for n, address in enumerate(addresses):
                assert await stored_after(tool, address, f"set{n}", [8, 2, 5]) == [8, 2, 5], address
                for sender in UNREGISTERED.values():  # their commits must not undo that reset
                    assert await stored_after(consumer, address, f"set{n}", [8, 1], **sender) == [5, 5], sender
                member = b'{"clientID":"c","consumerDataSet":[{"groupName":"stale%d"}]}' % n
                assert (await consumer.invoke(address, Command(code=RequestCode.HEART_BEAT, body=member))).code == 0
                assert await stored_after(consumer, address, f"stale{n}", [8, 2]) == [8, 8], address

    run(scenario, 3, account)
