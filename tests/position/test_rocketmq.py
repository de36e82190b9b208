"""RocketMQ's consumers, which keep a position of their own. `tests/interop` has the real ones."""

import pytest
import trio

from tests.broker.support import User, messages, open_local, open_user
from tests.client.helpers.clusters import in_cluster
from tests.spec.deployment import Setup
from trimq.remoting.client import open_remoting_client
from trimq.wire.codes import RequestCode, ResponseCode

QUEUE = {"topic": "T", "queueId": "0"}
QUESTIONS = {
    "none": None,
    "its offset": (RequestCode.QUERY_CONSUMER_OFFSET, {**QUEUE, "consumerGroup": "g"}),
    "the end": (RequestCode.GET_MAX_OFFSET, QUEUE),
    "a time": (RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, {**QUEUE, "timestamp": "1"}),
}


async def prepare(user):
    """The group has finished 10 of 20 messages."""
    for number in range(20):
        await user.send("T", b"%d" % number)
    await user.heartbeat("c1", "g", {"T": "*"})
    await user.request(RequestCode.UPDATE_CONSUMER_OFFSET, {**QUEUE, "consumerGroup": "g", "commitOffset": "10"})


async def first_message(user, offset):
    while (response := await user.pull("T", 0, offset)).code != ResponseCode.SUCCESS:
        assert response.code == ResponseCode.PULL_RETRY_IMMEDIATELY
        offset = int(response.ext["nextBeginOffset"])
    return int(messages(response)[0].body)


@pytest.mark.parametrize("offset", [-1, 0, 5, 10, 15])
@pytest.mark.parametrize("question", QUESTIONS)
@pytest.mark.trio
async def test_a_takeover_starts_at_the_groups_position(question, offset, autojump_clock):
    async with open_local() as (_, user, _world):
        await prepare(user)
        if QUESTIONS[question]:
            await user.request(*QUESTIONS[question])
        only_reconnects = question == "none" and offset > 0
        assert await first_message(user, offset) == (offset if only_reconnects else 10)


@pytest.mark.parametrize(("question", "offset"), [("its offset", 0), ("the end", 15), ("a time", 5)])
def test_so_it_does_at_a_follower(question, offset):
    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(1)
        follower = next(node for node in cluster.sim.nodes if node is not cluster.sim.leader("broker-a"))
        async with open_remoting_client(cluster.sim.clients()) as client:
            user = User(client, f"{follower.ip}:10911")
            await prepare(user)
            await trio.sleep(1)
            await user.request(*QUESTIONS[question])
            assert await first_message(user, offset) == 10

    scenario()


@pytest.mark.trio
async def test_a_running_member_may_ask_for_the_end(autojump_clock):
    async with open_local() as (_, user, _world):
        await prepare(user)
        assert await first_message(user, 10) == 10
        await user.send("T", b"20")
        await user.request(*QUESTIONS["the end"])
        assert await first_message(user, 20) == 20


@pytest.mark.trio
async def test_what_another_members_filter_accepts_is_counted_once(autojump_clock):
    async with open_local() as (replica, user, world), open_user(world, replica.address) as other:
        await user.heartbeat("c1", "g", {"T": "A"})
        await other.heartbeat("c2", "g", {"T": "A || B"})
        for tag in "ABCBA":
            await user.send("T", tag.encode(), props={"TAGS": tag})
        for _ in range(2):
            assert [each.body for each in messages(await user.pull("T", 0, 0, own=False))] == [b"A", b"A"]
        response = await user.request(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "g"})
        assert "members have skipped 2 messages of T that other members subscribed to" in response.remark
