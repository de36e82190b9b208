"""Every kind of send passes through every step of the produce pipeline."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
import trio

from broker.process import Replica
from broker.producing.pipeline import Pipeline
from broker.replication.base import Overloaded
from broker.topics.compaction import Compaction
from tests.broker.helpers.extensions import NO, RULES, installed  # noqa: F401  (a fixture)
from tests.broker.helpers.replies import open_asker
from tests.broker.support import START_MS, User, World, drained, open_local
from tests.grpc.clients import consumer_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code as GrpcCode
from trimq.message import properties
from trimq.message.batch import BatchElement, encode_batch
from trimq.wire.body.atomic import AtomicMessage, encode_atomic
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.send import AtomicHeader, SendHeader

pytestmark = pytest.mark.trio

COMPACTED = "+cleanup.policy=COMPACTION"


@dataclass
class Site:
    replica: Replica
    user: User
    world: World


@dataclass
class Case:
    """A broker, a topic T, and a message that one step refuses."""

    refusal: str = ""
    topic: str = "T"
    body: bytes = b"x"
    props: dict[str, str] = field(default_factory=dict)
    config: dict[str, object] = field(default_factory=dict)
    attributes: str = ""
    perm: int = 6
    disk_full: bool = False
    otherwise: dict[str, str] = field(default_factory=dict)
    """Errors that an entrance returns itself, before the pipeline runs, by entrance."""


def header(case: Case, **more: object) -> SendHeader:
    fields = {"producer_group": "p", "topic": case.topic, "queue_id": 0, "sys_flag": 0, "born_timestamp": START_MS}
    return SendHeader(**{**fields, "properties": properties.format(case.props), **more})


def refusal_of(response: Command) -> str:
    return response.remark or str(response.code) if response.code else ""


async def send(site: Site, case: Case) -> str:
    return refusal_of(await site.user.request(Code.SEND_MESSAGE, header(case).to_ext(), case.body))


async def compiled(site: Site, case: Case) -> str:
    return refusal_of(await site.user.send(case.topic, case.body, props=case.props))


async def batch(site: Site, case: Case) -> str:
    body = encode_batch([BatchElement(case.body, properties.format(case.props).encode(), 0)])
    ext = header(case, properties="", batch=True).to_short_ext()
    return refusal_of(await site.user.request(Code.SEND_BATCH_MESSAGE, ext, body))


async def atomic(site: Site, case: Case) -> str:
    body = encode_atomic([AtomicMessage(case.topic, 0, 0, 0, properties.format(case.props).encode(), case.body)])
    return refusal_of(await site.user.request(Code.SEND_ATOMIC, AtomicHeader(born_timestamp=1).to_ext(), body))


async def reply(site: Site, case: Case) -> str:
    ext = header(case, properties=properties.format({**case.props, "REPLY_TO_CLIENT": "asker"})).to_ext()
    async with open_asker(site.world, site.replica.address) as pushed:
        refusal = refusal_of(await site.user.request(Code.SEND_REPLY_MESSAGE, ext, case.body))
    assert len(pushed) == (not refusal)
    return refusal


async def schedule(site: Site, case: Case) -> str:
    ext = {"topic": case.topic, "name": "d", "cron": "* * * * * *", "properties": properties.format(case.props)}
    refusal = refusal_of(await site.user.request(Code.PUT_SCHEDULE, ext, case.body))
    await trio.sleep(1.5)
    await site.user.request(Code.DELETE_SCHEDULE, ext)
    return refusal


async def grpc(site: Site, case: Case) -> str:
    props = dict(case.props)
    system = pb.SystemProperties(message_id="7" * 34, keys=props.pop("KEYS", "").split())
    if properties.SHARDING_KEY in props:
        system.message_group, system.message_type = props.pop(properties.SHARDING_KEY), pb.FIFO
    if properties.PRIORITY in props:
        system.priority = int(props.pop(properties.PRIORITY))
    message = pb.Message(topic={"name": case.topic}, system_properties=system, user_properties=props, body=case.body)
    async with consumer_of(site.world, site.replica, "producer@1") as client:
        [response] = await client.request("SendMessage", pb.SendMessageRequest(messages=[message]))
    return "" if response.status.code == GrpcCode.OK else response.status.message


RequestKind = Callable[[Site, Case], Awaitable[str]]
ENTRANCES: list[RequestKind] = [send, compiled, batch, atomic, reply, schedule, grpc]
EXPIRY = {"schedule": "cannot have a time to live"}
CASES: dict[tuple[str, str], Case] = {
    ("_writable", "broker"): Case("read-only", config={"permission": 4}),
    ("_writable", "topic"): Case("read-only", perm=4),
    ("_writable", "disk"): Case("nearly full", disk_full=True),
    ("_target", "reserved"): Case(
        "the system", topic="SCHEDULE_TOPIC_XXXX", otherwise={"schedule": "is a system topic"}
    ),
    ("_target", "name"): Case(
        "invalid topic name", topic="a b", otherwise={"schedule": "does not exist", "grpc": "contains"}
    ),
    ("_size", "body"): Case(
        "maxMessageSize", body=bytes(2000), config={"max_message_bytes": 1024}, otherwise={"schedule": "at most"}
    ),
    ("_key", "missing"): Case("key is missing", attributes=COMPACTED, otherwise={"schedule": "is compacted"}),
    ("_expiry", "invalid"): Case("is not a Unix time", props={properties.EXPIRES: "soon"}, otherwise=EXPIRY),
    ("_expiry", "compacted"): Case(
        "older value", props={properties.EXPIRES: f"{START_MS}", "KEYS": "k"}, attributes=COMPACTED, otherwise=EXPIRY
    ),
    ("_extensions", "refusal"): Case("not this", body=b"bad", config={"extensions": ("picky",)}),
}
every_entrance = pytest.mark.parametrize("entrance", ENTRANCES)


@asynccontextmanager
async def open_site(case: Case) -> AsyncIterator[Site]:
    async with open_local(**case.config) as (replica, user, world):
        topic = CreateTopicHeader(
            topic="T", read_queue_nums=3, write_queue_nums=3, perm=case.perm, attributes=case.attributes
        )
        assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC, topic.to_ext())).code == 0
        await trio.sleep(0.1)  # wait for the system topics
        replica.store.closed_to_producers = case.disk_full
        yield Site(replica, user, world)


def stored(site: Site) -> int:
    return site.replica.admission.leader_term.statistics.stored


async def test_every_step_is_covered() -> None:
    tested_below = {"_placement", "_properties", "_priority", "_credit", "_note_expiry", "_defer"}
    tested_below.add("_names")  # in test_names_in_properties.py
    assert {step.__name__ for step in (*Pipeline.CHECKS, *Pipeline.STEPS)} == {step for step, _ in CASES} | tested_below


@pytest.mark.parametrize("name", CASES, ids="-".join)
async def test_every_send_path_refuses_and_stores_nothing(name: tuple[str, str], autojump_clock) -> None:
    case = CASES[name]
    RULES["store", b"bad"] = NO
    async with open_site(case) as site:
        for entrance in ENTRANCES:
            site.replica.store.closed_to_producers = case.disk_full
            refusal = await entrance(site, case)
            assert case.otherwise.get(entrance.__name__, case.refusal) in refusal, entrance.__name__
        assert stored(site) == 0


@pytest.mark.parametrize("entrance", [each for each in ENTRANCES if each is not schedule])
async def test_a_key_waits_for_a_pause_and_is_then_kept_out_of_other_queues(
    entrance: RequestKind, autojump_clock
) -> None:
    in_queue_0, in_queue_1 = (
        Case(props={properties.SHARDING_KEY: key}, attributes="+order.strict=true") for key in "ca"
    )
    async with open_site(in_queue_0) as site:
        assert (await site.user.request(Code.PAUSE_KEYS, {"topic": "T", "pauseMs": "5000"})).code == 0
        assert "are changing" in await entrance(site, in_queue_0)
        await trio.sleep(5)
        if entrance is not grpc:  # for which the broker chooses the queue
            assert "are changing" in await entrance(site, in_queue_1)
        assert stored(site) == 0
        assert await entrance(site, in_queue_0) == ""


@every_entrance
async def test_the_brokers_own_properties_are_removed(entrance: RequestKind, autojump_clock) -> None:
    case = Case(props={"RETRY_TOPIC": "other", "REAL_TOPIC": "other", "mine": "1"})
    async with open_site(case) as site:
        refusal = await entrance(site, case)
        if entrance is grpc:
            assert "is reserved" in refusal
            return
        (message, *_) = [each for queue in range(3) for each in await read(site, queue)]
        assert message.properties.keys() & case.props.keys() == {"mine"}


async def read(site: Site, queue: int) -> list:
    key = site.replica.state.topics.get(b"T").keys()[queue]
    return await drained(site.user, "T", queue, site.replica.admission.view.next_offset(key))


@every_entrance
async def test_a_priority_chooses_the_queue(entrance: RequestKind, autojump_clock) -> None:
    case = Case(props={properties.PRIORITY: "7"}, attributes="+message.type=PRIORITY")
    async with open_site(case) as site:
        assert await entrance(site, case) == ""
        assert [bool(await read(site, queue)) for queue in range(3)] == [False, False, True]


@pytest.mark.parametrize("entrance", [each for each in ENTRANCES if each is not schedule])
async def test_readers_skip_an_expired_message(entrance: RequestKind, autojump_clock) -> None:
    case = Case(props={properties.EXPIRES: f"{START_MS - 1}"})
    async with open_site(case) as site:
        assert await entrance(site, case) == ""
        assert stored(site) == 1
        await trio.sleep(0.1)
        assert not any([(await site.user.pull("T", queue, 0)).body for queue in range(3)])


async def test_every_send_path_spends_compaction_credit(autojump_clock, monkeypatch) -> None:
    def exhausted(self: Compaction, size: int) -> None:
        raise Overloaded("no credit")

    case = Case(props={"KEYS": "k"}, attributes=COMPACTED)
    monkeypatch.setattr(Compaction, "spend", exhausted)
    async with open_site(case) as site:
        for entrance in ENTRANCES:
            assert entrance is schedule or "no credit" in await entrance(site, case), entrance.__name__
        assert stored(site) == 0


@pytest.mark.parametrize("props", [{"DELAY": "3"}, {"TIMER_DELAY_SEC": "60"}, {"TRAN_MSG": "true"}], ids=str)
async def test_a_deferred_message_waits_or_is_refused(props: dict[str, str], autojump_clock) -> None:
    case = Case(props=props)
    async with open_site(case) as site:
        for entrance in (send, compiled):
            assert await entrance(site, case) == ""
        for entrance in (batch, atomic, reply):
            assert "delayed or transactional" in await entrance(site, case), entrance.__name__
        ext, body = header(case, batch=True).to_short_ext(), encode_batch([BatchElement(b"x", b"", 0)])
        assert "delayed or transactional" in refusal_of(await site.user.request(Code.SEND_BATCH_MESSAGE, ext, body))
        assert (stored(site), await read(site, 0)) == (2, [])


@pytest.mark.parametrize("entrance", [batch, atomic, reply, schedule])
async def test_only_a_single_send_may_name_a_retry_topic(entrance: RequestKind, autojump_clock) -> None:
    case = Case(topic="%RETRY%g")
    async with open_site(case) as site:
        await site.user.heartbeat("c", "g", {"T": "*"})
        assert "%RETRY%g" in await entrance(site, case)
        assert stored(site) == 0
        assert await send(site, case) == ""


async def test_a_refused_message_creates_no_topic_for_the_others_of_its_request(autojump_clock) -> None:
    expiring = properties.format({properties.EXPIRES: f"{START_MS}"}).encode()
    rows = [
        AtomicMessage("New", 0, 0, 0, expiring, b"x"),
        AtomicMessage("T", 0, 0, 0, b"TIMER_EXPIRE_MS\x01soon", b"x"),
    ]
    async with open_site(Case()) as site:
        response = await site.user.request(
            Code.SEND_ATOMIC, AtomicHeader(born_timestamp=1).to_ext(), encode_atomic(rows)
        )
        assert "message 2" in response.remark
        assert site.replica.admission.view.topic(b"New") is None
