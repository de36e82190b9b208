"""An operator's change to a topic is applied completely, or refused with advice."""

from __future__ import annotations

import json

import pytest
import trio
from trio.testing import MockClock

from tests.broker.helpers.transactions import COMMIT, end, send_half
from tests.broker.support import User, messages, open_local
from trimq.message.batch import BatchElement, encode_batch
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.offset import UpdateOffsetHeader
from trimq.wire.headers.send import SendHeader

pytestmark = pytest.mark.trio


async def put(user: User, read: int, write: int, topic: str = "T", **more: object) -> Command:
    header = CreateTopicHeader(topic=topic, read_queue_nums=read, write_queue_nums=write, perm=6)
    ext = {**header.to_ext(), **{key: str(value) for key, value in more.items()}}
    return await user.request(Code.UPDATE_AND_CREATE_TOPIC, ext)


async def queues(user: User, topic: str = "T") -> tuple[int, int]:
    shown = json.loads(bytes((await user.request(Code.GET_TOPIC_CONFIG, {"topic": topic})).body))
    return shown["readQueueNums"], shown["writeQueueNums"]


async def read_up_to(user: User, queue: int, offset: int, group: str = "g") -> None:
    header = UpdateOffsetHeader(consumer_group=group, topic="T", queue_id=queue, commit_offset=offset)
    assert (await user.request(Code.UPDATE_CONSUMER_OFFSET, header.to_ext())).code == ResponseCode.SUCCESS


# --- fewer queues


async def test_fewer_read_queues_are_refused_while_they_would_hide_unread_messages(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        assert (await put(user, 8, 8)).code == ResponseCode.SUCCESS
        for number in range(39):
            assert (await user.send("T", b"x", queue=number % 8)).code == ResponseCode.SUCCESS
        refused = await put(user, 4, 4)
        assert refused.code == ResponseCode.INVALID_PARAMETER
        assert "unread messages (19 not consumed" in refused.remark, "queues 4 to 6 hold five each, queue 7 four"
        assert "-r 8 -w 4" in refused.remark, "what to do first"
        assert await queues(user) == (8, 8)

        listed = {"topicName": "T", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6}
        many = await user.request(
            Code.UPDATE_AND_CREATE_TOPIC_LIST, {}, json.dumps({"topicConfigList": [listed]}).encode()
        )
        assert (many.code, "unread messages (19 not consumed" in many.remark) == (ResponseCode.INVALID_PARAMETER, True)
        assert await queues(user) == (8, 8)

        assert (await put(user, 8, 4)).code == ResponseCode.SUCCESS, "the first step of the advice"
        assert (await put(user, 4, 4, force="true")).code == ResponseCode.SUCCESS, "whoever knows it may"
        assert await queues(user) == (4, 4)


@pytest.mark.parametrize("delay", [{"DELAY": "1"}, {"TIMER_DELAY_MS": "1000"}])
async def test_pending_messages_of_a_removed_queue_go_to_another(
    delay: dict[str, str], autojump_clock: MockClock
) -> None:
    async with open_local() as (_, user, _world):
        await put(user, 8, 8)
        assert (await user.send("T", b"late", queue=7, props=delay)).code == ResponseCode.SUCCESS
        assert (await user.send("T", b"next", queue=0, props=delay)).code == ResponseCode.SUCCESS
        half = await send_half(user, "T", b"paid", queue=6)
        assert (await put(user, 4, 4)).code == ResponseCode.SUCCESS
        committed = await end(user, half, COMMIT)
        assert (committed.code, committed.ext["queueId"]) == (ResponseCode.SUCCESS, "2")
        await trio.sleep(3)
        found = [[each.body for each in messages(await user.pull("T", queue, 0))] for queue in range(4)]
        assert found == [[b"next"], [], [b"paid"], [b"late"]]


async def test_fewer_read_queues_are_taken_when_every_consumer_group_has_read_them(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        assert (await put(user, 2, 2)).code == ResponseCode.SUCCESS
        for _ in range(3):
            await user.send("T", b"x", queue=1)
        await user.heartbeat("c1", "g", {"T": "*"})
        await user.heartbeat("c2", "h", {"T": "*"})
        assert len(messages(await user.pull("T", 1, 0))) == 3
        await read_up_to(user, 1, 3)
        await read_up_to(user, 1, 1, "h")
        refused = await put(user, 1, 1)
        assert "unread messages (2 not consumed" in refused.remark
        assert "not consumed by h)" in refused.remark, "who has not read them"
        await read_up_to(user, 1, 3, "h")
        assert (await put(user, 1, 1)).code == ResponseCode.SUCCESS


async def test_unreadable_write_queues_are_refused(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        refused = await put(user, 8, 16)
        assert refused.code == ResponseCode.INVALID_PARAMETER
        assert "queues 8 to 15" in refused.remark
        assert "-r 16 -w 16" in refused.remark
        assert (await put(user, 8, 16, force="true")).code == ResponseCode.SUCCESS
        assert (await put(user, 8, 16)).code == ResponseCode.SUCCESS, "nothing of it changes"


# --- attributes


@pytest.mark.parametrize(
    ("attributes", "named"),
    [
        ("+cleanup.policy=compact", "cleanup.policy=compact"),
        ("+queue.type=RocksDBCQ", "queue.type=RocksDBCQ"),
        ("+reserve.time=soon", "reserve.time = 'soon'"),
        ("+message.type=ODD", "message.type=ODD"),
        ("+message.type=FIFO,+no.such=1", "no.such"),
    ],
)
async def test_attributes_without_an_effect_are_refused_by_name(
    attributes: str, named: str, autojump_clock: MockClock
) -> None:
    async with open_local() as (_, user, _world):
        refused = await put(user, 4, 4, attributes=attributes)
        assert refused.code == ResponseCode.INVALID_PARAMETER
        assert named in refused.remark
        assert (await user.request(Code.GET_TOPIC_CONFIG, {"topic": "T"})).code == ResponseCode.TOPIC_NOT_EXIST


async def test_attributes_that_match_the_actual_behaviour_are_kept(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        wanted = "+cleanup.policy=DELETE,+queue.type=SimpleCQ,+message.type=FIFO"
        assert (await put(user, 4, 4, attributes=wanted)).code == ResponseCode.SUCCESS
        assert (await put(user, 4, 4, attributes="-queue.type")).code == ResponseCode.SUCCESS
        shown = json.loads(bytes((await user.request(Code.GET_TOPIC_CONFIG, {"topic": "T"})).body))
        assert shown["attributes"] == {"cleanup.policy": "DELETE", "message.type": "FIFO"}


@pytest.mark.parametrize("queue_type", ["SimpleCQ", "BatchCQ"])
async def test_a_batch_is_consumed_as_its_messages_with_any_queue_type(autojump_clock: MockClock, queue_type) -> None:
    async with open_local() as (_, user, _world):
        assert (await put(user, 4, 4, attributes=f"+queue.type={queue_type}")).code == ResponseCode.SUCCESS
        header = SendHeader(producer_group="p", topic="T", queue_id=0, sys_flag=0, born_timestamp=1, batch=True)
        batch = encode_batch([BatchElement(body, b"", 0) for body in (b"a", b"b")])
        assert (await user.request(Code.SEND_BATCH_MESSAGE, header.to_short_ext(), batch)).code == ResponseCode.SUCCESS
        pulled = messages(await user.pull("T", 0, 0))
        assert [(each.queue_offset, each.body) for each in pulled] == [(0, b"a"), (1, b"b")]
        shown = json.loads(bytes((await user.request(Code.GET_TOPIC_CONFIG, {"topic": "T"})).body))
        assert shown["attributes"] == {"queue.type": queue_type}


async def test_attributes_are_taken_away_in_lists_too(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        assert (await put(user, 4, 4, attributes="+message.type=FIFO")).code == ResponseCode.SUCCESS
        listed = {"topicName": "T", "readQueueNums": 4, "writeQueueNums": 4, "attributes": {"-message.type": ""}}
        body = json.dumps({"topicConfigList": [listed]}).encode()
        assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC_LIST, {}, body)).code == ResponseCode.SUCCESS
        shown = json.loads(bytes((await user.request(Code.GET_TOPIC_CONFIG, {"topic": "T"})).body))
        assert shown["attributes"] == {}
