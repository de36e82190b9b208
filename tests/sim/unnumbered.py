"""A producer that behaves like RocketMQ's: each message has a unique id, and sends have no sequence numbers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from trimq.env import BROKEN, Network, Stream
from trimq.message import properties
from trimq.message.batch import BatchElement, encode_batch
from trimq.message.ids import parse_offset_message_id
from trimq.sim.cluster import SimClock
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, decode, encode
from trimq.wire.frame import FrameDecoder
from trimq.wire.headers.send import SendHeader

__all__ = ["Attempt", "ClientConnection"]


@dataclass(slots=True, eq=False)
class Attempt:
    """One request that sends a message, or a batch."""

    ids: Sequence[str]
    address: str
    """The client's end of the connection."""
    opaque: int
    born_ms: int
    sent_at: float
    response: Command | None = None
    done: trio.Event = field(default_factory=trio.Event)
    """Set when the response has arrived, the connection has ended or the client has given up."""

    def abandon(self) -> None:
        """Simulate the client's timeout. A response that arrives later is ignored."""
        self.done.set()

    @property
    def positions(self) -> list[int]:
        """Log position of each message; empty unless the send was acknowledged."""
        if self.response is None or self.response.code != ResponseCode.SUCCESS:
            return []
        return [parse_offset_message_id(each)[1] for each in self.response.ext["msgId"].split(",")]


class ClientConnection:
    """One connection to one replica. Requests may be pipelined."""

    def __init__(self, stream: Stream) -> None:
        self.address: str = stream.local  # type: ignore[attr-defined]  # simulated streams know their ends
        self.closed = False
        self._stream = stream
        self._attempts: list[Attempt] = []
        self._writing = trio.StrictFIFOLock()

    @classmethod
    async def open(cls, network: Network, address: str, nursery: trio.Nursery) -> ClientConnection:
        """Connect; responses are read by a task in `nursery`. Raises `OSError`."""
        host, _, port = address.rpartition(":")
        connection = cls(await network.connect(host, int(port)))
        nursery.start_soon(connection._read)
        return connection

    def prepare(self, ids: Sequence[str]) -> Attempt:
        """Create the next request of this connection, to pass to `write`."""
        attempt = Attempt(ids, self.address, len(self._attempts), SimClock().wall_ms(), trio.current_time())
        self._attempts.append(attempt)
        return attempt

    async def write(self, attempt: Attempt, topic: str, queue: int = 0) -> None:
        """Write the request without waiting for its response. Each message's body is its id."""
        batch = len(attempt.ids) > 1
        props = [properties.format({properties.UNIQ_KEY: each}) for each in attempt.ids]
        header = SendHeader(
            producer_group="unnumbered",
            topic=topic,
            queue_id=queue,
            sys_flag=0,
            born_timestamp=attempt.born_ms,
            properties="" if batch else props[0],
            batch=batch,
        )
        elements = [BatchElement(id.encode(), each.encode()) for id, each in zip(attempt.ids, props, strict=True)]
        request = Command(
            code=RequestCode.SEND_BATCH_MESSAGE if batch else RequestCode.SEND_MESSAGE_V2,
            opaque=attempt.opaque,
            ext=header.to_short_ext(),
            body=encode_batch(elements) if batch else attempt.ids[0].encode(),
        )
        with suppress(*BROKEN):  # the reader closes the connection, after the responses that are still in flight
            async with self._writing:
                await self._stream.send_all(encode(request))

    async def start(self, topic: str, *ids: str) -> Attempt:
        """Send, without waiting for the response."""
        attempt = self.prepare(ids)
        await self.write(attempt, topic)
        return attempt

    async def send(self, topic: str, *ids: str) -> Attempt:
        """Send, and wait for the response or the end of the connection."""
        attempt = await self.start(topic, *ids)
        await attempt.done.wait()
        return attempt

    async def close(self) -> None:
        self.closed = True
        for attempt in self._attempts:
            attempt.done.set()
        await self._stream.aclose()

    async def _read(self) -> None:
        decoder = FrameDecoder()
        with suppress(*BROKEN):
            while data := await self._stream.receive_some(1 << 16):
                for frame in decoder.feed(data):
                    response = decode(frame)
                    attempt = self._attempts[response.opaque]
                    if not attempt.done.is_set():
                        attempt.response = response
                        attempt.done.set()
        await self.close()
