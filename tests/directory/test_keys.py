"""Every sender gives a key the same queue, and an outage moves only the keys of the replica group that is down."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import pytest
import trio

from broker.admin.topics import ATTRIBUTES
from tests.directory.senders import SENDERS, prepare_dead_letters
from tests.directory.site import GROUPS, OUTAGES, A, B, Outage, run, succeeded
from trimq import Start
from trimq.admin import base, strict_order
from trimq.admin.new_topic import new_topic
from trimq.admin.strict_order import moving_keys
from trimq.admin.topics import as_edits
from trimq.backup.restore import restore
from trimq.backup.save import save
from trimq.client.routes import ROUTE_REFRESH_S
from trimq.errors import BadRequest, NoRoute, TrimqError
from trimq.message.keys import KEYED_S, STRICT_FLAG, pick_by_key
from trimq.wire.codes import RequestCode

KEYS = [f"account-{number * 7919:05}" for number in range(12)]
WAIT_INSTEAD = {"idempotent_send", "ordered_task"}
"""Their keys never leave a replica group that is down."""
LEAVE_AT_ONCE = {"celery"}
"""Their keys go to any other replica group as soon as their own is down."""


def key_map(queues):
    return [(group, number) for group in GROUPS for number in range(queues)]


def rule(way, key, outage, queues):
    """Return the queues that a key may go to, and whether its send must succeed."""
    place = pick_by_key(key_map(queues), key)
    others = [each for each in key_map(queues) if each[0] != outage.down]
    if place in others:
        return {place}, True
    if way in LEAVE_AT_ONCE:
        return set(others), True
    if outage.seconds < KEYED_S or way in WAIT_INSTEAD:
        return {place}, False
    return {pick_by_key(others, key)}, True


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
        allowed, must_succeed = rule(way, key, outage, queues)
        places = {(each.queue.group, each.queue.id) for each in stored[way] if f"{age} {key}" in each.text}
        if (way, key, age) in acknowledged:
            assert places, f"{way} has lost a message"
        if not places <= allowed:
            wrong.add(f"{way} misplaces")
        elif must_succeed and (way, key, age) not in acknowledged:
            wrong.add(f"{way} fails")
    return wrong


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_key_has_one_queue(outage, tmp_path):
    wrong = run(lambda cluster: violations(cluster, tmp_path, OUTAGES[outage], queues=2))
    assert not wrong


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [2, ROUTE_REFRESH_S + 2])
def test_all_senders_take_new_queues(after_s, tmp_path):
    wrong = run(lambda cluster: violations(cluster, tmp_path, Outage(seconds=after_s), queues=3))
    assert not wrong


@pytest.mark.slow
def test_all_senders_take_the_queues_of_a_topic_that_is_created_again_in_fewer_groups(tmp_path):
    ways = sorted(SENDERS.keys() - {"redrive"})

    async def scenario(cluster):
        async with cluster.sim.client() as mq, AsyncExitStack() as stack:
            senders = {way: await stack.enter_async_context(SENDERS[way](cluster.sim, way, tmp_path)) for way in ways}
            await trio.sleep(KEYED_S)  # before that, a name server cannot tell an absent group from one that is down
            for way in ways:
                await mq.admin.create_topic(way, queues=2)
                await senders[way](KEYS[0], "first")
                await mq.admin.delete_topic(way)
                await mq.admin.create_topic(way, queues=2, groups=[A])
            await trio.sleep(ROUTE_REFRESH_S + 2)
            sends = {(way, key): partial(senders[way], key, key) for way in ways for key in KEYS}
            assert await succeeded(sends) == sends.keys()
            await trio.sleep(1)
            for way in ways:
                assert list((await mq.admin.topic_info(way)).brokers) == [A], way

    run(scenario)


async def its_group_dies(cluster, group):
    await cluster.machines[group][0].kill()


async def its_group_freezes(cluster, group):
    cluster.machines[group][0].pause()


async def its_group_returns_after_the_move(cluster, group):
    await its_group_dies(cluster, group)
    await trio.sleep(KEYED_S + 12)
    await cluster.machines[group][0].start()


async def its_group_returns_after_the_name_servers_forgot_it(cluster, group):
    await Outage(group, seconds=0, restarts_name_servers=True).begin(cluster)
    await trio.sleep(KEYED_S + 2)
    await cluster.machines[group][0].start()


async def the_other_groups_die_and_its_own_returns(cluster, group):
    await its_group_dies(cluster, group)
    await trio.sleep(KEYED_S + 40)
    for other in sorted(set(GROUPS) - {group}):
        await its_group_dies(cluster, other)
    await trio.sleep(6)
    await cluster.machines[group][0].start()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["send", "batch", "stream", "atomic_send"])
@pytest.mark.parametrize(
    "story",
    [
        its_group_dies,
        its_group_freezes,
        its_group_returns_after_the_move,
        its_group_returns_after_the_name_servers_forgot_it,
        the_other_groups_die_and_its_own_returns,
    ],
)
def test_a_key_that_moves_passes_no_send_that_waits_and_none_waits_for_good(way, story, tmp_path):
    """A send is made every two seconds, with a timeout of 30 s."""

    async def scenario(cluster):
        key = next(key for key in KEYS if pick_by_key(key_map(2), key)[0] == B)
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
            nursery.start_soon(story, cluster, B)
            for number in range(1, 130):  # a name server waits two minutes for a frozen broker
                await trio.sleep(2)
                nursery.start_soon(send, number)
        async with cluster.sim.client() as mq, mq.pull() as reader:
            for queue in await reader.queues("t"):
                stored = [int(each.text) for each in (await reader.read(queue, 0, max=500, wait=0)).messages]
                assert stored == sorted(stored)
        assert set(range(120, 130)) <= set(acknowledged)
        assert not [later for later in acknowledged for earlier in range(later) if ended[earlier] > ended[later]]

    run(scenario)


@pytest.mark.slow
def test_an_ordered_task_respects_that_strict_order_was_turned_off(tmp_path):
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            for is_strict in True, False:
                async with SENDERS["ordered_task"](cluster.sim, "t", tmp_path) as send:
                    await send("a key", "text")
                await trio.sleep(1)
                assert bool((await mq.instance.namesrv.route("t")).sys_flag & STRICT_FLAG) == is_strict
                await mq.admin.update_topic("t", attributes="+order.strict=false")

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("lacking", [{"order.strict"}, {"order.strict", "reserve.for.group"}], ids=["0.4", "0.3"])
def test_a_task_s_topic_is_restored_to_brokers_that_lack_its_attributes(lacking, tmp_path, monkeypatch, caplog):
    attributes = {"order.strict": "true", "reserve.for.group": "g"}

    def quietly(_):
        return lambda _: None

    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2)
            await mq.admin.update_topic("t", attributes=as_edits(attributes))
            await mq.send("t", "text", order_key="a key")
            await save(mq, tmp_path / "backup", (), quietly)
        await cluster.start_afresh()
        for name in lacking:
            monkeypatch.delitem(ATTRIBUTES, name)
        async with cluster.sim.client() as mq, mq.pull() as reader:
            await restore(mq, tmp_path / "backup", (), {}, quietly)
            assert [each.text async for each in reader.iterate("t")] == ["text"]
            assert (await mq.admin.topic_info("t")).brokers[A].attributes.keys() == attributes.keys() - lacking

    run(scenario)
    assert {name for name in attributes if f"lacks {name}" in caplog.text} == lacking


STRICT_CHANGES = {
    "update_topic": lambda admin, **force: admin.update_topic("t", queues=3, **force),
    "extend_topic": lambda admin, **force: admin.extend_topic("t", **force),
    "drain": lambda admin, **force: admin.drain_replica_group(A, wait_s=0, **force),
    "create_topic": lambda admin: admin.create_topic("t", queues=3),
    "create_topic in groups": lambda admin: admin.create_topic("t", queues=2, groups=[A, B]),
    "topic create --broker": lambda admin: new_topic(admin, "t", 2, {}, broker=B),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        *((each, "wait") for each in STRICT_CHANGES),
        *((each, "force") for each in ("update_topic", "extend_topic", "drain")),
    ],
)
def test_a_strict_topic_gets_other_queues_only_when_its_messages_are_finished(change, remedy):
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=[A])
            await trio.sleep(1)
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            before = [(await mq.send("t", "text", order_key=key)).queue for key in KEYS]
            with pytest.raises(BadRequest, match="stop its senders"):
                await STRICT_CHANGES[change](mq.admin)
            await mq.admin.create_topic("t", queues=2)  # as a program does at each start
            assert len(await mq.admin.topic_queues("t")) == 2
            if remedy == "wait":
                async with mq.pop("t", group="g", start=Start.FIRST) as consumer:
                    for _ in KEYS:
                        await (await anext(consumer)).ack()
                await STRICT_CHANGES[change](mq.admin)
            else:
                await STRICT_CHANGES[change](mq.admin, force=True)
            await trio.sleep(1)
            assert len(await mq.admin.topic_queues("t")) > 2
            assert all("order.strict" in each.attributes for each in (await mq.admin.topic_info("t")).brokers.values())
        async with cluster.sim.client() as mq:  # so a key's new messages could overtake its unfinished ones
            assert [(await mq.send("t", "text", order_key=key)).queue for key in KEYS] != before

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "groups", "quiet_s"),
    [("update_topic", [A], 0), ("drain", GROUPS, 0), ("extend_topic", GROUPS, 3)],
    ids=["update", "drain", "extend"],
)
@pytest.mark.parametrize("way", sorted(SENDERS.keys() - {"redrive", "celery"}))
def test_no_send_reaches_a_key_s_former_queue_once_a_strict_topic_is_found_finished(
    way, change, groups, quiet_s, tmp_path, monkeypatch
):
    """Keys are sent from `quiet_s` after that finding, for two seconds. Nothing consumes them."""
    found_finished, sends_start = trio.Event(), {key: quiet_s + 0.2 * number for number, key in enumerate(KEYS)}

    @asynccontextmanager
    async def slowly(*args):
        async with moving_keys(*args):
            found_finished.set()
            await trio.sleep(0.3)
            yield

    async def send_later(send, key):
        await found_finished.wait()
        await trio.sleep(sends_start[key])
        await send(key, key)

    async def send_all(send):
        acknowledged.update(await succeeded({key: partial(send_later, send, key) for key in KEYS}))

    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=groups if change == "drain" else [A])
            await trio.sleep(1)
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            async with SENDERS[way](cluster.sim, "t", tmp_path) as send, trio.open_nursery() as nursery:
                await send(KEYS[0], "first")
                await trio.sleep(2 * ROUTE_REFRESH_S + 5)  # routes are refreshed more often at first
                await mq.admin.purge_topic("t")
                monkeypatch.setattr(base, "moving_keys", slowly)
                nursery.start_soon(send_all, send)
                await STRICT_CHANGES[change](mq.admin)
            key_queues = (await mq.admin.route("t")).key_queues
            async with mq.pull() as reader:
                stored = {(key, each.queue) async for each in reader.iterate("t") for key in KEYS if key in each.text}
        assert stored == {(key, pick_by_key(key_queues, key)) for key in acknowledged}

    acknowledged = set()
    run(scenario, groups=groups)
    assert acknowledged >= set(KEYS[6:] if way == "grpc" else KEYS)  # a gRPC send fails during the pause


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, {"delay": timedelta(hours=1)}], ids=["plain", "delayed"])
def test_a_change_of_a_strict_topic_is_refused_for_a_send_between_its_check_and_its_pause(fields, monkeypatch):
    async def scenario(cluster):
        async def then_send(*args):
            received = await require_finished(*args)
            await mq.send("t", "text", order_key=KEYS[0], **fields)
            return received

        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=[A])
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            monkeypatch.setattr(strict_order, "_require_finished", then_send)
            with pytest.raises(BadRequest, match="stop its senders"):
                await mq.admin.update_topic("t", queues=3)
            with trio.fail_after(2):
                await mq.send("t", "text", order_key=KEYS[0])

    require_finished = strict_order._require_finished
    run(scenario)


@pytest.mark.slow
def test_the_pause_of_a_tool_that_dies_survives_a_restart_and_ends_by_itself():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=[A])
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            await mq.admin.session.request(A, RequestCode.PAUSE_KEYS, {"topic": "t", "pauseMs": "8000"})
            began = trio.current_time()
            await cluster.machines[A][0].kill()
            await cluster.machines[A][0].start()
            await mq.send("t", "text", order_key=KEYS[0])
            assert 7 < trio.current_time() - began < 10

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("apart_s", [0, 0.01, 0.03])
def test_two_programs_may_give_an_idle_strict_topic_the_same_queues_at_once(apart_s):
    async def scenario(cluster):
        async with cluster.sim.client() as mq, cluster.sim.client() as other:
            await mq.admin.create_topic("t", queues=2, groups=[A])
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(other.admin.create_topic, "t", queues=3))
                await trio.sleep(apart_s)
                await mq.admin.create_topic("t", queues=3)
            assert len(await mq.admin.topic_queues("t")) == 3

    run(scenario)


@pytest.mark.slow
def test_sends_that_are_refused_for_different_reasons_all_follow_their_keys_to_fewer_queues():
    """The producer has missed the change. Some of its queues are gone, and the others have other keys."""

    async def scenario(cluster):
        async with cluster.sim.client() as mq, cluster.sim.client() as sender:
            await mq.admin.create_topic("t", queues=5)
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            await sender.send("t", "first", order_key=KEYS[0])
            await trio.sleep(2 * ROUTE_REFRESH_S + 5)
            await mq.admin.purge_topic("t")
            with patch.object(sender.instance.routes, "moved"):
                await mq.admin.update_topic("t", queues=3)
            sends = {key: partial(sender.send, "t", key, order_key=key) for key in KEYS}
            assert await succeeded(sends) == sends.keys()

    run(scenario, groups=[A])


@pytest.mark.slow
def test_no_key_map_of_a_drain_has_both_the_drained_replica_group_and_its_new_heir():
    async def scenario(cluster):
        async def watch():
            while True:
                seen.add(frozenset(each.group for each in (await mq.admin.route("t")).key_queues))

        async with cluster.sim.client() as mq, trio.open_nursery() as nursery:
            await mq.admin.create_topic("t", queues=2, groups=[A, B])
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            nursery.start_soon(watch)
            await mq.admin.drain_replica_group(A, [GROUPS[2]], wait_s=0)
            nursery.cancel_scope.cancel()

    seen = set()
    run(scenario)
    assert frozenset(GROUPS[1:]) in seen
    assert frozenset(GROUPS) not in seen


@pytest.mark.slow
def test_a_strict_topic_keeps_its_queues_while_the_home_is_down():
    async def scenario(cluster):
        async with cluster.sim.client() as mq:
            await mq.admin.create_topic("t", queues=2, groups=[B])
            await mq.admin.update_topic("t", attributes="+order.strict=true")
            await Outage(A).begin(cluster)
            with pytest.raises(NoRoute, match=A):
                await mq.admin.update_topic("t", queues=3, broker=B)

    run(scenario)
