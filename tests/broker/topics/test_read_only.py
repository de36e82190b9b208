"""A read-only topic refuses every kind of send, and a drain still causes no errors."""

import pytest
import trio

from broker.topics.read_only import GRACE_MS
from tests.broker.helpers.any_message import Drawn, atomic, batch, binary, single
from tests.broker.helpers.logical_queues import A, B, Site, simulated
from tests.broker.support import messages, open_local
from trimq.admin.placement import Drain
from trimq.errors import Denied
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader

ROUTE_REFRESH_S = 30


def permission(topic, perm):
    return CreateTopicHeader(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=perm).to_ext()


@pytest.mark.trio
@pytest.mark.parametrize(
    ("entrance", "raw"),
    [
        *((entrance, b"") for entrance in (single, binary, batch, atomic)),
        *((single, raw) for raw in (b"DELAY\x011", b"TIMER_DELAY_SEC\x011", b"TRAN_MSG\x01true")),
    ],
)
async def test_a_send_is_refused(entrance, raw, autojump_clock):
    async with open_local() as (_, user, _):
        await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, permission("T", 4))
        response = await user.client.invoke(user.address, entrance(Drawn(b"x", raw, 0, 0, 1, 0), "T"))
        assert (response.code, "read-only" in response.remark) == (ResponseCode.NO_PERMISSION, True)


@pytest.mark.trio
async def test_messages_accepted_earlier_are_delivered_and_their_retry_succeeds(autojump_clock):
    numbered = {"pid": "1", "pe": 0, "ps": 0, "pf": 0}
    async with open_local() as (_, user, _):
        await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, permission("T", 6))
        await user.send("T", b"stored", **numbered)
        await user.send("T", b"delayed", props={"DELAY": "1"})
        await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, permission("T", 4))
        assert (await user.send("T", b"stored", **numbered)).ext["dup"]
        await trio.sleep(2)
        assert [each.body for each in messages(await user.pull("T", 0, 0))] == [b"stored", b"delayed"]


@pytest.mark.trio
@pytest.mark.parametrize("in_list", [False, True])
async def test_after_mqadmin_sends_are_accepted_until_clients_have_seen_the_new_permission(autojump_clock, in_list):
    async def from_java(code, ext, body=b""):
        return await user.client.invoke(
            user.address, Command(code=code, ext=ext, body=body, language=LanguageCode.JAVA)
        )

    async def make_read_only():
        if not in_list:
            return await from_java(RequestCode.UPDATE_AND_CREATE_TOPIC, permission("T", 4))
        body = b'{"topicConfigList": [{"topicName": "T", "readQueueNums": 1, "writeQueueNums": 1, "perm": 4}]}'
        return await from_java(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, body)

    async with open_local() as (_, user, _):
        await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, permission("T", 6))
        assert (await make_read_only()).code == ResponseCode.SUCCESS
        await trio.sleep(ROUTE_REFRESH_S)
        assert (await user.send("T", b"by an old route")).code == ResponseCode.SUCCESS
        await make_read_only()  # repeating it does not prolong the grace period
        await trio.sleep(GRACE_MS / 1000 - ROUTE_REFRESH_S + 1)
        assert (await user.send("T", b"late")).code == ResponseCode.NO_PERMISSION
        assert [message.body for message in messages(await user.pull("T", 0, 0))] == [b"by an old route"]


@simulated
async def test_a_running_producer_turns_to_another_group_until_none_is_writable(site: Site):
    for group in (A, B):
        await site.request(group, RequestCode.UPDATE_AND_CREATE_TOPIC, permission("plain", 6))
    await site.mq.send("plain", "learns the route")
    await site.request(A, RequestCode.UPDATE_AND_CREATE_TOPIC, permission("plain", 4))
    assert {(await site.mq.send("plain", "x")).queue.group for _ in range(4)} == {B}
    await site.request(B, RequestCode.UPDATE_AND_CREATE_TOPIC, permission("plain", 4))
    with pytest.raises(Denied, match="read-only"):
        await site.mq.send("plain", "x")


@simulated
async def test_a_drain_accepts_sends_until_clients_have_the_new_route(site: Site):
    await site.request(B, RequestCode.UPDATE_AND_CREATE_TOPIC, permission("plain", 6))
    await site.mq.send("plain", "learns the route")
    await (await Drain.of(site.session, B)).close(preview=False)
    groups = []
    for _ in range(45):
        groups.append((await site.mq.send("plain", "x", order_key="k")).queue.group)
        await trio.sleep(1)
    assert (groups[0], groups[-1]) == (B, A)
    late = single(Drawn(b"x", b"", 0, 0, 1, 0), "plain")
    response = await site.mq.instance.remoting.invoke((await site.session.leaders())[B], late)
    assert response.code == ResponseCode.NO_PERMISSION
