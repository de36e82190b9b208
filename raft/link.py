"""The link to one peer address, and a session: one connection of that link, with its send and receive loops.

**Sending** never blocks. A link has three queues with strict priority: *control* (everything queued goes out as one
frame), *data* and *bulk*. Each wake-up makes one `send_all` with at most `PASS_BYTES` of data and bulk, so a heartbeat
never waits for more than that. Frames that a producer waits for (entries, and their acknowledgements) are sent
*promptly*: from the scheduler pass that made them, as far as the connection accepts them, which saves two passes on
each hop. Without a connection everything is dropped. Raft retransmits what matters, and a caller that cannot afford to
lose a message checks the return value.

**Receiving** hands over all frames of one read in one call.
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
    """Where a node listens for its peers."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """`host:port`. Raises ValueError."""
        host, colon, port = text.rpartition(":")
        if not colon or not host or not port.isdigit():
            raise ValueError(f"{text!r} is not host:port")
        return cls(host, int(port))


NOWHERE = Address("", 0)
"""Of a node that listens for nobody: its groups have one replica each."""


class PeerLink:
    """The way to one peer address. Sending never blocks; False means dropped."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.groups: set[str] = set()  # groups in agreement in the present session; membership only, never iterated
        self.session: PeerSession | None = None
        self.wanted_by: dict[str, None] = {}
        self.sent_frames = 0
        self.received_frames = 0
        self.dropped = 0
        self.reviewed = trio.Event()
        """Set when a group's members change: who was refused may be welcome now, who was away may have come."""

    def review(self) -> None:
        """A group has other members than before, or has lost one."""
        self.reviewed.set()
        self.reviewed = trio.Event()

    def agreed(self, group: str) -> bool:
        """Is there a session in which both sides accepted the group?"""
        return self.session is not None and group in self.groups

    def send_control(self, group: str, fields: Sequence[Any], *, prompt: bool = False) -> bool:
        """Queue a small message without a body; everything queued goes as one frame, before all data.

        `prompt`: now, if possible. Otherwise it leaves together with what others queue in this pass.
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
        """Queue a message with a body, after all control messages. `prompt`: now, if possible."""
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
        """Queue a message that may wait for everything else (installation, repair)."""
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
    """One connection of a link, after both hellos."""

    def __init__(
        self,
        link: PeerLink,
        stream: PeerStream,
        reader: FrameReader,
        now: Callable[[], float],
        deliver: Callable[[PeerSession, Sequence[memoryview]], None],
    ) -> None:
        """`now` is the links' own time; `deliver` gets all frames of a read and may raise CodecError."""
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
        """Its last refusal was that of a group that ended, and may be back in a moment."""
        self.closing = False
        self.hellos: dict[str, dict[str, Any]] = {}  # what the peer's groups said, also of groups we do not have yet
        self.refused_groups: set[str] = set()  # membership only
        self._now = now
        self._deliver = deliver
        self._link = link
        self._stream = stream
        self._prompt = stream if isinstance(stream, PromptPeerStream) else None
        self._gather: Callable[[Sequence[bytes | memoryview]], int] | None = getattr(stream, "send_parts_now", None)
        self._reader = reader
        self._sending = False
        """The sender is at it."""
        self._rest = b""
        """What did not go out promptly: first in line."""

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send)
                await self._receive()
                nursery.cancel_scope.cancel()

    def next_parts(self) -> list[bytes]:
        """What goes out in one `send_all`: urgent, control, then data, then bulk, up to PASS_BYTES of the latter."""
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
        """Send what is queued, as far as it goes without waiting; the sender does the rest."""
        if self._sending or not self._sent_now():
            self.wake.set()

    def send_parts_now(self, parts: Sequence[bytes | memoryview]) -> bool:
        """Send a frame without joining its parts, if nothing is ahead of it. False: it has to be queued."""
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
        """Send without waiting, once; False when there is more to do."""
        if self._prompt is None or self._rest:
            return False
        piece = self._next_chunk()
        self._rest = piece[self._prompt.send_now(piece) :]
        return not (self._rest or self.data or self.bulk)

    def _next_chunk(self) -> bytes:
        """What goes out in one call; empty when nothing is queued."""
        if self._rest:
            piece, self._rest = self._rest, b""
            return piece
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
                while piece := self._next_chunk():
                    self._sending = True
                    await self._stream.send_all(piece)
                    self._sending = False
                if self.closing:
                    self.scope.cancel()
        except BROKEN:
            self.broken = True
            self.scope.cancel()

    async def _receive(self) -> None:
        try:
            # Frames that came together with the hello.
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
                "peer sent garbage; connection closed", extra={"peer": str(self._link.address), "reason": str(error)}
            )
