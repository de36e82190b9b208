"""Any message that a broker accepts, by any kind of send, survives every background task that reads it later.

Messages are drawn from a seed, using values known to break brokers: separator bytes, invalid UTF-8, properties that
fill a record, reserved property names with invalid values, and numbers at the limits of their fields.
"""

from __future__ import annotations

import logging
import random

import pytest
import trio

from tests.broker.helpers.any_message import Drawn, atomic, batch, binary, single
from tests.broker.helpers.logical_queues import B, Site, run
from tests.broker.helpers.tiering import KEYS as TIERED
from tests.broker.helpers.tiering import WithTier, send_all
from tests.broker.machines import open_cluster
from tests.broker.pop_user import PopUser
from tests.broker.support import SLOW_TIMERS, START_MS, User, open_local, open_user
from tests.grpc.clients import consumer_of
from tests.support.seeds import further
from trimq.errors import TrimqError
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code as GrpcCode
from trimq.message import properties
from trimq.message.ids import parse_offset_message_id
from trimq.message.names import QUARANTINE_GROUP, dlq_topic
from trimq.message.record import unpack_records
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.send import SendBackHeader
from trimq.wire.headers.transaction import EndTransactionHeader

SEEDS = range(3)
COUNT = 40
INT_MAX, LONG_MAX = (1 << 31) - 1, (1 << 63) - 1

ROUTING = {name.decode() for name in properties.DELAYS} | {"TRAN_MSG", "TIMER_DEL_UNIQKEY", "PGROUP"}
"""Properties that select a message's path, which each test sets itself."""
NAMES = [each.encode() for each in sorted((properties.RESERVED - ROUTING) | {properties.PRIORITY, "SCHEDULE", "n"})]
VALUES = [
    b"35=D\x0149=X", b"\x01", b"\x00", b"\x1b[2J\n", b"\xff\xfe", b"\xed\xa0\x80", "²٣中\U0001f600".encode(), b" ",
    b"-1", b"0", b"1", b"true", b"9" * 30, b"9" * 5000, b"1e999", b"other", b"%RETRY%g",
    b"\x07" * 9000, b"\xff" * 12_000,
]  # fmt: skip
JUNK = [b"", b"", b"", b"\x02", b"no separator\x02", b"\x01nameless\x02", b"empty\x01\x02"]


def draw(rng, number, extra=b""):
    pairs = [(rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.randrange(4))]
    raw = b"".join(name + b"\x01" + value + b"\x02" for name, value in pairs) + rng.choice(JUNK) + extra
    raw += b"user\x01" + rng.choice(VALUES[:8]) + b"\x02"
    if rng.random() < 0.3:
        room = properties.MAX_BYTES - len(raw) - rng.randrange(200)
        raw += b"pad\x01" + b"v" * max(room - 4, 1)
    return Drawn(
        b"message %d" % number,
        raw,
        sys_flag=rng.choice([0, 0, 0, 1, 0x301, 0x701, 4, 8, 12, 0x30, -1]),
        flag=rng.choice([0, INT_MAX, -INT_MAX - 1]),
        born_ms=rng.choice([START_MS, START_MS, 0, -1, LONG_MAX, -LONG_MAX]),
        reconsume_times=rng.choice([0, 0, 0, -1, -INT_MAX - 1, INT_MAX]),
    )


async def send_drawn(user, seed, topic, extra=b"", entrances=(single, binary, batch, atomic)):
    """Send random messages. Return the `user` property and the response of each accepted one, by body."""
    rng, accepted = random.Random(f"{seed} {topic}"), {}
    for number in range(COUNT):
        message, entrance = draw(rng, number, extra), rng.choice(entrances)
        try:
            response = await user.client.invoke(user.address, entrance(message, topic))
        except TrimqError:  # a header over its limit
            continue
        if response.code == 0:
            raw = message.raw if entrance in (batch, atomic) else message.text.encode()
            accepted[message.body] = properties.get(raw, b"user"), response
    assert len(accepted) > COUNT // 3, "most messages are legal"
    return accepted


async def records(user, topic):
    found, offset = [], 0
    while (response := await user.pull(topic, 0, offset, group="inspector")).code == 0:
        found += unpack_records(response.body)
        offset = int(response.ext["nextBeginOffset"])
    return found


async def assert_each_once(user, accepted, *topics):
    found = [each for topic in topics for each in await records(user, topic)]
    assert sorted((bytes(each.body), properties.get(each.properties, b"user")) for each in found) == sorted(
        (body, value) for body, (value, _) in accepted.items()
    )


async def create(user, topic, **fields):
    header = CreateTopicHeader(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=6, **fields)
    assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC, header.to_ext())).code == 0


@pytest.fixture(autouse=True)
def nothing_fails(caplog):
    yield
    errors = [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR]
    assert [each.getMessage() for each in errors if each.exc_info] == []


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
async def test_popped_and_never_acknowledged(seed, autojump_clock):
    async with open_cluster(**SLOW_TIMERS) as cluster:
        await cluster.ready()
        async with open_user(cluster.world, cluster.followers()[0].replica().address) as user:
            accepted = await send_drawn(user, seed, "T")
            popper = PopUser(user, "g", "T")
            for _ in range(3):
                while (response := await popper.request(invisible_ms=1000)).code == 0:
                    pass
                assert response.code == ResponseCode.POLLING_TIMEOUT
                await trio.sleep(1.5)
            seen = set()
            while (response := await popper.request()).code == 0:
                seen |= {bytes(each.body) for each in unpack_records(response.body)}
            assert seen | {bytes(each.body) for each in await records(user, "%DLQ%g")} == set(accepted)


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("level", [0, -1], ids=["retry", "dead letter"])
async def test_sent_back(seed, level, autojump_clock):
    async with open_local(delay_levels_ms=(1000,) * 18) as (_, user, _):
        await user.heartbeat("c", "g", {"T": "*"})
        accepted = await send_drawn(user, seed, "T")
        for each in await records(user, "T"):
            back = SendBackHeader(offset=each.position, group="g", delay_level=level)
            assert (await user.request(Code.CONSUMER_SEND_MSG_BACK, back.to_ext())).code == 0
        await trio.sleep(2)
        await assert_each_once(user, accepted, "%RETRY%g", "%DLQ%g")


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("when", [b"DELAY\x011", b"TIMER_DELAY_SEC\x012", further(b"TIMER_DELAY_SEC\x01700")])
async def test_delayed(seed, when, autojump_clock):
    async with open_local(timer_roll_s=300) as (_, user, _):
        accepted = await send_drawn(user, seed, "T", when + b"\x02", (single, binary))
        assert (await user.request(Code.LIST_TIMERS)).code == 0
        await trio.sleep(int(when.partition(b"\x01")[2]) + 1)
        await assert_each_once(user, accepted, "T")


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
async def test_in_a_transaction(seed, autojump_clock):
    settings = {"transaction_timeout_ms": 1000, "transaction_check_interval_ms": 1000, "transaction_check_max": 2}
    async with open_local(**settings) as (_, user, _):
        heartbeat = b'{"clientID":"c","producerDataSet":[{"groupName":"p"}]}'
        assert (await user.request(Code.HEART_BEAT, body=heartbeat)).code == 0
        accepted = await send_drawn(user, seed, "T", b"TRAN_MSG\x01true\x02", (single, binary))
        assert (await user.request(Code.LIST_TRANSACTIONS)).code == 0
        for _, response in list(accepted.values())[::2]:
            end = EndTransactionHeader(
                producer_group="p",
                tran_state_table_offset=int(response.ext["queueOffset"]),
                commit_log_offset=parse_offset_message_id(response.ext["msgId"])[1],
                commit_or_rollback=8,
                from_transaction_check=True,
            )
            assert (await user.request(Code.END_TRANSACTION, end.to_ext())).code == 0
        await trio.sleep(10)
        assert user.notices
        await assert_each_once(user, accepted, "T", "TRANS_CHECK_MAX_TIME_TOPIC")


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
async def test_scheduled(seed, autojump_clock):
    def schedule(message, topic):
        ext = {"topic": topic, "name": f"s{message.body[8:].decode()}", "cron": "* * * * *", "properties": message.text}
        return Command(code=Code.PUT_SCHEDULE, ext=ext | {"flag": str(message.flag)}, body=message.body)

    async with open_local() as (_, user, _):
        await create(user, "T")
        await trio.sleep(-(START_MS / 1000 + trio.current_time()) % 60 + 55)
        accepted = await send_drawn(user, seed, "T", entrances=(schedule,))
        await trio.sleep(10)
        await assert_each_once(user, accepted, "T")


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
async def test_compacted_and_tiered(seed, autojump_clock):
    world = WithTier()
    async with open_local(world, **TIERED) as (replica, user, _):
        await create(user, "table", attributes="+cleanup.policy=COMPACTION")
        plain = await send_drawn(user, seed, "plain")
        table = await send_drawn(user, seed, "table", b"KEYS\x01k\xff\x01\x02")
        await send_all(user)
        await trio.sleep(20)
        assert replica.parts.counters.compactions
        assert replica.store.tier.moved
    async with open_local(world, **TIERED) as (_, user, _):
        await assert_each_once(user, plain, "plain")
        assert bytes((await records(user, "table"))[-1].body) == list(table)[-1]


@pytest.mark.parametrize("seed", SEEDS)
def test_in_transit_and_read_by_the_client(seed):
    async def test(site: Site):
        user = User(site.mq.instance.remoting, (await site.session.leaders())["broker-a"])
        accepted = await send_drawn(user, seed, "T", b"TIMER_DELAY_SEC\x0120\x02", (single, binary))
        await site.place(B)
        await trio.sleep(25)
        async with site.mq.pull() as reader, site.mq.admin.dead_letters(QUARANTINE_GROUP) as letters:
            arrived = [each async for each in reader.iterate("T")]
            quarantined = [each async for each in letters.read()]
        assert sorted(each.body for each in (*arrived, *quarantined)) == sorted(accepted)
        assert all(each.topic == "T" and each.born_at for each in (*arrived, *quarantined))
        assert all("bytes" in each.properties["__DLQ_REASON"] for each in quarantined), "only for lack of room"
        assert len(await records(user, dlq_topic(QUARANTINE_GROUP))) == len(quarantined)

    run(test)


@pytest.mark.trio
@pytest.mark.parametrize("seed", SEEDS)
async def test_sent_and_received_by_grpc_and_filtered(seed, autojump_clock):
    rng = random.Random(seed)

    def text():
        return rng.choice(VALUES).decode(errors="replace")

    async with open_local(property_filter=True) as (replica, user, world), consumer_of(world, replica, "c") as client:
        await create(user, "t")
        assert (await user.pull("t", 0, 0, commit=0)).code == ResponseCode.PULL_NOT_FOUND
        accepted = set(await send_drawn(user, seed, "t"))
        for number in range(COUNT):
            declared = pb.SystemProperties(
                message_id=rng.choice([f"id{number}", text()]), keys=[text()], born_host=text()
            )
            declared.born_timestamp.seconds = rng.choice([0, 1, -1, LONG_MAX])
            match rng.randrange(4):
                case 0:
                    declared.delivery_timestamp.seconds = rng.choice([START_MS // 1000 + 3, -1, LONG_MAX])
                case 1:
                    declared.message_group = text()
                case 2:
                    declared.tag, declared.priority = text(), rng.choice([0, -1, INT_MAX])
            message = pb.Message(topic={"name": "t"}, body=b"grpc %d" % number, system_properties=declared)
            message.user_properties["n"] = text()
            [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
            if response.status.code == GrpcCode.OK:
                accepted.add(message.body)
        await trio.sleep(5)
        condition = "n > 5 OR n < 1.5 OR n BETWEEN 1 AND 2 OR n = TRUE OR user IN ('x') OR KEYS CONTAINS 'y'"
        offset = 0
        while (response := await user.pull("t", 0, offset, group="f", tags=condition, kind="SQL92")).code in (0, 20):
            offset = int(response.ext["nextBeginOffset"])
        assert (response.code, offset) == (ResponseCode.PULL_NOT_FOUND, len(accepted))
        receive = pb.ReceiveMessageRequest(
            group={"name": "g"}, message_queue={"topic": {"name": "t"}}, batch_size=32,
            invisible_duration={"seconds": 5}, long_polling_timeout={},
        )  # fmt: skip
        for _ in range(2):  # the second time from the retry topic
            seen = set()
            while found := (await client.request("ReceiveMessage", receive))[1:-1]:
                seen |= {each.message.body for each in found}
            assert seen | {bytes(each.body) for each in await records(user, "%DLQ%g")} == accepted
            await trio.sleep(6)
