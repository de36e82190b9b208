"""`trimq send`: send messages from arguments, a file or standard input.

Messages are sent in order, so that an interrupted run can be resumed. They are streamed in windows, and every message
of a window has a response before the next window starts. If the broker rejects part of a window, its messages are
resent one at a time. The broker deduplicates them, and the responses identify the rejected ones.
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
    broker_label,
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
from trimq.plural import plural
from trimq.typed_text import LineReader
from trimq.typed_values import InvalidValue, milliseconds

__all__ = ["Tally", "command", "input_lines", "repeated", "send_all", "show_receipts"]


SHOWN_MAX = 20
"""Up to this many messages are sent individually, with one output line each. More are streamed, with a summary."""

WINDOW_COUNT = 5_000
WINDOW_BYTES = 16 << 20
READ_BYTES = 1 << 16


@click.command("send")
@click.argument("topic")
@click.argument("bodies", nargs=-1, metavar="[BODY]...")
@click.option("-f", "--file", type=click.File("rb"), metavar="PATH", help="Send this file as one message; - for stdin.")
@click.option("--lines", is_flag=True, help="With --file: send each line as a message.")
@click.option("--from-json", is_flag=True, help="Read input in the format of trimq consume --json.")
@click.option("-t", "--tag", help="Tag that consumers can filter by.")
@click.option("-k", "--key", "keys", multiple=True, help="Key for looking up the message. Repeatable.")
@click.option("--order-key", help="Messages with the same order key stay in order.")
@click.option("--lite-topic", metavar="NAME", help="Lite topic (ordered channel), for a topic created with --lite.")
@click.option(
    "--priority", type=click.IntRange(0), metavar="N", help="Priority, for a priority topic. Higher is delivered first."
)
@click.option("-p", "--property", "properties", multiple=True, metavar="NAME=VALUE", help="Set a property. Repeatable.")
@click.option("--delay", metavar="DURATION", help="Delay delivery by this long, such as 30s or 2h.")
@click.option("--ttl", metavar="DURATION", help="Time to live. Expired messages are not delivered.")
@click.option("--count", type=click.IntRange(1), default=1, metavar="N", help="Send everything N times.")
@click.option(
    "--timeout",
    type=click.FloatRange(0.01),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="Timeout per message.",
)
@click.option("--encoding", metavar="NAME", help="Encoding of input lines, such as gbk.  [default: UTF-8]")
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
    """Send messages to TOPIC: each BODY, a file, or each non-empty line of standard input.

    Exits with status 0 only if every message was stored. After an error or Ctrl-C, prints the line to resume from.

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
            fail("--encoding requires --lines: without it, the file is sent byte for byte", 2)
        contents = [_read_body(file)]
    if encoding is not None:
        try:
            codecs.lookup(encoding)
        except LookupError:
            fail(f"--encoding {encoding}: unknown encoding; examples are gbk, shift_jis and cp1252", 2)
    if not contents and count > 1:
        fail("--count requires a BODY: input lines can be read only once", 2)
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
            skipped = f"; {plural(tally.blank, 'blank line')} skipped" if tally.blank else ""
            echo(f"{plural(tally.stored, 'message')} stored in {topic} in {took:.2f} s{skipped}")
        if not contents and not from_json:
            _warn_about_input(tally, converted=bool(encoding))
        if not tally.can_continue:
            fail(tally.report(), INTERRUPTED if tally.interrupted else 1)

    run_async(run)


def _duration(text: str | None, option: str) -> timedelta | None:
    try:
        return None if text is None else timedelta(milliseconds=milliseconds(text))
    except (InvalidValue, OverflowError):
        fail(f"{option} {text}: expected a duration with a unit, such as 30s, 10m, 2h or 1d", 2)


def _read_body(file: IO[bytes]) -> bytes:
    try:
        body = file.read(BODY_BYTES_MAX + 1)
    except OSError as error:
        fail(f"--file {file.name}: {error.strerror or error}")
    if len(body) > BODY_BYTES_MAX:
        fail(
            f"--file exceeds the maximum message size of {BODY_BYTES_MAX:,} bytes (for text, use --lines to send each "
            "line)"
        )
    return body


async def _send_each(
    producer: trimq.Producer, messages: Sequence[trimq.Message], delay: str | None, as_json: bool
) -> None:
    receipts: list[trimq.Receipt] = []
    try:
        for message in messages:
            receipts.append(await producer.send(message))
    finally:  # the messages before a failed one are still stored
        if delay is not None and not as_json:  # a delayed message has no offset in its topic yet
            for receipt in receipts:
                echo(f"stored {receipt.id} for {receipt.queue.topic}, due in {delay}")
        elif receipts:
            show_receipts(receipts, as_json)


async def _send_lines(
    producer: trimq.Producer, make: Callable[[bytes], trimq.Message], descriptor: int, encoding: str, tally: Tally
) -> None:
    typed, status = os.isatty(descriptor), os.fstat(descriptor)
    if typed:
        echo("type one message per line, and press Ctrl-D to finish", err=True)
    with progress("sending", status.st_size if stat.S_ISREG(status.st_mode) else None, shown=not typed) as moved:
        await send_all(producer, make, input_lines(encoding, moved, descriptor), tally)


def _warn_about_input(tally: Tally, *, converted: bool) -> None:
    if tally.first_non_utf8 and not converted:
        advice = "use --encoding to convert them"
        echo(
            f"trimq: line {tally.first_non_utf8} is not valid UTF-8; such lines are sent unchanged ({advice})", err=True
        )
    if is_message(tally.first):
        echo("trimq: each JSON line was sent as a body; to copy the original messages, pass --from-json", err=True)


def show_receipts(receipts: Sequence[trimq.Receipt], as_json: bool) -> None:
    """Print where each message was stored."""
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
        where = f"{broker_label(queue.group)} queue {queue.id}"
        echo(f"stored {receipt.id} in {queue.topic}, {where}, offset {receipt.offset}")


@dataclass(slots=True)
class Tally:
    """The progress of a send. Messages are numbered by input line, starting at 1."""

    noun: str = "line"
    stored: int = 0
    blank: int = 0
    """The number of empty lines. They are skipped, because RocketMQ 4.9 consumers stall on an empty message."""
    taken: int = 0
    """The last line that was submitted or skipped."""
    certain: int = 0
    """Every line up to this one is stored, blank or in `refused`."""
    refused: list[tuple[int, str]] = field(default_factory=list)
    """The lines that were not stored, or may not have been, each with the reason."""
    first_non_utf8: int = 0
    """The first line that is not valid UTF-8, or 0 if there is none."""
    first: bytes = b""
    """The first line that is not blank."""
    interrupted: bool = False

    @property
    def can_continue(self) -> bool:
        return not self.refused and not self.interrupted

    def refuse(self, number: int, error: Exception) -> None:
        """Record that a line was not acknowledged."""
        if isinstance(error, SendUnknown):
            self.refused.append((number, f"may or may not have been stored: {error.message}"))
        else:
            self.refused.append((number, f"was not stored: {error}"))

    def report(self) -> str:
        """Describe the lines that were not stored, and where to resume."""
        reported = [f"{self.noun} {number} {fate}" for number, fate in self.refused[:5]]
        if len(self.refused) > 5:
            reported.append(f"{len(self.refused) - 5} more failed")
        if self.interrupted:
            reported.append("interrupted")
        if self.taken > self.certain:
            reported.append(f"{self.noun}s {self.certain + 1} to {self.taken} may have been stored")
        others = "all others" if self.refused and self.refused[0][0] <= self.certain else "all"
        if self.certain:
            reported.append(f"{others} up to {self.noun} {self.certain} were stored")
        return f"{'; '.join(reported)}: resume from {self.noun} {self.certain + 1}"


async def input_lines(
    encoding: str, moved: Callable[[int], None], descriptor: int = 0
) -> AsyncGenerator[Sequence[bytes]]:
    """Yield the lines of a file or pipe as they arrive, calling `moved` with the number of bytes read.

    Raises `ValueError` for bytes that are invalid in the encoding.

    Reads happen in a thread, so that earlier lines are sent in the meantime. They bypass Python's buffer, whose lock
    the thread would still hold when the process exits.
    """
    reader = LineReader(encoding)
    while data := await trio.to_thread.run_sync(os.read, descriptor, READ_BYTES, abandon_on_cancel=True):
        moved(len(data))
        yield reader.feed(data)
    yield reader.end()


async def repeated(
    bodies: Sequence[bytes], count: int, moved: Callable[[int], None]
) -> AsyncGenerator[Sequence[bytes]]:
    """Yield the same bodies `count` times."""
    for _ in range(count):
        yield bodies
        moved(len(bodies))


async def send_all(
    producer: trimq.Producer,
    make: Callable[[bytes], trimq.Message],
    source: AsyncGenerator[Sequence[bytes]],
    tally: Tally,
) -> None:
    """Send until a body cannot be stored or Ctrl-C is pressed, recording progress in `tally`.

    A second Ctrl-C stops waiting for the responses in flight.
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
            while bodies is not None and tally.can_continue:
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
    """Sends messages one window at a time."""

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
        """Submit bodies to the stream, stopping after a rejection or an interrupt."""
        tally = self._tally
        for body in bodies:
            if not tally.can_continue:
                return
            if not body and tally.noun == "line":
                tally.taken += 1
                tally.blank += 1
                continue
            if not tally.first_non_utf8 and not _is_text(body):
                tally.first_non_utf8 = tally.taken + 1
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
        """Wait for the window's responses. If some are errors, resend its messages individually to find out which."""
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
                    if error.retriable:  # not specific to this message: the rest would time out too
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
