"""Names that arrive as message properties are validated like those in headers."""

import pytest
from trio.testing import MockClock

from broker.admin.http_status import make_pages
from tests.broker.support import open_local
from trimq.client.encoding import batch_body, prepare
from trimq.client.model import Message
from trimq.message.imports import COPY_GROUP
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader

pytestmark = pytest.mark.trio

TITLE = "orders\x1b]0;title\x07"


@pytest.mark.parametrize("name", ["a b", "x" * 65, "*", TITLE], ids=["space", "long", "wildcard", "escape"])
async def test_an_invalid_lite_topic_is_rejected(autojump_clock: MockClock, name: str) -> None:
    async with open_local() as (_, user, _world):
        parent = CreateTopicHeader(
            topic="chats", read_queue_nums=1, write_queue_nums=1, perm=6, attributes="+message.type=LITE"
        )
        assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, parent.to_ext())).code == 0
        assert (await user.send("chats", b"x", props={"__LITE_TOPIC": "chat-7"})).code == ResponseCode.SUCCESS
        stored = prepare(Message(topic="chats", body=b"x"), 4096, stored=f"__LITE_TOPIC\x01{name}\x02")
        for response in (
            await user.send("chats", b"x", props={"__LITE_TOPIC": name}),
            await user.send("chats", b"x", props={"__LITE_TOPIC": name, "DELAY": "1"}),
            await user.send("chats", batch_body([stored, stored]), batch=True),
        ):
            assert (response.code, "invalid lite topic" in response.remark) == (ResponseCode.MESSAGE_ILLEGAL, True)
        restored = await user.send("chats", b"x", props={"__LITE_TOPIC": name}, producer_group=COPY_GROUP)
        assert restored.code == ResponseCode.SUCCESS, "a backup may hold what an earlier release accepted"


async def test_an_invalid_origin_topic_is_rejected(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await user.heartbeat("client", "billing", {"orders": "*"})
        assert (await user.send("%RETRY%billing", b"x", props={"RETRY_TOPIC": "orders"})).code == ResponseCode.SUCCESS
        for topic in ("%RETRY%billing", "%DLQ%billing"):
            response = await user.send(topic, b"x", props={"RETRY_TOPIC": TITLE})
            assert (response.code, "RETRY_TOPIC" in response.remark) == (ResponseCode.MESSAGE_ILLEGAL, True)


async def test_a_stored_origin_topic_reaches_the_metrics_escaped(autojump_clock: MockClock) -> None:
    async with open_local() as (replica, user, _world):
        await user.heartbeat("client", "billing", {"orders": "*"})
        stored = await user.send("%RETRY%billing", b"x", props={"RETRY_TOPIC": TITLE}, producer_group=COPY_GROUP)
        ext = {"offset": str(int(stored.ext["msgId"][-16:], 16)), "group": "billing", "delayLevel": "-1"}
        assert (await user.request(RequestCode.CONSUMER_SEND_MSG_BACK, ext)).code == ResponseCode.SUCCESS
        _, _, page = await make_pages(replica.parts)["/metrics"]({})
        assert rb'topic="orders\\x1b]0;title\\x07"' in page
