"""The broker's internal message properties are hidden from applications, and dropped from their sends."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from tests.broker.support import START_MS, User, messages, open_local
from trimq.message import properties
from trimq.message.batch import BatchElement, encode_batch
from trimq.message.properties import MARKS
from trimq.wire.body.atomic import AtomicMessage, encode_atomic
from trimq.wire.codes import RequestCode

pytestmark = pytest.mark.trio

KEPT = {"TAGS": "A", "mine": "1"}
STAMP = {"MSG_REGION": "DefaultRegion", "TRACE_ON": "true", "CLUSTER": "DefaultCluster"}
MARKED = {**KEPT, **{mark.decode(): "7" for mark in MARKS}}


DELAYS = [("DELAY", 2), ("TIMER_DELAY_MS", 5000), ("TIMER_DELAY_SEC", 5), ("TIMER_DELIVER_MS", START_MS + 5000)]


async def delivered(user: User, name: str, value: int) -> dict[str, str]:
    """Send a delayed message to T, and return its properties once it is delivered."""
    await user.send("T", b"x", props={**KEPT, name: str(value)})
    await trio.sleep(6)
    (message,) = messages(await user.pull("T", 0, 0))
    return dict(message.properties)


@pytest.mark.parametrize(("name", "value"), DELAYS)
async def test_a_delivered_message_tells_its_delay(autojump_clock: MockClock, name: str, value: int) -> None:
    async with open_local() as (_, user, _world):
        found = await delivered(user, name, value)
        assert int(found.get(name, 0)) == value
        assert not {"REAL_TOPIC", "REAL_QID"} & found.keys()


@pytest.mark.parametrize(("name", "value"), DELAYS)
async def test_a_forwarded_delayed_message_is_not_delayed_again(
    autojump_clock: MockClock, name: str, value: int
) -> None:
    async with open_local() as (_, user, _world):
        assert (await user.send("T2", b"x", props=await delivered(user, name, value))).code == 0
        (forwarded,) = messages(await user.pull("T2", 0, 0))
        assert KEPT.items() <= forwarded.properties.items()


@pytest.mark.parametrize("asked", [{"DELAY": "2"}, {"TIMER_DELAY_SEC": "5"}, {"TIMER_DELAY_MS": "5000"}], ids=str)
@pytest.mark.parametrize("first", [("DELAY", 2), ("TIMER_DELAY_SEC", 5)], ids=str)
async def test_a_received_message_can_be_delayed_again(
    autojump_clock: MockClock, first: tuple[str, int], asked: dict[str, str]
) -> None:
    async with open_local() as (_, user, _world):
        await user.send("T2", b"x", props=await delivered(user, *first) | asked)
        assert not messages(await user.pull("T2", 0, 0))
        await trio.sleep(6)
        assert len(messages(await user.pull("T2", 0, 0))) == 1


async def test_a_padded_level_is_not_taken_for_a_spent_one(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await user.send("T", b"padded", props={"DELAY": "02"})
        await user.send("T", b"plain")
        await trio.sleep(6)
        assert [message.body for message in messages(await user.pull("T", 0, 0))] == [b"plain", b"padded"]


async def test_the_response_to_a_delayed_send_names_the_queue_of_its_own_topic(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        response = await user.send("T", b"x", queue=2, props={"DELAY": "18"})
        assert (response.code, response.ext["queueId"]) == (0, "2")


async def test_every_message_carries_region_cluster_and_trace_flag(autojump_clock: MockClock) -> None:
    async with open_local(region_id="north", trace_on=False) as (_, user, _world):
        await user.send("T", b"plain", props=KEPT)
        await user.send("T", b"numbered", pid="00000000000000ab", pe=0, ps=0, pf=0)
        await user.send("T", b"delayed", props={"DELAY": "1"})
        await trio.sleep(2)
        found = messages(await user.pull("T", 0, 0))
        assert [message.body for message in found] == [b"plain", b"numbered", b"delayed"]
        for message in found:
            stamp = {name: message.properties.get(name) for name in STAMP}
            assert stamp == {"MSG_REGION": "north", "TRACE_ON": "false", "CLUSTER": "DefaultCluster"}


async def test_marks_are_dropped_from_single_sends_batches_and_atomic_ones(autojump_clock: MockClock) -> None:
    async with open_local() as (_, user, _world):
        await user.send("T", b"single", props=MARKED)
        raw = properties.format(MARKED).encode()
        batch = encode_batch([BatchElement(b"first", raw), BatchElement(b"second", raw)])
        assert (await user.send("T", batch, batch=True)).code == 0
        together = encode_atomic([AtomicMessage("T", 0, 0, 0, raw, b"atomic")])
        ext = {"producerGroup": "p", "bornTimestamp": str(START_MS)}
        assert (await user.request(RequestCode.SEND_ATOMIC, ext, together)).code == 0
        found = messages(await user.pull("T", 0, 0))
        assert [message.body for message in found] == [b"single", b"first", b"second", b"atomic"]
        for message in found:
            assert {**KEPT, **STAMP}.items() <= message.properties.items()
            assert {mark.decode() for mark in MARKS} & message.properties.keys() == STAMP.keys()
