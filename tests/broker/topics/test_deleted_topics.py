"""Nothing of a deleted topic returns in a new topic of the same name."""

from __future__ import annotations

import pytest
import trio

from broker.metadata import topics as topics_table
from broker.metadata.state import GroupState
from tests.broker.helpers.deleted_topics import bodies, delete, recreate
from tests.broker.helpers.transactions import be_producer, checks, end, send_half
from tests.broker.machines import open_cluster
from tests.broker.support import open_local, open_user
from trimq.message.ids import parse_offset_message_id
from trimq.message.sysflag import TRANSACTION_COMMIT
from trimq.wire.body.timers import TimerList
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command

pytestmark = pytest.mark.trio

WAITING = [{"DELAY": "3"}, {"TIMER_DELAY_SEC": "10"}]


def position_of(sent: Command) -> str:
    return str(parse_offset_message_id(sent.ext["msgId"])[1])


@pytest.mark.parametrize("props", [*WAITING, {"TIMER_DELAY_SEC": "25"}], ids=["level", "timer", "rolled timer"])
async def test_a_delayed_message_is_dropped_and_one_for_the_recreated_topic_arrives(props, autojump_clock) -> None:
    async with open_local(timer_roll_s=20) as (_, user, _world):
        await user.send("T", b"old", props=props)
        await recreate(user)
        await user.send("T", b"new", props=props)
        listed = TimerList.from_json((await user.request(Code.LIST_TIMERS, {"topic": "T"})).body).messages
        assert len(listed) == ("DELAY" not in props)
        assert await bodies(user, "SCHEDULE_TOPIC_XXXX", 2) == [b"new"] * ("DELAY" in props)  # as a backup reads it
        await trio.sleep(26)
        assert await bodies(user) == [b"new"]


async def test_the_next_leader_drops_it_too(autojump_clock) -> None:
    async with open_cluster(admin_allow=("10.0.9.1/32",)) as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            await user.send("T", b"old", props={"DELAY": "2"})
            await recreate(user)
            await user.send("T", b"new", props={"DELAY": "2"})
        await leader.kill()
        async with open_user(cluster.world, (await cluster.ready()).replica().address) as user:
            await trio.sleep(6)
            assert await bodies(user) == [b"new"]


async def test_a_half_message_is_neither_committed_nor_shown_to_producers(autojump_clock) -> None:
    async with open_local() as (replica, user, _world):
        await be_producer(user, "pay")
        half = await send_half(user, "T", b"old")
        await recreate(user)
        assert (await end(user, half, TRANSACTION_COMMIT)).code == ResponseCode.TOPIC_NOT_EXIST
        await trio.sleep(20)
        assert (checks(user), len(replica.state.transactions.open)) == ([], 0)
        assert (await end(user, await send_half(user, "T", b"new", id="U2"), TRANSACTION_COMMIT)).code == 0
        assert await bodies(user, queue=1) == [b"new"]


@pytest.mark.parametrize("due", [False, True])
async def test_a_retry_is_dropped_and_those_of_other_topics_stay(due: bool, autojump_clock) -> None:
    async with open_local() as (_, user, _world):
        await user.heartbeat("c", "g", {"T": "*", "U": "*"})
        for topic in ("T", "U"):
            back = {"offset": position_of(await user.send(topic, topic.encode())), "group": "g", "delayLevel": "2"}
            assert (await user.request(Code.CONSUMER_SEND_MSG_BACK, back)).code == 0
        await trio.sleep(6 if due else 0)
        await recreate(user)
        await trio.sleep(6)
        assert await bodies(user, "%RETRY%g") == [b"U"]


async def test_an_old_message_is_not_found_by_its_id(autojump_clock) -> None:
    async with open_local() as (_, user, _world):
        sent = await user.send("T", b"x", props={"UNIQ_KEY": "ID"})
        await recreate(user)
        assert (await user.request(Code.VIEW_MESSAGE_BY_ID, {"offset": position_of(sent)})).code != 0


async def test_snapshots_keep_the_newest_deletions_and_those_with_a_successor(autojump_clock, monkeypatch) -> None:
    async with open_local() as (replica, user, _world):
        await user.send("T", b"x")
        await recreate(user)
        monkeypatch.setattr(topics_table, "DELETED_MAX", 3 - len(replica.state.topics.by_name))
        for name in "ABCD":
            await user.send(name, b"x")
            await delete(user, name)
        restored = GroupState()
        restored.restore(replica.state.snapshot()())
        assert list(restored.topics.deleted) == [b"T", b"C", b"D"]
        assert restored.topics.deleted == replica.state.topics.deleted


async def test_a_successor_takes_no_message_of_a_topic_whose_deletion_is_forgotten(autojump_clock, monkeypatch) -> None:
    async with open_local() as (replica, user, _world):
        old = await user.send("T", b"old")
        await delete(user, "T")
        monkeypatch.setattr(topics_table, "DELETED_MAX", 1 - len(replica.state.topics.by_name))
        await user.send("A", b"x")
        await delete(user, "A")
        assert b"T" not in replica.state.topics.deleted
        new = await user.send("T", b"new")
        replica.state.restore(replica.state.snapshot()())
        found = [await user.request(Code.VIEW_MESSAGE_BY_ID, {"offset": position_of(sent)}) for sent in (old, new)]
        assert [response.code == 0 for response in found] == [False, True]


@pytest.mark.parametrize("by_send", [True, False])
async def test_a_running_rocketmq_consumer_is_sent_to_the_first_message_of_the_successor(
    by_send, autojump_clock
) -> None:
    async with open_local() as (_, user, _world):
        await user.heartbeat("c", "g", {"T": "*"})
        for _ in range(2):
            await user.send("T", b"old")
        assert (await user.pull("T", 0, 2, commit=2)).code == ResponseCode.PULL_NOT_FOUND
        await (delete if by_send else recreate)(user)
        for _ in range(3):
            await user.send("T", b"new")
        commit = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "2"}
        await user.request(Code.UPDATE_CONSUMER_OFFSET, commit)
        moved = await user.pull("T", 0, 2, commit=2)
        assert (moved.code, moved.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "0")
        assert (await user.request(Code.QUERY_CONSUMER_OFFSET, commit)).ext["offset"] == "0"
        assert await bodies(user) == [b"new"] * 3
