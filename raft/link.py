"""The link to one peer address, and its session: one connection, with its send and receive loops.

**Sending** never blocks. A link has three queues with strict priority: *control* (all queued messages are sent as one
frame), *data* and *bulk*. Each wake-up makes one `send_all` with at most `PASS_BYTES` of data and bulk, so a heartbeat
never waits for more than that. Frames that a producer waits for (entries and their acknowledgements) are sent
*promptly*: in the scheduler pass that created them, as far as the connection accepts them, which saves two passes per
hop. Without a connection, all messages are dropped. Raft retransmits what it needs, and a caller that cannot afford to
lose a message checks the return value.

**Receiving** delivers all frames of one read in one call.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import trio
from msgspec import Struct

from raft.codec import CodecError, FrameReader, encode_frame, frame_parts
from raft.env import BROKEN, PeerStream, PromptPeerStream, Signal

__all__ = [
    "APP",
    "BUNDLE",
    "GROUP",
    "HELLO",
    "MESSAGE",
    "NOWHERE",
    "PROOF",
    "RECEIVE_BYTES",
    "REFUSED",
    "Address",
    "PeerLink",
    "PeerSession",
]


log = logging.getLogger(__name__)


HELLO = 1
GROUP = 2
REFUSED = 3
BUNDLE = 4
MESSAGE = 5
APP = 6
PROOF = 7

RECEIVE_BYTES = 512 << 10
PASS_BYTES = 256 << 10
CONTROL_QUEUE_MAX = 10_000
DATA_QUEUE_MAX_BYTES = 64 << 20


class Address(Struct, frozen=True, order=True):
    """The address at which a node listens for its peers."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `host:port`. Raises ValueError."""
        host, colon, port = text.rpartition(":")
        if not colon or not host or not port.isdigit():
            raise ValueError(f"{text!r} is not host:port")
        return cls(host, int(port))


NOWHERE = Address("", 0)
"""The address of a node without a peer listener, whose groups each have a single replica."""


class PeerLink:
    """The link to one peer address. The send methods never block, and return False if the message was dropped."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.groups: set[str] = set()  # groups accepted in the current session; never iterated
        self.session: PeerSession | None = None
        self.wanted_by: dict[str, None] = {}
        self.sent_frames = 0
        self.received_frames = 0
        self.dropped = 0
        self.reviewed = trio.Event()
        """Set when a group's members change, to redial early: a rejected or offline peer may now connect."""

    def review(self) -> None:
        """Wake the dialler, because a group's members have changed or it has lost a peer."""
        self.reviewed.set()
        self.reviewed = trio.Event()

    def agreed(self, group: str) -> bool:
        """Return whether there is a session in which both sides accepted the group."""
        return self.session is not None and group in self.groups

    def send_control(self, group: str, fields: Sequence[Any], *, prompt: bool = False) -> bool:
        """Queue a small message without a body. All queued control messages are sent as one frame, ahead of data.

        With `prompt`, send it immediately if possible. Otherwise it is sent with the other messages of this scheduler
        pass.
        """
        session = self.session
        if session is None or group not in self.groups or len(session.control) >= CONTROL_QUEUE_MAX:
            self.dropped += 1
            return False
        session.control.append([group, *fields])
        if prompt:
            session.send_now()
        else:
            session.wake.set()
        return True

    def send_data(
        self,
        group: str,
        fields: Sequence[Any],
        body: Sequence[bytes | memoryview],
        *,
        app: bool = False,
        prompt: bool = False,
    ) -> bool:
        """Queue a message with a body, after all control messages. With `prompt`, send it immediately if possible."""
        session = self.session
        if session is None or group not in self.groups or session.data_bytes >= DATA_QUEUE_MAX_BYTES:
            self.dropped += 1
            return False
        parts = frame_parts([APP if app else MESSAGE, group, *fields], body)
        if prompt and session.send_parts_now(parts):
            return True
        frame = b"".join(parts)
        session.data.append(frame)
        session.data_bytes += len(frame)
        if prompt:
            session.send_now()
        else:
            session.wake.set()
        return True

    def send_bulk(self, group: str, fields: Sequence[Any], body: Sequence[bytes | memoryview]) -> bool:
        """Queue a message at the lowest priority (installation, repair)."""
        session = self.session
        if session is None or group not in self.groups or session.data_bytes >= DATA_QUEUE_MAX_BYTES:
            self.dropped += 1
            return False
        frame = encode_frame([MESSAGE, group, *fields], body)
        session.bulk.append(frame)
        session.data_bytes += len(frame)
        session.wake.set()
        return True


class PeerSession:
    """One connection of a link, after the hellos were exchanged."""

    def __init__(
        self,
        link: PeerLink,
        stream: PeerStream,
        reader: FrameReader,
        now: Callable[[], float],
        deliver: Callable[[PeerSession, Sequence[memoryview]], None],
    ) -> None:
        """`now` is the transport's clock. `deliver` receives all frames of one read and may raise CodecError."""
        self.control: deque[list[Any]] = deque()
        self.data: deque[bytes] = deque()
        self.bulk: deque[bytes] = deque()
        self.urgent: deque[bytes] = deque()
        self.data_bytes = 0
        self.wake = Signal()
        self.scope = trio.CancelScope()
        self.last_sent = self.last_received = now()
        self.broken = False
        self.all_refused = False
        self.peer_stops = False
        """Whether the peer's last refusal came from a group that stopped, and may restart shortly."""
        self.closing = False
        self.hellos: dict[str, dict[str, Any]] = {}  # the peer's hellos, including groups not registered here yet
        self.refused_groups: set[str] = set()  # never iterated
        self._now = now
        self._deliver = deliver
        self._link = link
        self._stream = stream
        self._prompt = stream if isinstance(stream, PromptPeerStream) else None
        self._gather: Callable[[Sequence[bytes | memoryview]], int] | None = getattr(stream, "send_parts_now", None)
        self._reader = reader
        self._sending = False
        """Whether the send loop is in `send_all`."""
        self._rest = b""
        """The unsent remainder of a prompt send, which must be sent first."""

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send)
                await self._receive()
                nursery.cancel_scope.cancel()

    def next_parts(self) -> list[bytes]:
        """Dequeue the frames for one `send_all`: urgent, control, then data and bulk up to PASS_BYTES."""
        parts: list[bytes] = []
        if self.urgent:
            parts.extend(self.urgent)
            self.urgent.clear()
        if self.control:
            parts.append(encode_frame([BUNDLE, list(self.control)]))
            self.control.clear()
        size = 0
        while self.data and size < PASS_BYTES:
            frame = self.data.popleft()
            size += len(frame)
            parts.append(frame)
        while self.bulk and size < PASS_BYTES:
            frame = self.bulk.popleft()
            size += len(frame)
            parts.append(frame)
        self.data_bytes -= size
        return parts

    def send_now(self) -> None:
        """Send as much of the queue as possible without blocking, and leave the rest to the send loop."""
        if self._sending or not self._sent_now():
            self.wake.set()

    def send_parts_now(self, parts: Sequence[bytes | memoryview]) -> bool:
        """Send a frame without joining its parts, if nothing is ahead of it. Return False if it must be queued."""
        if self._gather is None or self._sending or self._rest or self.urgent or self.control or self.data:
            return False
        self._link.sent_frames += 1
        self.last_sent = self._now()
        sent = self._gather(parts)
        if sent < sum(map(len, parts)):
            self._rest = b"".join(parts)[sent:]
            self.wake.set()
        return True

    def _sent_now(self) -> bool:
        """Make one non-blocking send, and return False if data remains."""
        if self._prompt is None or self._rest:
            return False
        chunk = self._next_chunk()
        self._rest = chunk[self._prompt.send_now(chunk) :]
        return not (self._rest or self.data or self.bulk)

    def _next_chunk(self) -> bytes:
        """Return the bytes for the next send call, which are empty if nothing is queued."""
        if self._rest:
            chunk, self._rest = self._rest, b""
            return chunk
        parts = self.next_parts()
        if parts:
            self._link.sent_frames += len(parts)
            self.last_sent = self._now()
        return parts[0] if len(parts) == 1 else b"".join(parts)

    async def _send(self) -> None:
        try:
            while True:
                await self.wake.wait()
                if self._sent_now() and not self.closing:
                    continue
                while chunk := self._next_chunk():
                    self._sending = True
                    await self._stream.send_all(chunk)
                    self._sending = False
                if self.closing:
                    self.scope.cancel()
        except BROKEN:
            self.broken = True
            self.scope.cancel()

    async def _receive(self) -> None:
        try:
            # Deliver the frames that arrived together with the hello.
            self._deliver(self, self._reader.feed(b""))
            while True:
                data = await self._stream.receive_some(RECEIVE_BYTES)
                if not data:
                    self.broken = True
                    return
                self.last_received = self._now()
                self._deliver(self, self._reader.feed(data))
        except BROKEN:
            self.broken = True
        except CodecError as error:
            log.warning(
                "peer sent invalid data; connection closed",
                extra={"peer": str(self._link.address), "reason": str(error)},
            )
