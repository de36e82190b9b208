"""Sending from standard input: each line is stored or reported, along with the line to resume from."""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.support import World, open_local
from tests.cli.helpers.standalone import environment, standalone, trimq
from trimq import Message, Producer, Start
from trimq.cli import send
from trimq.cli.send import Tally, send_all
from trimq.client.client import open_client
from trimq.errors import SendUnknown
from trimq.remoting.system import SystemClock
from trimq.typed_text import LineReader


@asynccontextmanager
async def producing(stored: list[str]) -> AsyncIterator[Producer]:
    """Yield a producer for a broker that accepts bodies up to 100 bytes. On exit, fill `stored` from the topic."""
    world = World()
    async with (
        name_server(world),
        open_local(world, namesrv=(NAMESRV,), max_message_bytes=100),
        open_client(NAMESRV, world.at("10.0.9.1"), SystemClock(), random.Random(1), client_id="c") as mq,
    ):
        async with mq.producer() as producer:
            yield producer
        async with mq.pull() as reader:
            async for message in reader.iterate("T", start=Start.FIRST, follow=False):
                stored.append(message.body.decode())


async def given(*chunks: Sequence[bytes]) -> AsyncGenerator[Sequence[bytes]]:
    for chunk in chunks:
        await trio.lowlevel.checkpoint()
        yield chunk


def make(body: bytes) -> Message:
    return Message(topic="T", body=body)


NUMBERS = [b"%d" % number for number in range(1, 31)]


@pytest.mark.trio
async def test_lines_before_a_bad_line_are_stored_and_the_bad_line_is_named(autojump_clock: object) -> None:
    stored: list[str] = []
    tally = Tally()
    async with producing(stored) as producer:
        await send_all(producer, make, given(NUMBERS, [b"", b"x" * 5_000_000, b"after"]), tally)
    assert sorted(map(int, stored)) == list(range(1, 31))
    assert (tally.stored, tally.blank, tally.certain) == (30, 1, 31)
    assert tally.report().startswith("line 32 was not stored: the body is 5,000,000 bytes")
    assert tally.report().endswith("; all up to line 31 were stored: resume from line 32")


@pytest.mark.trio
async def test_a_line_that_the_broker_refuses_is_found_among_those_sent_with_it(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send, "WINDOW_COUNT", 10)
    stored: list[str] = []
    tally = Tally()
    async with producing(stored) as producer:
        await send_all(producer, make, given([*NUMBERS[:15], b"x" * 101, *NUMBERS[16:]]), tally)
    assert sorted(map(int, stored)) == [*range(1, 16), *range(17, 21)], "each once, and no further window"
    assert (tally.stored, tally.certain) == (19, 20)
    assert tally.report().startswith("line 16 was not stored: ")
    assert tally.report().endswith("; all others up to line 20 were stored: resume from line 21")


@pytest.mark.trio
async def test_input_is_sent_up_to_the_first_line_with_an_encoding_error(autojump_clock: object) -> None:
    async def unreadable() -> AsyncGenerator[Sequence[bytes]]:
        reader = LineReader("gbk")
        yield reader.feed("1\n2\n".encode("gbk") + b"\xff\n4\n")
        yield reader.end()

    stored: list[str] = []
    tally = Tally()
    async with producing(stored) as producer:
        await send_all(producer, make, unreadable(), tally)
    assert sorted(stored) == ["1", "2"]
    problem = "line 3 was not stored: it contains bytes that are not valid gbk"
    assert tally.report() == f"{problem}; all up to line 2 were stored: resume from line 3"


def test_a_line_without_a_response_is_not_reported_as_not_stored() -> None:
    tally = Tally(stored=2, taken=3, certain=2)
    tally.refuse(3, SendUnknown("timed out waiting for a response"))
    problem = "line 3 may or may not have been stored: timed out waiting for a response"
    assert tally.report().startswith(f"{problem}; ")
    assert tally.report().endswith("all up to line 2 were stored: resume from line 3")


@pytest.mark.trio
async def test_ctrl_c_reports_the_last_line_up_to_which_all_are_stored(autojump_clock: object) -> None:
    async def interrupted() -> AsyncGenerator[Sequence[bytes]]:
        yield NUMBERS
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    stored: list[str] = []
    tally = Tally()
    async with producing(stored) as producer:
        await send_all(producer, make, interrupted(), tally)
    assert len(stored) == 30
    assert tally.report() == "interrupted; all up to line 30 were stored: resume from line 31"


@pytest.mark.slow
def test_standard_input_is_sent_as_it_comes_and_an_interrupt_ends_it(tmp_path: Path) -> None:
    with standalone(tmp_path) as namesrv:
        trimq(tmp_path, "topic", "create", "-n", namesrv, "lines")  # the consumer may start before the sender
        command = [sys.executable, "-m", "trimq.cli", "send", "-n", namesrv, "lines"]
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment(tmp_path),
        ) as process:
            assert process.stdin is not None
            process.stdin.write("first\r\n\r\nзадача\r\n".encode("utf-16"))
            process.stdin.flush()
            read = trimq(tmp_path, "consume", "-n", namesrv, "lines", "--count", "2", "--json", status=0)
            process.send_signal(signal.SIGINT)
            out, errors = process.communicate(timeout=20)
        assert sorted(json.loads(line)["body"] for line in read.splitlines()) == ["first", "задача"]
        assert process.returncode == 130
        assert out.startswith(b"2 messages stored in lines in ")
        assert errors == b"trimq: interrupted; all up to line 3 were stored: resume from line 4\n"
