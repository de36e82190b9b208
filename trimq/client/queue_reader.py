"""Reads one queue, again and again: long polls, flow control, offset corrections, other replicas.

One task per assigned queue. It reads ahead only as far as its consumer allows (`Sink.room`), so a slow handler holds
back the reads and memory stays bounded. Held pulls return at once when a message comes; there is no polling interval.

Reads go to the leader first, because it alone can hold a pull at the end of a queue and answer "nothing". When it
does not answer, any other replica serves what is committed; that is how reading goes on through a failover. Each answer
says whom to ask next (`suggestWhichBrokerId`): a slave for what is old, the slave itself while there is no master.

`ProcessQueue` knows which offsets were handed out and are not finished. Messages of a queue are finished in any order
(handlers run side by side), but only one number is committed per queue, and everything below it counts as consumed. So
the commit offset is the *smallest unfinished* offset; nothing that is still in a handler can be skipped by a crash.
This is Java's ProcessQueue without its clock and locks: a plain object that decides, owned by one event loop. Amortised
cost is a few dictionary operations per message, whatever the order of finishing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Protocol

import anyio

from trimq.client.connection import Instance
from trimq.client.encoding import decode_records
from trimq.client.model import Filter, Queue, Received
from trimq.client.refusals import Refusals
from trimq.client.requests import BrokerApi, Pulled
from trimq.client.routes import LEADER_ID
from trimq.client.timing import Backoff
from trimq.errors import Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.message.retry import Failure
from trimq.wire.codes import ResponseCode

__all__ = ["HOLD_S", "ProcessQueue", "QueueLease", "Reader", "Sink"]


class ProcessQueue:
    """The unfinished offsets of one queue, and how much memory they hold."""

    __slots__ = ("_done", "_end", "_order", "bytes_held", "dropped")

    def __init__(self, next_offset: int) -> None:
        self._order: deque[int] = deque()
        self._done: set[int] = set()
        self._end = next_offset
        self.bytes_held = 0
        """Bytes of the bodies that are handed out."""
        self.dropped = False
        """True once the queue went to someone else: nothing of it may be committed any more."""

    def __len__(self) -> int:
        """Messages handed out and not finished."""
        return len(self._order) - len(self._done)

    @property
    def commit_offset(self) -> int:
        """All offsets below this one are finished (or were filtered out)."""
        return self._order[0] if self._order else self._end

    @property
    def next_offset(self) -> int:
        """Where the next read begins."""
        return self._end

    @property
    def span(self) -> int:
        """Offsets from the first to the last message in hand; 0 when there is none or one."""
        return self._order[-1] - self._order[0] if self._order else 0

    def is_finished(self, offset: int) -> bool:
        """Is this message done with?"""
        order = self._order
        return not order or offset < order[0] or offset in self._done

    def add(self, offsets: Iterable[int], next_offset: int, size: int) -> None:
        """Take in messages that were read, ascending, and the offset to read from next.

        `next_offset` may lie beyond the last message: what the filter dropped needs no acknowledgement.
        """
        self._order.extend(offsets)
        assert next_offset >= self._end, "a queue is read forwards"
        self._end = next_offset
        self.bytes_held += size

    def finish(self, offset: int, size: int) -> bool:
        """This message is done with. Returns whether the commit offset moved.

        Finishing twice changes nothing. (A seek makes a new ProcessQueue, so a late finish of the old one is harmless.)
        """
        order, done = self._order, self._done
        if not order or offset < order[0] or offset in done:
            return False
        self.bytes_held -= size
        if offset != order[0]:
            done.add(offset)
            return False
        order.popleft()
        while order and order[0] in done:
            done.remove(order.popleft())
        return True


log = library_log(__name__)

HOLD_S = 15.0
"""How long a broker may hold a pull while nothing is new; RocketMQ's push consumer asks for the same."""

PULL_COUNT_MAX = 256
"""Messages asked for at once. Apache's brokers give at most 32, whatever is asked."""

QUIET_S = 0.05
"""A broker that says "nothing" at once instead of holding the pull is asked again after this; else we would spin."""


class Sink(Protocol):
    """The consumer that a reader works for."""

    def has_capacity(self, reader: Reader) -> bool:
        """Whether it is worth reading more now. When that changes to yes, `reader.nudge` is called."""
        ...

    def capacity(self, reader: Reader) -> int:
        """How many messages may be read now."""
        ...

    def arrived(self, holding: QueueLease, messages: list[Received]) -> None: ...

    def forgot(self, holding: QueueLease) -> None:
        """What this holding still has in hand is nobody's business any more."""
        ...

    def entered(self, message: Received) -> None: ...

    def left(self, message: Received) -> None: ...

    def finished(self, holding: QueueLease, message: Received) -> None: ...

    async def send_back(
        self, holding: QueueLease, message: Received, after: timedelta | None, cause: Failure
    ) -> None: ...

    async def put_aside(self, holding: QueueLease, message: Received, cause: Failure) -> None: ...

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None: ...

    async def suspend(self, holding: QueueLease, message: Received, after: timedelta) -> None: ...

    async def settle(self, holding: QueueLease) -> None:
        """Hand out nothing more of this; return when nothing of it is in a handler."""
        ...

    def is_settled(self, holding: QueueLease) -> bool: ...


class QueueLease:
    """The home of what was read from one queue in one go, from an assignment or a seek to the next one.

    A message knows its holding, so an acknowledgement that comes after the queue was lost, or set back, changes
    nothing.
    """

    __slots__ = ("leaving", "process", "reader", "sink", "successors", "waits")

    def __init__(self, sink: Sink, reader: Reader, offset: int) -> None:
        self.sink = sink
        self.reader = reader
        self.process = ProcessQueue(offset)
        self.successors: deque[Received] | None = None
        """For ordered consumption: what waits behind the message that is offered or in process."""
        self.waits = False
        """For ordered consumption: nothing of it was offered yet, since something from before a seek is in process."""
        self.leaving = False
        """Nothing more of it is handed out: its queue goes to somebody else."""

    @property
    def consumer_group(self) -> str:
        return self.reader._consumer_group

    def entered(self, message: Received) -> None:
        self.sink.entered(message)

    def left(self, message: Received) -> None:
        self.sink.left(message)

    def finished(self, message: Received) -> None:
        if not self.process.dropped:
            self.sink.finished(self, message)

    async def acknowledge(self, message: Received) -> bool:
        self.finished(message)
        return not self.process.dropped

    async def extend(self, message: Received, by: timedelta) -> None:
        """It stays ours as long as the queue does."""

    async def suspend(self, message: Received, after: timedelta) -> None:
        if not self.process.dropped:
            await self.sink.suspend(self, message, after)

    async def send_back(self, message: Received, after: timedelta | None, cause: Failure) -> None:
        if not self.process.dropped:
            await self.sink.send_back(self, message, after, cause)

    async def put_aside(self, message: Received, cause: Failure) -> None:
        if not self.process.dropped:
            await self.sink.put_aside(self, message, cause)

    async def reply(self, message: Received, body: bytes, tag: str | None, properties: Mapping[str, str]) -> None:
        await self.sink.reply(message, body, tag, properties)


class Reader:
    """One queue's reading end. `run` is its task."""

    def __init__(
        self,
        instance: Instance,
        api: BrokerApi,
        consumer_group: str,
        queue: Queue,
        wanted: Filter,
        offset: int,
        sink: Sink,
        moved: Callable[[], None] = lambda: None,
        uid: int | None = None,
    ) -> None:
        self.queue = queue
        self.uid = uid
        """The identity of the queue that our offsets belong to. None: not requested yet; 0: the broker does not say."""
        self._moved = moved
        """Called when the broker sends us to another place: what it has committed for us is not known any more."""
        self.holding = QueueLease(sink, self, offset)
        """What was handed on and is not finished; replaced by a new one after a seek."""
        self.scope = anyio.CancelScope()
        self._instance = instance
        self._api = api
        self._consumer_group = consumer_group
        self._wanted = wanted
        self._sink = sink
        self.last_pull_ms = 0
        """When the newest pull was answered, wall clock."""
        self.last_pull_s = 0.0
        """How long it took."""
        self._replica = 0
        """Index into the group's addresses; 0 is the leader."""
        self._suggested = LEADER_ID
        """The broker id that the last answer named."""
        self._reading: anyio.CancelScope | None = None
        self._waiting: anyio.Event | None = None
        self._moved_by: str | None = None
        """The replica that corrected our offset. It gets the next pull: a leader repeats a reset until it sees one."""
        self._recreated = False
        """The topic was recreated, and no route has listed this queue since."""

    @property
    def process(self) -> ProcessQueue:
        return self.holding.process

    @property
    def position(self) -> int:
        """The next offset to read."""
        return self.process.next_offset

    def seek(self, offset: int) -> None:
        """Go on from another offset; messages read before are forgotten."""
        self._begin_at(offset)
        self.uid = None
        self.interrupt()
        self.nudge()

    def interrupt(self) -> None:
        """Give up the read that is under way: its queue is paused."""
        if self._reading is not None:
            self._reading.cancel()

    def _begin_at(self, offset: int) -> None:
        self._forget()
        self.holding = QueueLease(self._sink, self, offset)

    def drop(self) -> None:
        """The queue is not ours any more."""
        self._forget()
        self.scope.cancel()

    def _forget(self) -> None:
        self.holding.process.dropped = True
        self._sink.forgot(self.holding)

    @property
    def waiting(self) -> bool:
        """It reads nothing because there is no room."""
        return self._waiting is not None

    def nudge(self) -> None:
        """There may be room again."""
        if self._waiting is not None:
            self._waiting.set()

    async def run(self) -> None:
        """Read until dropped."""
        with self.scope:
            backoff = Backoff(self._instance.rng, first_s=0.05, most_s=1.0)
            refusals = Refusals()
            while True:
                try:
                    await self._wait_for_capacity()
                    with anyio.CancelScope() as self._reading:
                        await self._read_once()
                    self._reading = None
                    backoff.reset()
                    refusals.reset()
                except Disconnected as error:
                    log.debug("pull failed, trying another replica", extra={"queue": str(self.queue), "error": error})
                    self._replica += 1
                    self._suggested = LEADER_ID
                    await anyio.sleep(backoff.next_s())
                    await self._instance.routes.find_leader(self.queue.group, self.queue.topic)
                except TrimqError as error:
                    log.log(refusals.level(error), "pull refused", extra={"queue": str(self.queue), "error": error})
                    self._replica = 0
                    self._suggested = LEADER_ID
                    await anyio.sleep(backoff.next_s())

    async def _wait_for_capacity(self) -> None:
        while not self._sink.has_capacity(self):
            self._waiting = anyio.Event()
            await self._waiting.wait()
            self._waiting = None

    async def _confirm_queue(self) -> None:
        """A recreated topic may name its queues differently, and a broker serves them under the old names too.

        Reading on would repeat what the reader of the new name gets. Raises `NoRoute`.
        """
        if not await self._instance.routes.lists(self.queue):
            raise NoRoute(f"the recreated topic has no queue {self.queue}")
        self._recreated = False

    async def _read_once(self) -> None:
        if self._recreated:
            await self._confirm_queue()
        holding = self.holding
        offset = self.position
        began = anyio.current_time()
        count = max(1, min(self._sink.capacity(self), PULL_COUNT_MAX))
        # The first pull is not held, so that the identity is known before the topic can be deleted under a long poll.
        hold_s = 0 if self.uid is None else HOLD_S
        address, self._moved_by = self._moved_by or self._address(), None
        pulled = await self._api.pull(
            address,
            self._consumer_group,
            self.queue,
            offset,
            self._wanted,
            count=count,
            hold_s=hold_s,
            uid=self.uid or 0,
        )
        self.last_pull_ms = self._instance.clock.wall_ms()
        self.last_pull_s = anyio.current_time() - began
        if holding is self.holding:
            self._take(pulled, offset)
        if pulled.code == ResponseCode.PULL_OFFSET_MOVED:
            self._moved_by = address
        if hold_s and pulled.code == ResponseCode.PULL_NOT_FOUND and anyio.current_time() - began < QUIET_S:
            await anyio.sleep(QUIET_S)

    def _take(self, pulled: Pulled, offset: int) -> None:
        self._suggested = pulled.suggested_id
        if self._suggested == LEADER_ID:
            self._replica = 0
        if pulled.code == ResponseCode.PULL_OFFSET_MOVED:
            self._recreated = bool(self.uid) and pulled.uid not in (0, self.uid)
            self.uid = pulled.uid or self.uid or 0
            log.warning(
                "the topic was recreated: reading the new one"
                if self._recreated
                else "offset is outside the queue, corrected by the broker",
                extra={"queue": str(self.queue), "offset": offset, "corrected": pulled.next_offset},
            )
            self._begin_at(pulled.next_offset)
            self._moved()
            return
        self.uid = self.uid or pulled.uid
        holding = self.holding
        messages: list[Received] = []
        if pulled.code == ResponseCode.SUCCESS:
            messages = decode_records(pulled.body, self.queue, self._wanted, holding)
        size = sum(len(message.body) for message in messages)
        holding.process.add([message.offset for message in messages], max(pulled.next_offset, offset), size)
        if messages:
            self._sink.arrived(holding, messages)

    def _address(self) -> str:
        view = self._instance.routes.group(self._instance.routes.owner(self.queue))
        suggested = view.addresses.get(self._suggested) if self._suggested != LEADER_ID else None
        if suggested is not None:
            return suggested
        addresses = view.targets(replicas=True)
        if not addresses:
            raise Disconnected(f"no address of {self.queue.group} is known")
        return addresses[self._replica % len(addresses)]
