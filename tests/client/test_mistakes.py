"""Common beginner mistakes cause an error or warning that explains the fix."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import trio

import trimq
from trimq import Start, blocking
from trimq.cli.connection import DEFAULT_NAMESRV
from trimq.client.client import default_namesrv
from trimq.client.encoding import prepare
from trimq.client.mistakes import similar_topic
from trimq.client.options import PushOptions
from trimq.errors import BadRequest
from trimq.logs import FieldsFormatter
from trimq.sim import SimSettings, Simulation, simulate
from trimq.standalone import BrokerThread

simulated = simulate(seeds=1, settings=SimSettings(nodes=1, beat_ms=500, election_ms=2_000))
Warned = Callable[[], list[str]]


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Warned:
    """The client's warnings, as a program without logging configuration prints them."""
    return lambda: [
        logging.Formatter().format(each)
        for each in caplog.records
        if each.name.startswith("trimq.client") and each.levelno >= logging.WARNING
    ]


@simulated
async def test_correct_programs_get_no_warnings(sim: Simulation, warned: Warned) -> None:
    async with sim.client() as mq, sim.client() as other:
        async with mq.subscribe(["orders", "refunds"], group="early") as early:
            await mq.send("orders", b"lamp")
            await (await anext(early)).ack()
            async with other.subscribe(["orders", "refunds"], group="early"):
                pass
        async with mq.subscribe("orders", group="idle", start=Start.FIRST):
            await trio.sleep(1)
        async with mq.subscribe("orders", group="slow", start=Start.FIRST) as slow, await anext(slow):
            await trio.sleep(31)
    assert warned() == []


@simulated
async def test_a_group_that_starts_after_existing_messages(sim: Simulation, warned: Warned) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("orders")
        for _ in range(8):
            await mq.send("orders", b"lamp")
        for _ in range(2):
            async with mq.subscribe("orders", group="billing"):
                pass
    (line,) = warned()
    assert "trimq group reset billing orders --to first" in line


@pytest.mark.parametrize("stays_s", [0, 31])
@simulated
async def test_messages_that_are_never_acknowledged(sim: Simulation, warned: Warned, stays_s: int) -> None:
    async with sim.client() as mq, mq.subscribe("orders", group="billing") as orders:
        await mq.send("orders", b"lamp")
        await anext(orders)
        await trio.sleep(stays_s)
        assert len(warned()) == bool(stays_s)
    (line,) = warned()
    assert "`async with message:`" in line


@simulated
async def test_more_members_than_queues(sim: Simulation, warned: Warned) -> None:
    async with sim.client() as mq, sim.client() as other:
        await mq.admin.create_topic("orders", queues=1)
        async with mq.subscribe("orders", group="billing"), other.subscribe("orders", group="billing"):
            await trio.sleep(3)
    (line,) = warned()
    assert line.endswith("pop()  topic=orders group=billing members=2 queues=1")


@simulated
async def test_one_client_twice_in_a_group(sim: Simulation, warned: Warned, caplog: pytest.LogCaptureFixture) -> None:
    async with sim.client() as mq, mq.subscribe("orders", group="billing"), mq.subscribe("orders", group="billing"):
        (line,) = warned()
    assert "subscribes twice" in line
    (record,) = [each for each in caplog.records if each.getMessage() == line]
    assert FieldsFormatter().format(record).count("group=billing") == 1


@simulated
async def test_two_tasks_that_join_a_group_at_once(sim: Simulation, warned: Warned) -> None:
    async def join():
        async with mq.subscribe("orders", group="billing"):
            await trio.sleep(1)

    async with sim.client() as mq, trio.open_nursery() as tasks:
        tasks.start_soon(join)
        tasks.start_soon(join)
    assert sum("subscribes twice" in line for line in warned()) == 1


@simulated
async def test_a_queue_count_of_the_wrong_type_is_refused(sim: Simulation, warned: Warned) -> None:
    async with sim.client() as mq:
        with pytest.raises(BadRequest, match=r"queues must be an integer .*, got '4'"):
            await mq.admin.create_topic("orders", queues="4")
    assert not warned()


@simulated
async def test_a_wrong_handler_fails_with_advice(sim: Simulation, warned: Warned) -> None:
    async def handler(_: trimq.Received) -> None:
        raise trimq.Retry(after=5)  # type: ignore[arg-type]

    async with sim.client() as mq, mq.subscribe("orders", group="billing") as orders:
        await mq.send("orders", b"lamp")
        with trio.move_on_after(1):
            await orders.run(handler)
    (line,) = warned()
    assert "timedelta(seconds=...)" in line


@pytest.mark.parametrize(
    ("fields", "reported"),
    [
        ({"delay": 5}, "delay must be a timedelta, got int"),
        ({"at": 1.5}, "at must be a datetime, got float"),
        ({"keys": [42]}, "a key must be a str, got int"),
        ({"keys": 42}, "a key must be a str, got int"),
        ({"order_key": 42}, "order_key must be a str, got int"),
        ({"properties": {"price": 15}}, "'price' must be a str, got int"),
    ],
)
def test_a_field_of_the_wrong_type_is_named(fields: dict[str, Any], reported: str) -> None:
    with pytest.raises(BadRequest, match=reported):
        prepare(trimq.Message(topic="orders", body=b"", **fields), 4096)


@pytest.mark.parametrize(
    ("options", "reported"), [({"filter": "paid"}, "trimq.Tag"), ({"start": "first"}, "Start.FIRST")]
)
def test_an_option_as_text_is_refused(options: dict[str, Any], reported: str) -> None:
    with pytest.raises(BadRequest, match=reported):
        PushOptions("orders", group="billing", **options)


def test_an_async_handler_without_an_event_loop_is_refused(mq: BrokerThread) -> None:
    async def bill(order: blocking.Received) -> None: ...

    with (
        blocking.connect(mq.namesrv) as client,
        client.subscribe("orders", group="billing") as orders,
        pytest.raises(BadRequest, match="the blocking client cannot await"),
    ):
        orders.run(bill)


@simulated
async def test_a_misspelt_topic(sim: Simulation, warned: Warned) -> None:
    async with sim.client() as mq:
        await mq.admin.create_topic("orders")
        await mq.admin.create_topic("refunds")
        async with mq.subscribe("ordres", group="billing"), mq.pop("refund", group="accounts"):
            pass
    assert [line.partition("  ")[0] for line in warned()] == [
        "subscribed to 'ordres', which did not exist: did you mean 'orders'?",
        "subscribed to 'refund', which did not exist: did you mean 'refunds'?",
    ]


@pytest.mark.parametrize(("one", "other"), [("shard-1", "shard-2"), ("orders-eu", "orders-us"), ("jobs1", "jobs2")])
def test_sibling_topics_are_not_misspellings(one: str, other: str) -> None:
    assert similar_topic(one, [other]) is None


def test_using_a_block_without_entering_it_gives_advice(mq: BrokerThread) -> None:
    async def main() -> None:
        advice = r"write `async with trimq.connect\(...\) as mq:`"
        with pytest.raises(TypeError, match=advice):
            await trimq.connect()
        with pytest.raises(AttributeError, match=advice):
            await trimq.connect().send("orders", b"")
        with pytest.raises(TypeError, match=r"trimq\.blocking"), trimq.connect():
            pass
        async with trimq.connect(mq.namesrv) as client:
            with pytest.raises(TypeError, match=r"async with mq\.subscribe"):
                aiter(client.subscribe("orders", group="billing"))
            with pytest.raises(BadRequest, match="a topic and a body, not a Message"):
                await client.send(trimq.Message(topic="orders", body=b""))

    trio.run(main)
    with pytest.raises(AttributeError, match=r"write `with blocking\.connect"):
        blocking.connect().send("orders", b"")
    with blocking.connect(mq.namesrv) as client:
        with pytest.raises(TypeError, match="write `with subscribe"):
            iter(client.subscribe("orders", group="billing"))
        with pytest.raises(BadRequest, match="a topic and a body, not a Message"):
            client.send(trimq.Message(topic="orders", body=b""))


def test_the_default_address_is_that_of_the_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NAMESRV_ADDR", raising=False)
    assert default_namesrv() == DEFAULT_NAMESRV
    monkeypatch.setenv("NAMESRV_ADDR", "127.0.0.1:1")
    assert default_namesrv() == "127.0.0.1:1"


FORKING = """
import os, sys
from trimq import blocking, errors

def client():
    return blocking.shared(sys.argv[1], default_timeout=120)

before = client()
assert client() is before
before.send("orders", "before", order_key="k")
never_left = [blocking.connect(sys.argv[1]), before.pull()]
for each in never_left:
    each.__enter__()
if os.fork() == 0:
    try:
        before.send("orders", "lost")
    except errors.BadRequest as error:
        print("forked" in str(error), client().send("orders", "child", order_key="k").offset)
else:
    print(os.wait()[1], before.send("orders", "parent", order_key="k").offset)
"""


def test_each_forked_process_has_its_shared_client_and_all_end(mq: BrokerThread) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, mq.namesrv]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stdout.splitlines(), done.stderr) == (0, ["True 1", "0 2"], "")
