"""Logical queues for clients and operators, in a simulated cluster of three replica groups."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from broker.logical.moves import Moves
from broker.logical.transit import TransitForwarder
from broker.metadata.state import GroupState
from broker.server.request import Refused
from tests.broker.helpers.logical_queues import A, B, C, Q, Site, run, simulated
from trimq import Message, Outcome, Received, Start, Tag
from trimq.admin.placement import Drain, Placement, even_shares, remove_group
from trimq.client.model import from_ms, to_ms
from trimq.client.requests import BrokerApi
from trimq.errors import BadRequest, BrokerError, NoRoute
from trimq.message.names import LOGICAL_GROUP
from trimq.message.record import Record
from trimq.remoting.client import open_remoting_client
from trimq.sim.cluster import SimClock
from trimq.wire.body.route import MappingDetail, MappingItem, TopicRouteData
from trimq.wire.body.stats import TimeSpans, TopicStatsTable
from trimq.wire.body.topic_config import TopicConfig
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.send import SendHeader
from trimq.wire.signature import Credentials


def foreign(number: int) -> Command:
    header = SendHeader(
        producer_group="P",
        topic="T",
        queue_id=0,
        sys_flag=0,
        born_timestamp=1,
        properties=f"UNIQ_KEY\x01ID{number}",  # no trailing separator, as Java 4.9 sends
    )
    return Command(code=RequestCode.SEND_MESSAGE_V2, ext=header.to_short_ext(), body=b"%d" % number)


@given(st.lists(st.sampled_from("abcd"), max_size=12), st.integers(0, 5), st.sets(st.sampled_from("abcd"), min_size=1))
def test_shares_are_even_and_no_replica_group_both_gives_and_takes(
    owners: list[str], more: int, groups: set[str]
) -> None:
    wanted = even_shares(dict(enumerate(owners)), len(owners) + more, sorted(groups))
    shares = [Counter(wanted.values())[group] for group in groups]
    assert sum(shares) == len(owners) + more
    assert max(shares) - min(shares) <= 1
    moved = [queue for queue, home in enumerate(owners) if wanted[queue] != home]
    assert {owners[queue] for queue in moved}.isdisjoint(wanted[queue] for queue in moved)


@simulated
async def test_offsets_times_and_filters_span_all_mapping_items(site: Site) -> None:
    times = []
    for step, home in enumerate((B, C, A, B)):
        await trio.sleep(0.01)
        times.append(SimClock().wall_ms())
        assert await site.send((2 * step, 2 * step + 1)) == [2 * step, 2 * step + 1]
        await site.place(home)
    assert await site.read() == [(n, n) for n in range(8)]
    assert [await site.api.offset_at(Q, when) for when in times] == [0, 2, 4, 6]
    async with site.mq.pull() as reader:
        assert tuple(await reader.bounds(Q)) == (0, 8)
        assert [each.offset async for each in reader.iterate("T", filter=Tag("t1"))] == [1, 3, 5, 7]
    await site.api.commit("G", Q, 7)
    assert await site.mq.admin.reset("G", "T", to=from_ms(times[1])) == {Q: 2}
    assert [(each.queue, each.messages) for each in (await site.mq.admin.lag("G")).queues] == [(Q, 6)]


@simulated
async def test_time_spans_cover_what_a_former_owner_stores(site: Site) -> None:
    for number in range(3):
        await trio.sleep(1)
        await site.send([number])
        await site.place(A if number == 0 else B)
    await site.api.commit("G", Q, 2)
    async with site.mq.pull() as reader:
        times = [to_ms(each.stored_at) async for each in reader.iterate("T")]
    response = await site.request(B, RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "T", "group": "G"})
    (span,) = TimeSpans.from_json(response.body).consumeTimeSpanSet
    assert [span.minTimeStamp, span.consumeTimeStamp, span.maxTimeStamp] == times


@simulated
async def test_offsets_and_locks_move_with_the_queue_and_survive_a_restart(site: Site) -> None:
    await site.send(range(5))
    await site.api.commit("G", Q, 3)
    await trio.sleep(61)  # longer than the lease that a new leader gives to existing locks
    assert await site.api.lock("G", A, [Q]) == {Q}
    await site.place(B, C)
    async with site.sim.client() as other:
        assert (await other.instance.routes.route("T")).owners == (B, C)
        assert await BrokerApi(other.instance).lock("G", B, [Q]) == frozenset()
    assert await site.api.lock("G", A, [Q]) == {Q}
    for replica in site.sim.nodes[0].replicas():
        restored = GroupState()
        restored.restore(replica.state.snapshot()())
        assert restored.topics.logical["T"] == replica.state.topics.logical["T"]
    await site.sim.nodes[0].kill(power=True)
    await site.sim.heal()
    await trio.sleep(5)
    assert await site.api.committed("G", Q) == 3
    assert await site.send([5]) == [5]


@pytest.mark.parametrize("account", [None, Credentials("inner", "s3cret-of-inner")], ids=["open", "accounts"])
def test_a_failed_message_is_retried_from_the_replica_group_that_stores_it(account: Credentials | None) -> None:
    run(fail_once, account=account)


async def fail_once(site: Site) -> None:
    await site.send([0])
    await site.place(B)
    await site.send([1])
    seen: list[bytes] = []

    async def handle(message: Received) -> None:
        seen.append(message.body)
        if seen.count(message.body) == 1:
            raise RuntimeError("once")

    async with site.mq.subscribe("T", group="G", start=Start.FIRST) as consumer, trio.open_nursery() as nursery:
        nursery.start_soon(consumer.run, handle)
        assert await site.sim.until(lambda: sorted(seen) == [b"0", b"0", b"1", b"1"], 30)
        consumer.stop()
    assert [each.parts.counters.send_backs for each in site.sim.nodes[0].replicas()] == [1, 1, 0]


@simulated
async def test_a_send_that_is_retried_after_a_move_is_stored_once(site: Site) -> None:
    message = Message(topic="T", body=b"0")
    async with site.mq.producer() as producer:
        await producer.send(message)
    async with open_remoting_client(site.sim.net.boot("10.0.9.9")) as dying:
        await dying.invoke((await site.session.leaders())[A], foreign(1))
        site.sim.net.kill("10.0.9.9", dark=False)
    await site.place(B)
    await site.place(C)
    async with site.mq.producer() as producer:
        receipt = await producer.send(message)
    assert (receipt.offset, receipt.duplicate) == (0, True)
    again = foreign(1)
    assert (await site.request(C, again.code, again.ext, again.body)).ext["queueOffset"] == "1"
    assert await site.read() == [(0, 0), (1, 1)]


@simulated
async def test_a_client_that_knows_no_logical_queues_sees_plain_ones_at_any_group(site: Site) -> None:
    await site.send([0])  # so the new owner asks A, which forwarded the send, whether it is a duplicate
    await site.place(B, C)
    response = await site.session.request_namesrv(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})
    queues = TopicRouteData.from_json(response.body).queueDatas
    assert queues[0].brokerName == LOGICAL_GROUP
    assert [(each.readQueueNums, each.writeQueueNums) for each in queues] == [(2, 2), (0, 2), (0, 2)]
    await trio.sleep(1)
    for number, group in enumerate((A, B, C), 1):
        send = foreign(number)
        ext = (await site.request(group, send.code, send.ext, send.body)).ext
        assert (ext["queueId"], ext["queueOffset"]) == ("0", str(number))


@pytest.mark.parametrize("dies", [A, B], ids=["the group that passed it on", "the home"])
def test_a_possibly_lost_response_deduplicates_one_resend(dies: str) -> None:
    async def test(site: Site) -> None:
        properties = ["UNIQ_KEY\x01ID0", "TAGS\x01a"]

        async def send() -> str:
            properties.reverse()  # as Go's client may
            ext = foreign(0).ext | {"i": "\x02".join(properties)}
            return (await site.request(A, foreign(0).code, ext, b"0")).ext["queueOffset"]

        await site.place(B)
        await trio.sleep(1)
        response = await site.session.request_namesrv(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})
        assert len({each.brokerAddrs[0] for each in TopicRouteData.from_json(response.body).brokerDatas[:3]}) == 3
        leader = site.sim.leader(dies)
        assert leader is not None
        assert site.sim.leader(A) is not site.sim.leader(B)
        assert await send() == "0"
        await site.send([1])  # the followers learn that the first is committed
        await leader.kill()
        await trio.sleep(12)
        assert [await send(), await send()] == ["0", "2"]

    run(test, nodes=3)


@simulated
async def test_tools_see_the_last_time_of_a_moved_queue_and_where_it_went(site: Site) -> None:
    async def last_time(group: str) -> list[int]:
        response = await site.request(group, RequestCode.GET_TOPIC_STATS_INFO, {"topic": "T"})
        return [each.lastUpdateTimestamp for each in TopicStatsTable.from_json(response.body).offsetTable.values()]

    async def shown_to_java() -> list[str]:
        await trio.sleep(2)
        invoke = Command(code=RequestCode.GET_TOPIC_CONFIG, ext={"topic": "T"}, language=LanguageCode.JAVA)
        detail = TopicConfig.from_json((await site.mq.instance.call(A, invoke)).body).mappingDetail
        assert isinstance(detail, MappingDetail)
        return [each.bname for each in detail.hostedQueues.get(0, ())]

    await site.send([0])
    (stored,) = await last_time(A)
    for group in (B, A):
        await site.as_mqadmin(group, MappingItem(bname=A), MappingItem(bname=B, gen=1, logicOffset=-1))
    assert await shown_to_java() == [A, B]
    await site.place(C)
    assert await shown_to_java() == []
    assert await last_time(C) == [stored] != [0]
    await site.request(A, RequestCode.PURGE_TOPIC, {"topic": "T"})
    assert (
        "expired mapping items were dropped: 1"
        in (await site.request(C, RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE, {})).remark
    )


@simulated
async def test_only_a_drained_group_is_removed_and_the_others_go_on(site: Site) -> None:
    await site.place(B)
    await site.send([0])
    with pytest.raises(BadRequest, match=f"{A} is not drained"):
        await remove_group(site.session, A)
    with pytest.raises(BrokerError, match="first replica group of this process"):
        await remove_group(site.session, A, force=True)
    with pytest.raises(BadRequest, match="queue 0 moves"):
        await remove_group(site.session, B)
    await (await Drain.of(site.session, B)).close(preview=False)
    with pytest.raises(BadRequest, match="T: 1 message of"):
        await remove_group(site.session, B)
    await site.api.commit("G", Q, 1)
    assert "omit its -c file" in (await remove_group(site.session, B))[0]
    assert sorted(await site.session.leaders()) == [A, C]
    assert await site.send([1]) == [1]
    assert await site.read() == [(1, 1)]


@pytest.mark.parametrize("account", [None, Credentials("inner", "s3cret-of-inner")], ids=["open", "accounts"])
def test_delayed_and_half_messages_follow_their_queue(account: Credentials | None) -> None:
    async def check(_: Received) -> Outcome:
        return Outcome.UNKNOWN

    async def test(site: Site) -> None:
        async with site.mq.producer("P", check=check) as producer:
            await producer.send(Message(topic="T", body=b"0", delay_level=1))
            await producer.send(Message(topic="T", body=b"3", delay=timedelta(seconds=10)))
            recalled = await producer.send(Message(topic="T", body=b"-1", delay=timedelta(seconds=10)))
            early, dropped = (producer.transaction(Message(topic="T", body=body)) for body in (b"2", b"-2"))
            await early.begin()
            await dropped.begin()
            await trio.sleep(1)
            await site.place(B)
            await site.place(C)
            await site.mq.instance.routes.refresh("T")
            async with producer.transaction(Message(topic="T", body=b"1")):
                pass
            await early.commit()
            await dropped.rollback()
            assert await producer.recall(recalled)
        drain = await Drain.of(site.session, A)
        await trio.sleep(1)
        assert await site.read() == [(n, n) for n in range(3)]
        assert "delayed messages" in (await drain.left())[-1]
        await trio.sleep(10)
        assert await site.read() == [(n, n) for n in range(4)]
        await site.api.commit("G", Q, 4)
        assert await drain.left() == []

    run(test, account=account)


def test_a_transit_forwarder_crash_causes_no_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    bring = TransitForwarder._forward

    async def hangs(self: TransitForwarder, record: Record, pieces: Any, *, again: bool) -> None:
        await bring(self, record, pieces, again=again)
        if record.body == b"1" and not again:
            await trio.sleep_forever()

    async def test(site: Site) -> None:
        due = from_ms(SimClock().wall_ms() + 3000)
        async with site.mq.producer() as producer:
            for number in range(3):
                await producer.send(Message(topic="T", body=b"%d" % number, at=due))
        await site.place(B)
        await trio.sleep(4)
        assert len(await site.read()) == 2
        await site.place(C)
        await site.sim.nodes[0].kill()
        await site.sim.heal()
        await trio.sleep(5)
        assert await site.read() == [(n, n) for n in range(3)]

    monkeypatch.setattr(TransitForwarder, "_forward", hangs)
    run(test)


def test_a_group_that_never_had_a_queue_waits_for_its_move(monkeypatch: pytest.MonkeyPatch) -> None:
    hand_over = Moves._hand_over

    async def slowly(self: Moves, topic: str, group: str) -> bool:
        await trio.sleep(0.8)
        return await hand_over(self, topic, group)

    async def test(site: Site) -> None:
        monkeypatch.setattr(Moves, "_hand_over", slowly)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.place, B)
            await trio.sleep(0.5)
            assert not (await site.session.route("T") or TopicRouteData()).owners()
            assert (await site.request(C, foreign(0).code, foreign(0).ext, b"0")).ext["queueOffset"] == "0"

    run(test)


def test_the_next_leader_finishes_an_interrupted_move(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unreachable(*_: object) -> bool:
        raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "the new home does not answer")

    async def test(site: Site) -> None:
        await site.send(range(3))
        await site.api.commit("G", Q, 2)
        with monkeypatch.context() as patch:
            patch.setattr(Moves, "_hand_over", unreachable)
            with pytest.raises(BrokerError, match="is being moved"):
                await site.place(B)
            with pytest.raises(NoRoute, match="a move is in progress"):
                await site.place(C)
            leader = site.sim.leader(A)
            assert leader is not None
            await leader.kill()
        assert await site.send([3]) == [3]
        assert await site.api.committed("G", Q) == 2
        assert await site.read() == [(n, n) for n in range(4)]

    run(test, nodes=3)


@simulated
async def test_an_interrupted_mqadmin_hides_no_messages_permanently(site: Site) -> None:
    chain = MappingItem(bname=A), MappingItem(bname=B, gen=1, logicOffset=-1)
    await site.as_mqadmin(B, *chain)
    assert await site.send([0]) == [0]
    await site.as_mqadmin(A, *chain)
    assert await site.send([1]) == [-1]
    assert await site.read() == [(0, 0)]
    with pytest.raises(BrokerError, match="conflicts with the stored one"):
        await site.as_mqadmin(B, chain[0], msgspec.structs.replace(chain[1], logicOffset=0))
    await trio.sleep(31)
    assert await site.read() == [(0, 0), (10_000, 1)]
    await site.as_mqadmin(B, chain[0], msgspec.structs.replace(chain[1], logicOffset=10_000))
    with pytest.raises(BrokerError, match="is not new"):
        await site.as_mqadmin(A, chain[0])


@simulated
async def test_the_plan_of_a_drain_says_that_the_keys_of_a_strict_topic_move(site: Site) -> None:
    await site.mq.admin.create_topic("bills")
    await site.mq.admin.update_topic("bills", attributes="+order.strict=true")
    steps = await (await Drain.of(site.session, A)).close(preview=True)
    assert [step.partition(":")[0] for step in steps if "its keys move" in step] == ["bills"]


@simulated
async def test_a_group_is_drained_only_when_everything_is_read(site: Site) -> None:
    await site.send(range(3))
    plain = CreateTopicHeader(topic="PLAIN", read_queue_nums=1, write_queue_nums=1, perm=6)
    await site.request(A, RequestCode.UPDATE_AND_CREATE_TOPIC, plain.to_ext())
    receipt = await site.mq.send("PLAIN", b"x")
    await site.api.commit("G", Q, 1)
    drain = await Drain.of(site.session, A)
    steps = await drain.close(preview=True)
    assert steps[:3] == [
        f"T: queue 0 moves to {B}",
        f"DefaultCluster: becomes read-only in {A}",
        f"PLAIN: created in {B}",
    ]
    catalog: list[str] = []
    assert await drain.close(preview=False, handed_over=catalog.extend) == steps
    assert catalog == [], "the directory has passed on the subscription"
    assert [queue.group for queue in (await site.mq.admin.route("PLAIN")).write_queues] == [B]
    await site.send([3])
    assert await drain.left(release=True) == [
        f"T: 2 messages of queues now in {B} not consumed by G",
        f"PLAIN: 1 message not consumed by any consumer group (`trimq topic purge PLAIN -b {A}` discards them)",
    ]
    assert len(await site.read()) == 4
    await site.api.commit("G", Q, 3)
    await site.api.commit("G", receipt.queue, 1)
    assert "stale routes" in (await drain.finish(0))[0]
    assert await drain.finish(60) == []
    assert (await Drain.of(site.session, B)).others == [C]
    await site.request(A, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    assert await site.read() == [(3, 3)]


@simulated
async def test_mapping_items_without_messages_leave_the_chain(site: Site) -> None:
    await site.send(range(3))
    await site.place(B)
    await site.send([3])
    await site.request(A, RequestCode.PURGE_TOPIC, {"topic": "T"})
    assert await site.read() == [(3, 3)]
    await trio.sleep(11)
    assert [each.bname for each in (await Placement.of(site.session, "T")).chains[0]] == [B]


@simulated
async def test_an_unreadable_mapping_item_is_an_error_and_not_skipped(site: Site) -> None:
    await site.send([0])
    await site.place(B)
    await site.request(A, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    async with site.sim.client() as mq, mq.pull() as reader:
        with pytest.raises(NoRoute):
            await reader.read(Q, 0)


@simulated
async def test_operations_unsupported_on_logical_queues_are_refused(site: Site) -> None:
    send = foreign(0)
    resize = CreateTopicHeader(topic="T", read_queue_nums=8, write_queue_nums=8, perm=6)
    for code, ext, body, why in (
        (send.code, send.ext | {"i": "TIMER_DEL_UNIQKEY\x01x\x02"}, b"0", "recall the message"),
        (send.code, send.ext | {"pid": "1", "pe": "0", "ps": "0", "pf": "0"}, b"0", "upgrade the producer"),
        (send.code, send.ext | {"e": "1"}, b"0", "logical queues 0 to 0"),
        (RequestCode.UPDATE_AND_CREATE_TOPIC, resize.to_ext(), b"", "topic spread"),
        (RequestCode.MOVE_QUEUES, {}, b'{"topic":"T","queues":[0],"to":"nowhere"}', "not registered"),
        (
            RequestCode.HAND_OVER_QUEUES,
            {},
            b'{"topic":"T","chains":{"0":[]},"readers":{},"settings":{}}',
            "a chain must consist of",
        ),
    ):
        with pytest.raises(BrokerError, match=why):
            await site.request(A, code, ext, body)
    with pytest.raises(BrokerError, match="is older than"):
        await site.as_mqadmin(A, MappingItem(bname=A), epoch=0)
    with pytest.raises(BrokerError, match="1 to 1024"):
        await site.as_mqadmin(A, MappingItem(bname=A), total=1025)
    assert await site.send([0]) == [0]


@simulated
async def test_a_group_without_a_queue_does_not_create_the_topic_as_a_plain_one(site: Site) -> None:
    """A producer that finds no route uses the template topic's route."""
    header = SendHeader(producer_group="p", topic="T", queue_id=0, sys_flag=0, flag=0, born_timestamp=1, broker_name=C)
    await site.request(C, RequestCode.SEND_MESSAGE, header.to_ext(), b"7")
    assert await site.read() == [(0, 7)]


@simulated
async def test_a_group_that_does_not_know_the_topic_refuses_to_create_it(site: Site) -> None:
    await site.request(C, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    with pytest.raises(BrokerError, match="is logical in replica group broker-a"):
        await site.request(C, foreign(7).code, foreign(7).ext, b"7")
    await site.place(C)
    await site.request(C, foreign(7).code, foreign(7).ext, b"7")
    assert await site.read() == [(0, 7)]


@simulated
async def test_an_update_may_name_the_number_of_queues_in_the_cluster(site: Site) -> None:
    """RocketMQ Streams updates a static topic in that way, at every replica group."""

    async def update(group: str, queues: int, perm: int) -> None:
        header = CreateTopicHeader(topic="T", read_queue_nums=queues, write_queue_nums=queues, perm=perm)
        await site.request(group, RequestCode.UPDATE_AND_CREATE_TOPIC, header.to_ext())

    async def stored(group: str) -> tuple[int, int]:
        config = msgspec.json.decode((await site.request(group, RequestCode.GET_TOPIC_CONFIG, {"topic": "T"})).body)
        return config["perm"], config["writeQueueNums"]

    await site.place(A, A, B)
    physical = {group: (await stored(group))[1] for group in (A, B)}
    assert set(physical.values()) != {3}
    for group in physical:
        for perm in (4, 6):
            await update(group, 3, perm)
            assert await stored(group) == (perm, physical[group])
        with pytest.raises((BadRequest, BrokerError), match="topic spread"):
            await update(group, 4, 6)
    assert await site.send(range(2)) == [0, 1]
