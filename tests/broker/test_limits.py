"""The broker's size and count limits, tested just below, at and just above each limit."""

from __future__ import annotations

import zlib
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from broker.admin import http_status
from broker.consuming.long_poll import PER_LINK_MAX, HeldPull, HoldTable
from broker.consuming.members.clients import SUBSCRIPTIONS_MAX
from broker.consuming.pop import waits
from broker.consuming.push.pull import PullProcessor
from broker.filter.sql import LENGTH_MAX
from broker.log import batch
from broker.process import open_broker
from broker.replication.base import Overloaded
from broker.server.access import Access
from broker.store.pulls import SCAN_UNITS
from tests.broker.helpers.long_poll import Reply, pull
from tests.broker.support import World, local_config, open_local, open_user
from tests.support.admission_bench import Replica
from trimq.errors import ProtocolError, RecordError
from trimq.message import compression, properties
from trimq.remoting import status_page
from trimq.remoting.system import TrioNetwork
from trimq.wire.body import registration
from trimq.wire.body.atomic import MESSAGES_MAX, AtomicMessage, decode_atomic, encode_atomic
from trimq.wire.body.heartbeat import GROUPS_MAX, HeartbeatData, ProducerData
from trimq.wire.body.registration import RegisterBrokerBody
from trimq.wire.body.topic_config import TopicConfig, TopicConfigTable
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import FLAG_RESPONSE, Command, decode, encode
from trimq.wire.frame import FrameDecoder
from trimq.wire.headers.pull import PullFlag, PullHeader
from trimq.wire.signature import Credentials


@pytest.mark.trio
async def test_bodies_and_properties(autojump_clock: MockClock) -> None:
    async with open_local(max_message_bytes=1000) as (_, user, _):
        responses = [await user.send("T", bytes(size)) for size in (999, 1000, 1001)]
        assert [response.code for response in responses] == [0, 0, ResponseCode.MESSAGE_ILLEGAL]
        assert responses[2].remark == "body of 1001 bytes exceeds maxMessageSize (1000)"

        room = properties.MAX_BYTES - len("name\x01\x02")
        refused = await user.send("T", b"", props={"name": "x" * (room + 1)})
        assert refused.code == ResponseCode.MESSAGE_ILLEGAL
        assert "exceed the limit of 32767" in refused.remark


@pytest.mark.trio
async def test_groups_and_topics_of_a_client(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        for count, code in ((SUBSCRIPTIONS_MAX, 0), (SUBSCRIPTIONS_MAX + 1, ResponseCode.SYSTEM_ERROR)):
            response = await user.heartbeat("c", "g", {f"T{number}": "*" for number in range(count)})
            assert response.code == code
        assert "at most 4096 topics" in response.remark
        await user.request(RequestCode.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": "g"})
        for count, code in ((GROUPS_MAX, 0), (GROUPS_MAX + 1, ResponseCode.SYSTEM_ERROR)):
            groups = [ProducerData(groupName=f"p{number}") for number in range(count)]
            response = await user.request(
                RequestCode.HEART_BEAT, body=HeartbeatData(clientID="c", producerDataSet=groups).to_json()
            )
            assert response.code == code
        assert "at most 1000 groups" in response.remark


@pytest.mark.trio
async def test_pulls_that_wait(autojump_clock: MockClock) -> None:
    async with open_local(held_pulls_max=16) as (_, user, _), trio.open_nursery() as nursery:
        await user.send("T", b"")
        for _ in range(16):
            nursery.start_soon(lambda: user.pull("T", 0, 1, hold_ms=15_000))
        await trio.sleep(1)
        refused = await user.pull("T", 0, 1, hold_ms=15_000)
        assert refused.code == ResponseCode.SYSTEM_BUSY
        assert "16 in total (pullThreadPoolQueueCapacity)" in refused.remark
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_pulls_of_a_client_that_does_not_read_are_paused_until_it_does(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[HeldPull] = []
    check = PullProcessor.check

    def counted(self: PullProcessor, held: HeldPull, may_hold: bool) -> None:
        looks.append(held)
        check(self, held, may_hold)

    monkeypatch.setattr(PullProcessor, "check", counted)
    async with open_local() as (replica, user, world):
        await user.send("T", bytes(200_000))
        header = PullHeader(
            consumer_group="g", topic="T", queue_id=0, queue_offset=0, max_msg_nums=1, commit_offset=0,
            sys_flag=int(PullFlag.SUBSCRIPTION), suspend_timeout_millis=0, subscription="*",
        )  # fmt: skip
        stream = await world.at("10.0.9.7").connect("10.0.0.1", replica.port)
        invoke = [encode(Command(code=RequestCode.PULL_MESSAGE, opaque=n, ext=header.to_ext())) for n in range(100)]
        await stream.send_all(b"".join(invoke))
        await trio.sleep(20)
        assert len(looks) < 120
        before = len(looks)
        for again in invoke:  # further requests cause no work
            await stream.send_all(again)
            await trio.sleep(0.1)
        assert len(looks) == before
        decoder, responses = FrameDecoder(), 0
        while responses < 200:
            responses += len(decoder.feed(await stream.receive_some(1 << 20)))
        assert len(looks) < 600


def test_pulls_and_pops_that_wait_on_one_connection() -> None:
    table, reply = HoldTable(total_max=100_000), Reply()
    assert all(table.add(pull(reply, number, 10.0)) for number in range(PER_LINK_MAX))
    assert not table.add(pull(reply, 0, 10.0))
    assert table.add(pull(Reply(), 0, 10.0))
    assert "8,192 per connection" in table.full
    assert "4,096 per connection" in waits.PopWaits(total_max=100_000).full


@pytest.mark.trio
async def test_filters(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):
        await user.send("T", b"")
        for length, code in ((LENGTH_MAX, 0), (LENGTH_MAX + 1, ResponseCode.SUBSCRIPTION_PARSE_FAILED)):
            response = await user.pull("T", 0, 0, tags="a IS NULL".ljust(length), kind="SQL92")
            assert response.code == code, response.remark
        assert "8193 characters, over the limit of 8192" in response.remark


@pytest.mark.trio
async def test_messages_scanned_by_a_filter(autojump_clock: MockClock) -> None:
    """Only the message after the scan limit matches. Pulls from offsets 2 and 1 find it; from 0 it takes two pulls."""
    async with open_local() as (_, user, _):
        for number in range(SCAN_UNITS + 1):
            await user.send("T", b"", props={"TAGS": "wanted" if number == SCAN_UNITS else "other"})
        for offset in (2, 1, 0):
            for kind, wish in (("TAG", "wanted"), ("SQL92", "TAGS = 'wanted'")):
                response = await user.pull("T", 0, offset, tags=wish, kind=kind)
                assert len(response.body) > 0 if offset else response.code == ResponseCode.PULL_RETRY_IMMEDIATELY
        assert response.ext["nextBeginOffset"] == str(SCAN_UNITS)
        assert (await user.pull("T", 0, SCAN_UNITS, tags="wanted")).code == 0


@pytest.mark.parametrize("more", [-1, 0, 1])
def test_messages_that_wait_for_the_disk(more: int, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica()
    replica.lead()
    for _ in range(3):
        replica.put(body=bytes(1 << 20))
    batches = replica.admission.leader_term.leading.batches
    batches.close()
    monkeypatch.setattr(batch, "QUEUED_BYTES_MAX", batches.closed_bytes - more)
    if more <= 0:
        replica.put()
        return
    with pytest.raises(Overloaded, match="replication backlog is full"):
        replica.put()
    replica.flush()
    replica.put()


@pytest.mark.parametrize("more", [-1, 0, 1])
def test_the_size_of_a_registration(more: int, monkeypatch: pytest.MonkeyPatch) -> None:
    topics = {name: TopicConfig(topicName=name) for name in ("orders", "bills")}
    body = RegisterBrokerBody(topicConfigSerializeWrapper=TopicConfigTable(topicConfigTable=topics))
    packed = body.compress(413)
    monkeypatch.setattr(registration, "MAX_EXPANDED_BYTES", len(zlib.decompress(packed)) - more)
    if more <= 0:
        assert RegisterBrokerBody.read(packed, compressed=True) == body
    else:
        with pytest.raises(ProtocolError, match="more than"):
            RegisterBrokerBody.read(packed, compressed=True)


@pytest.mark.trio
async def test_http_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_page, "CONNECTIONS_MAX", 3)
    page = status_page.StatusPage({"/livez": http_status.alive}, Access({}))
    whole = b"GET /livez HTTP/1.1\r\nHost: b\r\n\r\n"
    async with trio.open_nursery() as nursery, AsyncExitStack() as opened:
        port = await nursery.start(partial(page.serve, TrioNetwork(), "127.0.0.1", 0))

        async def begin() -> trio.SocketStream:
            stream = await opened.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port))
            await stream.send_all(whole[:-1])
            return stream

        async def served() -> bool:
            stream = await begin()
            try:
                await stream.send_all(whole[-1:])
                return (await stream.receive_some()).startswith(b"HTTP/1.1 200")
            except trio.BrokenResourceError:
                return False

        waiting = []
        for _ in range(3):
            assert await served()
            waiting.append(await begin())
        assert not await served()
        await waiting[0].send_all(whole[-1:])
        assert (await waiting[0].receive_some()).startswith(b"HTTP/1.1 200")
        assert await served()
        nursery.cancel_scope.cancel()


def test_messages_stored_together() -> None:
    one = AtomicMessage("T", 0, 0, 0, b"", b"")
    assert len(decode_atomic(encode_atomic([one] * MESSAGES_MAX))) == MESSAGES_MAX
    with pytest.raises(ProtocolError, match="1 to 1024"):
        decode_atomic(encode_atomic([one] * (MESSAGES_MAX + 1)))


@pytest.mark.parametrize("method", ["zlib", "lz4", "zstd"])
def test_compressed_bodies(method: str) -> None:
    most = 1 << 20
    for size in (most - 1, most):
        body, bits = compression.compress(bytes(size), method)
        assert len(compression.decompress(body, bits, most)) == size
    body, bits = compression.compress(bytes(most + 1), method)
    with pytest.raises(RecordError, match="more than 1048576 bytes"):
        compression.decompress(body, bits, most)


@pytest.mark.trio
async def test_unauthenticated_connections(autojump_clock: MockClock) -> None:
    """With accounts, merely sending a request does not count as logging in."""
    world, root = World(), Credentials("root", "s3cret-of-root")
    env = replace(world.env(), connections_max=4)
    async with open_broker([local_config(first_account=root, authentication=True, authorization=True)], env) as broker:
        await broker.wait_ready()
        address = broker.replicas[0].address
        async with (
            open_user(world, address, account=root, host="10.0.9.1") as admin,
            open_user(world, address, host="10.0.9.2") as first,
            open_user(world, address, host="10.0.9.3") as second,
            open_user(world, address, host="10.0.9.4") as third,
        ):
            assert (await admin.send("T", b"")).code == 0
            for user in (first, second):
                assert (await user.send("T", b"")).code == ResponseCode.NO_PERMISSION
            channels = [user.client._channels[address] for user in (admin, first, second)]
            assert [channel.closed for channel in channels] == [False] * 3
            assert (await third.send("T", b"")).code == ResponseCode.NO_PERMISSION
            await trio.sleep(0.1)
            assert [channel.closed for channel in channels] == [False, True, False]


@pytest.mark.trio
@pytest.mark.parametrize("unsigned", [Command(code=RequestCode.HELLO), Command(code=0, flag=FLAG_RESPONSE)])
async def test_frames_that_need_no_signature_do_not_authenticate(autojump_clock: MockClock, unsigned: Command) -> None:
    world, root = World(), Credentials("root", "s3cret-of-root")
    env = replace(world.env(), connections_max=4)
    async with open_broker([local_config(first_account=root, authentication=True, authorization=True)], env) as broker:
        await broker.wait_ready()
        replica = broker.replicas[0]
        for number in range(4):
            stream = await world.at(f"10.0.8.{number}").connect("10.0.0.1", replica.port)
            await stream.send_all(encode(unsigned))
            await trio.sleep(0.1)
        async with open_user(world, replica.address, account=root) as admin:
            assert (await admin.send("T", b"")).code == 0


@pytest.mark.trio
async def test_a_flood_of_hellos_does_not_fill_a_worker_pool(autojump_clock: MockClock) -> None:
    async with open_local(pool_queue=16) as (replica, _, world):
        stream = await world.at("10.0.9.7").connect("10.0.0.1", replica.port)
        beat = Command(code=RequestCode.HEART_BEAT, body=HeartbeatData(clientID="c").to_json())
        await stream.send_all(encode(Command(code=RequestCode.HELLO)) * 100 + encode(beat))
        decoder, codes = FrameDecoder(), []
        while len(codes) < 101:
            codes += [decode(frame).code for frame in decoder.feed(await stream.receive_some(1 << 20))]
        assert set(codes) == {ResponseCode.SUCCESS}


@pytest.mark.trio
async def test_repeated_heartbeats_cannot_exceed_connection_limits(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _):

        async def join(*groups: str) -> Command:
            data = HeartbeatData(clientID="c", producerDataSet=[ProducerData(groupName=each) for each in groups])
            return await user.request(RequestCode.HEART_BEAT, body=data.to_json())

        assert "at most 255 characters" in (await join("p" * 256)).remark
        assert "at most 32768 characters" in (await user.heartbeat("c", "g", {"T": "t||" * 11_000})).remark
        assert (await user.heartbeat("c", "g", {"T": "x" * (2 << 20)}, kind="SQL92")).code == 0
        assert "characters of filter expressions" in (await user.heartbeat("c", "h", {"T": "*"})).remark
        for _ in range(2):
            assert (await join(*(f"p{number}" for number in range(999)))).code == 0
        assert "at most 1000 groups" in (await join("one more")).remark
