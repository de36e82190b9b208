"""RocketMQ's consumers, which keep a position of their own. `tests/interop` has the real ones."""

import pytest
import trio

from tests.broker.pop_user import PopUser
from tests.broker.support import User, messages, open_local, open_user
from tests.client.helpers.clusters import in_cluster, restart
from tests.grpc.clients import Consumer
from tests.spec.deployment import Setup
from trimq.grpc import rocketmq_pb2 as pb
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
async def test_a_pull_ends_before_another_members_message_until_that_has_left(autojump_clock):
    async def pull(offset):
        response = await user.pull("T", 0, offset, own=False)
        return [each.body for each in messages(response)], int(response.ext["nextBeginOffset"])

    async with open_local() as (replica, user, world):
        await user.heartbeat("c1", "g", {"T": "A"})
        async with open_user(world, replica.address) as other:
            await other.heartbeat("c2", "g", {"T": "A || B"})
            for tag in "ACBA":
                await user.send("T", tag.encode(), props={"TAGS": tag})
            assert await pull(0) == ([b"A"], 2)
            assert await pull(2) == ([], 2)
        await trio.sleep(10)
        assert await pull(2) == ([b"A"], 4)


@pytest.mark.trio
async def test_a_pop_leaves_another_members_message_to_it(autojump_clock):
    async with open_local() as (replica, user, world), open_user(world, replica.address) as other:
        await user.heartbeat("c1", "g", {"T": "A"})
        await other.heartbeat("c2", "g", {"T": "B"})
        for tag in "ABCBA":
            await user.send("T", tag.encode(), props={"TAGS": tag})
        for member, tag, count in (user, "A", 1), (user, "A", 0), (other, "B", 2), (user, "A", 1):
            popped = await PopUser(member, "g", "T").pop(exp=tag, exp_type="TAG")
            assert [each.body for each in popped] == [tag.encode()] * count


@pytest.mark.trio
async def test_a_pop_leaves_another_members_retry_to_it(autojump_clock):
    """Java's client would acknowledge it unprocessed."""
    async with open_local() as (replica, user, world), open_user(world, replica.address) as other:
        await user.heartbeat("c1", "g", {"T": "A"})
        await other.heartbeat("c2", "g", {"T": "B"})
        await user.send("T", b"B", props={"TAGS": "B"})
        for member, tag, count in (other, "B", 1), (user, "A", 0), (other, "B", 1):
            assert len(await PopUser(member, "g", "T").pop(exp=tag, invisible_ms=5000)) == count
            await trio.sleep(20)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_pull_before_its_heartbeat_skips_nothing_at_a_new_leader(nodes):
    @in_cluster(Setup(nodes=nodes), groups=1)
    async def scenario(cluster, mq):
        await mq.admin.create_topic("T", queues=1)
        first = cluster.sim.leader("broker-a")
        async with (
            open_remoting_client(cluster.sim.clients()) as one,
            open_remoting_client(cluster.sim.clients()) as two,
        ):
            narrow, wide = User(one, f"{first.ip}:10911"), User(two, f"{first.ip}:10911")
            await narrow.heartbeat("c1", "g", {"T": "A"})
            await wide.heartbeat("c2", "g", {"T": "A || B"})
            await mq.send("T", "B", tag="B")
            (failed,) = messages(await wide.pull("T", 0, 0, tags="A || B"))
            retry = {"group": "g", "offset": str(failed.position), "delayLevel": "1", "originTopic": "T"}
            await wide.request(RequestCode.CONSUMER_SEND_MSG_BACK, retry)
            await trio.sleep(3)
            await first.stop()
            await first.start()
            await cluster.wait_ready(cluster.sim.groups)
            narrow.address = wide.address = f"{cluster.sim.leader('broker-a').ip}:10911"
            assert (await narrow.pull("T", 0, 0, tags="A")).ext["nextBeginOffset"] == "0"
            async with open_remoting_client(cluster.sim.clients()) as three:
                another = User(three, narrow.address)
                await another.heartbeat("c3", "g", {"T": "A"})
                response = await another.pull("%RETRY%g", 0, 0)
                assert (response.ext["nextBeginOffset"], response.ext["maxOffset"]) == ("0", "1")
            await wide.heartbeat("c2", "g", {"T": "A || B"})
            assert (await narrow.pull("T", 0, 0, own=False)).code == ResponseCode.SUBSCRIPTION_NOT_EXIST

    scenario()


class SimpleConsumer(Consumer):
    async def take(self, tags):
        """Poll for a few seconds, and return the bodies."""
        bodies = []
        for _ in range(3):
            times = {"invisible_duration": {"seconds": 30}, "long_polling_timeout": {"seconds": 1}}
            for message in (await self.receive(auto_renew=False, filter_expression={"expression": tags}, **times))[1]:
                bodies.append(message.body)
                await self.ack(message)
        return bodies


@pytest.mark.parametrize(
    "then", ["polls", "polls after a transfer", "polls after a restart", "narrows", "unregisters", "dies"]
)
@pytest.mark.parametrize("places", [(0, 0), (0, 1), (1, 0), (1, 2)])
def test_a_grpc_member_keeps_its_messages_wherever_it_is_connected(places, then, caplog):
    """Place 0 is the leader."""

    @in_cluster(Setup(nodes=3), groups=1)
    async def scenario(cluster, mq):
        leader = cluster.sim.leader("broker-a")
        nodes = sorted(cluster.sim.nodes, key=lambda node: node is not leader)

        async def join(place, name, tags="A"):
            member = SimpleConsumer(await cluster.sim.clients().connect(nodes[place].ip, 10911), name)
            await member.subscribe(pb.SIMPLE_CONSUMER, tags)
            return member

        wide = await join(places[1], "wide")
        await wide.take("A || B")  # Java's client sends its new settings minutes later
        for tag in "BA":
            await mq.send("t", tag, tag=tag, order_key="one queue")
        narrow = await join(places[0], "narrow")
        if then.startswith("polls after"):
            await narrow.take("A")
            await (restart(cluster) if "restart" in then else mq.admin.transfer_leader("broker-a"))
            await trio.sleep(3)
        if "restart" in then:
            narrow, wide = await join(places[0], "narrow"), await join(places[1], "wide", "A || B")
        assert await narrow.take("A") == []
        if 0 in places and "after" not in then:  # the doctor asks the leader for its members
            assert "members subscribe differently to t: A / A || B" in [each.seen for each in await mq.admin.diagnose()]
        assert "have different subscriptions" in caplog.text
        if then.startswith("polls"):
            assert await wide.take("A || B") == [b"B", b"A"]
        elif then == "narrows":
            assert await wide.take("A") == [b"A"]
        else:
            if then == "unregisters":
                await wide.request("NotifyClientTermination", pb.NotifyClientTerminationRequest(group={"name": "g"}))
            else:
                await wide.stream.aclose()
                await trio.sleep(35)
            assert await narrow.take("A") == [b"A"]

    scenario()


@in_cluster(groups=1)
async def test_the_spelling_of_a_filter_makes_no_difference(cluster, mq):
    for tags in "A || B", "B||A":
        member = SimpleConsumer(await cluster.sim.clients().connect(cluster.sim.nodes[0].ip, 10911), tags)
        await member.subscribe(pb.SIMPLE_CONSUMER, tags)
        await member.take(tags)
    members = await mq.admin.group_members("g")
    assert (len(members.members), members.warnings) == (2, [])
