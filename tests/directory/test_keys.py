"""Every sender gives a key the same queue, and an outage moves only the keys of the replica group that is down."""

from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
import trio

from tests.directory.senders import SENDERS, prepare_dead_letters
from tests.directory.site import GROUPS, OUTAGES, A, B, Outage, run, succeeded
from trimq import Start
from trimq.admin.new_topic import new_topic
from trimq.client.routes import ROUTE_REFRESH_S
from trimq.errors import BadRequest, TrimqError
from trimq.message.keys import KEYED_S, pick_by_key

KEYS = [f"account-{number * 7919:05}" for number in range(12)]
WAIT_INSTEAD = {"idempotent_send", "ordered_task"}
"""Their keys never leave a replica group that is down."""

BROKEN = {
    "a group is down, and the name servers restart": {  # a new client cannot know that group's queues
        f"{way} fails" for way in SENDERS.keys() - {"grpc", "idempotent_send"}
    },
    ("new queues", 2): {f"{way} misplaces" for way in SENDERS.keys() - {"grpc"}},  # until its next route
}


def key_map(queues):
    return [(group, number) for group in GROUPS for number in range(queues)]


def rule(way, key, outage, queues):
    """Return the queue of a key, and whether its send must succeed."""
    place = pick_by_key(key_map(queues), key)
    if place[0] != outage.down:
        return place, True
    if outage.seconds < KEYED_S or way in WAIT_INSTEAD:
        return place, False
    return pick_by_key([each for each in key_map(queues) if each[0] != outage.down], key), True


async def violations(cluster, folder, outage, queues):
    """Send every key from a sender that ran before the outage, and from a new one. Return the ways that err."""
    sim = cluster.sim
    async with sim.client() as mq, AsyncExitStack() as stack:

        async def open_all():
            return {way: await stack.enter_async_context(SENDERS[way](sim, way, folder)) for way in SENDERS}

        for way in SENDERS:
            await mq.admin.create_topic(way, queues=2)
        await trio.sleep(1)
        await prepare_dead_letters(mq, "redrive", KEYS, B)
        senders = {"old": await open_all(), "new": await open_all()}
        for send in senders["old"].values():
            await send(KEYS[0], "first")
        if queues != 2:
            await trio.sleep(4 * ROUTE_REFRESH_S + 5)  # routes are refreshed more often at first
            for way in SENDERS:
                await mq.admin.update_topic(
                    way, queues=queues, force=way == "ordered_task"
                )  # its first job is unfinished
        await outage.begin(cluster)
        sends = {
            (way, key, age): partial(send, key, f"{age} {key}")
            for age, by_way in senders.items()
            for way, send in by_way.items()
            for key in KEYS
        }
        acknowledged = await succeeded(sends)
    await outage.end(cluster)

    wrong = set()
    async with sim.client() as mq, mq.pull() as reader:
        stored = {way: [each async for each in reader.iterate(way)] for way in SENDERS}
    for way, key, age in sends:
        place, must_succeed = rule(way, key, outage, queues)
        places = {(each.queue.group, each.queue.id) for each in stored[way] if f"{age} {key}" in each.text}
        if (way, key, age) in acknowledged:
            assert places, f"{way} has lost a message"
        if not places <= {place}:
            wrong.add(f"{way} misplaces")
        elif must_succeed and (way, key, age) not in acknowledged:
            wrong.add(f"{way} fails")
    return wrong


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_key_has_one_queue(outage, tmp_path):
    wrong = run(lambda cluster: violations(cluster, tmp_path, OUTAGES[outage], queues=2))
    assert wrong == BROKEN.get(outage, set())


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [2, ROUTE_REFRESH_S + 2])
def test_all_senders_take_new_queues(after_s, tmp_path):
    wrong = run(lambda cluster: violations(cluster, tmp_path, Outage(seconds=after_s), queues=3))
    assert wrong == BROKEN.get(("new queues", after_s), set())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["send", "batch", "stream"])
@pytest.mark.parametrize("how", ["kill", "freeze"])
def test_a_key_that_moves_passes_no_send_that_waits_and_none_waits_for_good(way, how, tmp_path):
    """A send is made every two seconds, with a timeout of 30 s."""

    async def scenario(cluster):
        key = next(key for key in KEYS if pick_by_key(key_map(2), key)[0] == B)
        (machine,) = cluster.machines[B]
        acknowledged, ended = [], {}

        async def send(number):
            with suppress(TrimqError, ExceptionGroup):
                await send_text(key, str(number))
                acknowledged.append(number)
            ended[number] = trio.current_time()

        cluster.sim.client = partial(cluster.sim.client, default_timeout=30)
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2)
            await trio.sleep(1)
        async with SENDERS[way](cluster.sim, "t", tmp_path) as send_text, trio.open_nursery() as nursery:
            await send(0)
            machine.pause() if how == "freeze" else await machine.kill()
            for number in range(1, 130):  # a name server waits two minutes for a frozen broker
                nursery.start_soon(send, number)
                await trio.sleep(2)
        async with cluster.sim.client() as mq, mq.pull() as reader:
            queues = await reader.queues("t")
            stored = [
                int(each.text) for queue in queues for each in (await reader.read(queue, 0, max=500, wait=0)).messages
            ]
        assert stored == sorted(stored)
        assert set(range(120, 130)) <= set(acknowledged)
        assert not [later for later in acknowledged for earlier in range(later) if ended[earlier] > ended[later]]

    run(scenario)


STRICT_CHANGES = {
    "update_topic": lambda admin, **force: admin.update_topic("t", queues=3, **force),
    "extend_topic": lambda admin, **force: admin.extend_topic("t", **force),
    "create_topic": lambda admin: admin.create_topic("t", queues=2),
    "topic create --broker": lambda admin: new_topic(admin, "t", 2, {}, broker=B),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "remedy"),
    [*((each, "wait") for each in STRICT_CHANGES), ("update_topic", "force"), ("extend_topic", "force")],
)
def test_a_strict_topic_gets_other_queues_only_when_its_messages_are_finished(change, remedy):
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=[A])
            await trio.sleep(1)
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            await mq.send("t", "text", order_key="a key")
            with pytest.raises(BadRequest, match="stop its senders"):
                await STRICT_CHANGES[change](mq.admin)
            await mq.admin.create_topic("t", queues=2, groups=[A])  # as a program does at each start
            assert len(await mq.admin.topic_queues("t")) == 2
            if remedy == "wait":
                async with mq.pop("t", group="g", start=Start.FIRST) as consumer:
                    await (await anext(consumer)).ack()
                await STRICT_CHANGES[change](mq.admin)
            else:
                await STRICT_CHANGES[change](mq.admin, force=True)
            await trio.sleep(1)
            assert len(await mq.admin.topic_queues("t")) > 2

    run(scenario)
