"""`trimq send`: send messages from arguments, a file or standard input.

Messages go out in order, so that a sender who stops in the middle can go on from there. They travel as a stream, in
windows: after each window every message of it has an answer. When the broker refused part of a window, the window's
messages are sent once more, one by one: the broker stores each message once, and the answers tell which one it refuses.
"""

from __future__ import annotations

import codecs
import os
import signal
import stat
import sys
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import IO, Any

import click
import trio

import trimq
from trimq.cli.message_json import is_message, parse_line
from trimq.cli.output import (
    INTERRUPTED,
    echo,
    fail,
    json_option,
    namesrv_option,
    print_json,
    progress,
    read_properties,
    run_async,
)
from trimq.client.encoding import BODY_BYTES_MAX
from trimq.errors import SendUnknown, TrimqError
from trimq.typed_text import LineReader
from trimq.typed_values import Unclear, milliseconds

__all__ = ["Tally", "command", "input_lines", "repeated", "send_all", "show_receipts"]


SHOWN_MAX = 20
"""Up to so many messages are sent one by one, each with a line; more go as a stream with one line at the end."""

WINDOW_COUNT = 5_000
WINDOW_BYTES = 16 << 20
READ_BYTES = 1 << 16


@click.command("send")
@click.argument("topic")
@click.argument("bodies", nargs=-1, metavar="[BODY]...")
@click.option("-f", "--file", type=click.File("rb"), metavar="PATH", help="Send this file as one message; - for stdin.")
@click.option("--lines", is_flag=True, help="With --file: send each line as a message.")
@click.option("--from-json", is_flag=True, help="The input is the output of trimq consume --json.")
@click.option("-t", "--tag", help="A tag, by which consumers can filter.")
@click.option("-k", "--key", "keys", multiple=True, help="A key to search for the message by. Repeatable.")
@click.option("--order-key", help="Messages with the same order key stay in order.")
@click.option("--lite-topic", metavar="NAME", help="Its ordered channel, in a topic that was created with --lite.")
@click.option("--priority", type=click.IntRange(0), metavar="N", help="In a priority topic, higher ones come first.")
@click.option("-p", "--property", "properties", multiple=True, metavar="NAME=VALUE", help="A property. Repeatable.")
@click.option("--delay", metavar="DURATION", help="Deliver it later, as in 30s or 2h.")
@click.option("--ttl", metavar="DURATION", help="Time to live: do not deliver it after that.")
@click.option("--count", type=click.IntRange(1), default=1, metavar="N", help="Send everything N times.")
@click.option(
    "--timeout", type=click.FloatRange(0.01), default=10.0, show_default=True, metavar="SECONDS", help="Per message."
)
@click.option("--encoding", metavar="NAME", help="Of input lines, as in gbk.  [default: UTF-8]")
@namesrv_option
@json_option
def command(
    topic: str,
    bodies: tuple[str, ...],
    file: IO[bytes] | None,
    lines: bool,
    from_json: bool,
    namesrv: str,
    properties: tuple[str, ...],
    delay: str | None,
    ttl: str | None,
    count: int,
    timeout: float,
    encoding: str | None,
    as_json: bool,
    **fields: Any,
) -> None:
    """Send messages to TOPIC: each BODY, a file, or else each non-empty line of standard input.

    The exit status is 0 only if every message is stored. After an error or Ctrl-C, it prints the line to resume from.

    \b
    Examples:
      trimq send orders '{"id": 7}' --key 7 --delay 10m
      trimq send images --file logo.png
      trimq consume orders --json --no-follow | trimq send copy --from-json
    """
    if bodies and (file is not None or lines or from_json):
        fail("BODY cannot be combined with --file, --lines or --from-json", 2)
    contents = [body.encode("utf-8", "surrogateescape") for body in bodies]
    if file is not None and not lines and not from_json:
        if encoding is not None:
            fail("--encoding needs --lines: without it, the file is sent byte for byte", 2)
        contents = [_read_body(file)]
    if encoding is not None:
        try:
            codecs.lookup(encoding)
        except LookupError:
            fail(f"--encoding {encoding}: Python knows no such encoding; gbk, shift_jis and cp1252 are some", 2)
    if not contents and count > 1:
        fail("--count needs a BODY: input lines can be read only once", 2)
    own = read_properties(properties, "--property")
    fields |= {"delay": _duration(delay, "--delay"), "ttl": _duration(ttl, "--ttl")}
    given = {name: value for name, value in fields.items() if value not in (None, ())}

    def make(data: bytes) -> trimq.Message:
        if not from_json:
            return trimq.Message(topic=topic, body=data, properties=own, **given)
        message = parse_line(data, topic)
        return replace(message, properties={**message.properties, **own}, **given)

    async def run() -> None:
        async with trimq.connect(namesrv, default_timeout=timeout) as mq, mq.producer() as producer:
            if contents and len(contents) * count <= SHOWN_MAX:
                await _send_each(producer, [make(content) for content in contents * count], delay, as_json)
                return
            began, tally = trio.current_time(), Tally("message" if contents else "line")
            if contents:
                with progress("sending", len(contents) * count) as moved:
                    await send_all(producer, make, repeated(contents, count, moved), tally)
            else:
                await _send_lines(producer, make, (file or sys.stdin).fileno(), encoding or "", tally)
            took = trio.current_time() - began
        if as_json:
            print_json({"topic": topic, "stored": tally.stored, "seconds": round(took, 3)})
        else:
            skipped = f"; {tally.blank} blank lines left out" if tally.blank else ""
            echo(f"{tally.stored} messages stored in {topic} within {took:.2f} s{skipped}")
        if not contents and not from_json:
            _warn_about_input(tally, converted=bool(encoding))
        if not tally.goes_on:
            fail(tally.report(), INTERRUPTED if tally.interrupted else 1)

    run_async(run)


def _duration(text: str | None, option: str) -> timedelta | None:
    try:
        return None if text is None else timedelta(milliseconds=milliseconds(text))
    except (Unclear, OverflowError):
        fail(f"{option} {text}: give a time with its unit, such as 30s, 10m, 2h or 1d", 2)


def _read_body(file: IO[bytes]) -> bytes:
    try:
        body = file.read(BODY_BYTES_MAX + 1)
    except OSError as error:
        fail(f"--file {file.name}: {error.strerror or error}")
    if len(body) > BODY_BYTES_MAX:
        fail(f"--file is larger than a message may be, {BODY_BYTES_MAX:,} bytes (for text, --lines sends each line)")
    return body


async def _send_each(
    producer: trimq.Producer, messages: Sequence[trimq.Message], delay: str | None, as_json: bool
) -> None:
    receipts: list[trimq.Receipt] = []
    try:
        for message in messages:
            receipts.append(await producer.send(message))
    finally:  # those before a failed one are stored all the same
        if delay is not None and not as_json:  # it has no offset in its topic yet
            for receipt in receipts:
                echo(f"stored {receipt.id} for {receipt.queue.topic}, due in {delay}")
        elif receipts:
            show_receipts(receipts, as_json)


async def _send_lines(
    producer: trimq.Producer, make: Callable[[bytes], trimq.Message], descriptor: int, encoding: str, tally: Tally
) -> None:
    typed, status = os.isatty(descriptor), os.fstat(descriptor)
    if typed:
        echo("type one message per line; Ctrl-D ends", err=True)
    with progress("sending", status.st_size if stat.S_ISREG(status.st_mode) else None, shown=not typed) as moved:
        await send_all(producer, make, input_lines(encoding, moved, descriptor), tally)


def _warn_about_input(tally: Tally, *, converted: bool) -> None:
    if tally.foreign and not converted:
        advice = "--encoding converts them"
        echo(f"trimq: line {tally.foreign} is not UTF-8; such lines are sent as they are ({advice})", err=True)
    if is_message(tally.first):
        echo("trimq: each JSON line became a body; to copy the messages themselves, add --from-json", err=True)


def show_receipts(receipts: Sequence[trimq.Receipt], as_json: bool) -> None:
    """Where each message is stored."""
    if as_json:
        print_json(
            [
                {
                    "id": receipt.id,
                    "topic": receipt.queue.topic,
                    "group": receipt.queue.group,
                    "queue": receipt.queue.id,
                    "offset": receipt.offset,
                    "status": receipt.status.name,
                    "duplicate": receipt.duplicate,
                }
                for receipt in receipts
            ]
        )
        return
    for receipt in receipts:
        queue = receipt.queue
        echo(f"stored {receipt.id} in {queue.topic}, {queue.group} queue {queue.id}, offset {receipt.offset}")


@dataclass(slots=True)
class Tally:
    """How far it came. Messages have the number of their line, from 1."""

    noun: str = "line"
    stored: int = 0
    blank: int = 0
    """Lines without a character. They are left out: consumers of RocketMQ 4.9 stop at an empty message."""
    taken: int = 0
    """The last line that was taken up."""
    certain: int = 0
    """Up to this line every one is stored, blank or in `refused`."""
    refused: list[tuple[int, str]] = field(default_factory=list)
    """Lines that are not stored, or perhaps not, and why."""
    foreign: int = 0
    """The first line that is not UTF-8; 0: none."""
    first: bytes = b""
    """The first line that is not blank."""
    interrupted: bool = False

    @property
    def goes_on(self) -> bool:
        return not self.refused and not self.interrupted

    def refuse(self, number: int, error: Exception) -> None:
        """This line was not acknowledged."""
        if isinstance(error, SendUnknown):
            self.refused.append((number, f"may be stored or not: {error.message}"))
        else:
            self.refused.append((number, f"is not stored: {error}"))

    def report(self) -> str:
        """What became of the lines that are not stored, and where to go on."""
        reported = [f"{self.noun} {number} {fate}" for number, fate in self.refused[:5]]
        if len(self.refused) > 5:
            reported.append(f"nor are {len(self.refused) - 5} more")
        if self.interrupted:
            reported.append("interrupted")
        if self.taken > self.certain:
            reported.append(f"of {self.noun}s {self.certain + 1} to {self.taken} some may be stored")
        others = "the others" if self.refused and self.refused[0][0] <= self.certain else "all"
        if self.certain:
            reported.append(f"{others} up to {self.noun} {self.certain} are stored")
        return f"{'; '.join(reported)}: go on from {self.noun} {self.certain + 1}"


async def input_lines(
    encoding: str, moved: Callable[[int], None], descriptor: int = 0
) -> AsyncGenerator[Sequence[bytes]]:
    """The lines of a file or pipe as they come; `moved` gets the bytes that were read. Raises `ValueError` at bytes
    that are no text in the encoding.

    A thread waits for them, so that what was read before is sent meanwhile. It does not use Python's buffer: it would
    hold the buffer's lock when the process ends.
    """
    reader = LineReader(encoding)
    while data := await trio.to_thread.run_sync(os.read, descriptor, READ_BYTES, abandon_on_cancel=True):
        moved(len(data))
        yield reader.feed(data)
    yield reader.end()


async def repeated(
    bodies: Sequence[bytes], count: int, moved: Callable[[int], None]
) -> AsyncGenerator[Sequence[bytes]]:
    """The same bodies so many times."""
    for _ in range(count):
        yield bodies
        moved(len(bodies))


async def send_all(
    producer: trimq.Producer,
    make: Callable[[bytes], trimq.Message],
    source: AsyncGenerator[Sequence[bytes]],
    tally: Tally,
) -> None:
    """Send up to the first body that cannot be stored, or to a Ctrl-C; `tally` says how far it came.

    A second Ctrl-C does not wait for the answers that are still on their way.
    """
    waiting = trio.CancelScope()
    with trio.open_signal_receiver(signal.SIGINT) as signals:
        async with aclosing(source), trio.open_nursery() as nursery, producer.stream() as stream:

            async def watch() -> None:
                async for _ in signals:
                    if tally.interrupted:
                        nursery.cancel_scope.cancel()
                    tally.interrupted = True
                    waiting.cancel()

            nursery.start_soon(watch)
            sender = _Sender(producer, stream, make, tally)
            bodies: Sequence[bytes] | None = ()
            unreadable: ValueError | None = None
            while bodies is not None and tally.goes_on:
                await sender.take(bodies)
                with trio.CancelScope() as waiting:
                    try:
                        bodies = await anext(source, None)
                    except ValueError as error:
                        unreadable = error
                        break
            await sender.settle()
            if unreadable is not None:
                tally.refuse(tally.taken + 1, unreadable)
            nursery.cancel_scope.cancel()


class _Sender:
    """One window at a time."""

    def __init__(
        self,
        producer: trimq.Producer,
        stream: trimq.SendStream,
        make: Callable[[bytes], trimq.Message],
        tally: Tally,
    ) -> None:
        self._producer = producer
        self._stream = stream
        self._make = make
        self._tally = tally
        self._window: list[tuple[int, trimq.Message]] = []
        self._bytes = 0

    async def take(self, bodies: Sequence[bytes]) -> None:
        """Hand bodies over, as long as nothing was refused."""
        tally = self._tally
        for body in bodies:
            if not tally.goes_on:
                return
            if not body and tally.noun == "line":
                tally.taken += 1
                tally.blank += 1
                continue
            if not tally.foreign and not _is_text(body):
                tally.foreign = tally.taken + 1
            tally.first = tally.first or body
            try:
                message = self._make(body)
                await self._stream.send(message)
            except TrimqError as error:
                await self.settle()
                tally.refuse(tally.taken + 1, error)
                return
            tally.taken += 1
            self._window.append((tally.taken, message))
            self._bytes += len(body)
            if len(self._window) >= WINDOW_COUNT or self._bytes >= WINDOW_BYTES:
                await self.settle()

    async def settle(self) -> None:
        """Wait for the answers to the window; where some are refusals, send its messages again to find out which."""
        tally, window = self._tally, self._window
        self._window, self._bytes = [], 0
        try:
            await self._stream.drain()
        except ExceptionGroup:
            for number, message in window:
                try:
                    await self._producer.send(message)
                except TrimqError as error:
                    tally.refuse(number, error)
                    if error.retriable:  # not this message's fault: the next ones would wait as long
                        tally.certain = number - 1
                        return
                else:
                    tally.stored += 1
        else:
            tally.stored += len(window)
        tally.certain = tally.taken


def _is_text(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True
