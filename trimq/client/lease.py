"""The lease on a popped message, which pop, lite and Celery consumers share.

A lease sends its extensions and its outcome one after the other, and extends no more once the outcome is known. It is
therefore right against brokers that replace the handle with each extension, as RocketMQ's do.

A trimq broker counts a timeout as an attempt only after the consumer has reported that a handler may start. Without
that, a timeout makes the message a *suspect*. Consumers run suspects one at a time, report each start, and run
nothing beside a suspect's last attempt. So a message that kills its consumer ends as a dead letter, and no other does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final, Generic, TypeVar

import anyio

from trimq.client.acks import AckBatcher
from trimq.client.connection import Instance
from trimq.client.model import Queue, Received
from trimq.client.pop_api import PopApi
from trimq.client.retries import Retries
from trimq.client.timing import EventLoop, map_concurrently
from trimq.errors import TrimqError
from trimq.logs import library_log
from trimq.message.retry import Failure
from trimq.wire.headers.pop import FAILED, STARTED
from trimq.wire.pop import Popped

__all__ = ["ALONE_WAIT_S", "EARLY", "LATE_OUTCOME_S", "REQUESTS_AT_ONCE", "Lease", "Leases", "Suspects"]

log = library_log(__name__)

T = TypeVar("T")

EARLY: Final = 0.95
"""The fraction of the invisible time that the client relies on, since the broker starts counting before it responds."""
REQUESTS_AT_ONCE: Final = 256
LATE_OUTCOME_S: Final = 300.0
"""How long after its lease a message's outcome is repeated. A new leader still accepts it for a moment."""
ALONE_WAIT_S: Final = 900.0
"""How long a suspect waits for other handlers to end."""


class Leases:
    """What the leases of one consumer share."""

    def __init__(self, instance: Instance, api: PopApi, group: str, invisible_s: float) -> None:
        self.instance = instance
        self.api = api
        self.group = group
        self.invisible_s = invisible_s
        self.loop = EventLoop()
        self._batchers: dict[str, AckBatcher] = {}

    @property
    def tick_s(self) -> float:
        """The interval at which leases are checked."""
        return self.invisible_s / 6

    def acks(self, replica_group: str) -> AckBatcher:
        """Return the acknowledgement batcher for a replica group."""
        if replica_group not in self._batchers:
            self._batchers[replica_group] = AckBatcher(self.instance, replica_group, self.group)
        return self._batchers[replica_group]

    async def keep_extending(self, held: Callable[[], Iterable[Lease]], *, when_left: float) -> None:
        """Extend the `held` leases when only this fraction of their invisible time is left. Runs until cancelled."""

        async def prolong(leases: list[Lease]) -> None:
            try:
                await map_concurrently(lambda lease: lease.prolong(), leases, most=REQUESTS_AT_ONCE)
            finally:
                busy.difference_update(leases)

        busy: set[Lease] = set()  # membership only
        async with anyio.create_task_group() as tasks:
            while True:
                await anyio.sleep(self.tick_s)
                soon, due = self.loop.now() + self.invisible_s * when_left, dict[str, list[Lease]]()
                for lease in held():
                    if lease.expires < soon and lease.is_open and lease not in busy:
                        busy.add(lease)
                        due.setdefault(lease.group, []).append(lease)
                for leases in due.values():  # a replica group that is down must not delay the others
                    tasks.start_soon(prolong, leases)


class Lease:
    """One delivery of a message. Methods that send a request raise `TrimqError`, and may then be called again."""

    __slots__ = (
        "_has_dead_letter", "_leases", "_request", "awaits_start", "done", "expires", "group", "handle", "is_open",
        "is_suspect", "stored_in", "topic",
    )  # fmt: skip

    def __init__(self, leases: Leases, group: str, topic: str, popped: Popped, now: float) -> None:
        self.group = group
        """The replica group."""
        self.topic = topic
        self.stored_in = popped.topic
        self.handle = popped.handle
        self.expires = now + leases.invisible_s * EARLY
        """The lease's expiry on the event loop's clock. It is slightly early; see `EARLY`."""
        self.awaits_start = popped.awaits_start
        """Whether a timeout would use no attempt, because the broker has not been told of a start."""
        self.is_suspect = popped.is_suspect
        self.is_open = True
        """False once the outcome is known or the lease is lost. An extension would then override a retry's delay."""
        self.done = False
        """True once the broker has confirmed the outcome."""
        self._leases = leases
        self._request: anyio.Event | None = None
        """Set when the request in flight, which may replace the handle, has ended."""
        self._has_dead_letter = False

    @property
    def is_changing(self) -> bool:
        """Whether an outcome has to wait for `close`."""
        return self._request is not None

    async def close(self) -> None:
        """Stop extending, and wait for an extension that is in flight."""
        self.is_open = False
        while self._request is not None:
            await self._request.wait()

    async def renew(self, seconds: float) -> bool:
        """Keep the message invisible for `seconds` from now. Return False if the delivery has ended."""
        now = self._leases.loop.now()
        if not await self._change(seconds):
            return False
        self.expires = now + seconds * EARLY
        return True

    async def prolong(self) -> None:
        """Extend the lease by the invisible time, and log any failure."""
        described = {"topic": self.topic, "group": self._leases.group}
        try:
            if self.is_open and not await self.renew(self._leases.invisible_s) and self.is_open:
                self.is_open = False
                log.info("a message's lease has ended before its handler", extra=described)
        except TrimqError as error:
            log.info("cannot extend the invisible time of a message", extra={**described, "error": error})

    async def report_start(self) -> bool:
        """Tell the broker that a timeout is to use an attempt. Return False if the delivery has ended."""
        if not self.awaits_start:
            return True
        is_held = await self._change(max(self.expires - self._leases.loop.now(), 0), event=STARTED)
        self.awaits_start = False
        return is_held

    async def send_ack(self, deadline: float | None = None) -> bool:
        """Acknowledge the message in a request of its own. Return False if that was too late."""
        await self.close()
        self.done = await self._leases.api.ack(self.group, self.stored_in, self.handle, deadline)
        return self.done

    async def give_back(self, after_s: float, *, failed: bool) -> None:
        """Have the message redelivered after a delay. Only a failure uses an attempt."""
        await self.close()
        if failed:
            self.done = await self._hide(after_s, event=FAILED)
        else:
            self.done = await self._hide(after_s, release=True)

    async def store_dead_letter(self, retries: Retries, message: Received, cause: Failure, request_id: int = 0) -> None:
        """Store the message's dead letter. Unless that leaves the lease `done`, an acknowledgement must follow.

        With a `request_id`, the letter does not depend on the lease.
        """
        await self.close()
        if not self._has_dead_letter:
            # Use the replica group that delivered it, because the route's owner of a logical queue may be stale.
            popped = replace(message, queue=Queue(message.queue.topic, self.group, message.queue.id))
            lease = None if request_id else (self.stored_in, self.handle)
            self.done |= (await retries.dead_letter(popped, cause, lease, request_id)).acknowledged
            self._has_dead_letter = True

    async def _change(self, seconds: float, *, event: str = "") -> bool:
        while self._request is not None:
            await self._request.wait()
        if not self.is_open:
            return False
        self._request = ended = anyio.Event()
        try:
            return await self._hide(seconds, event=event)
        finally:
            self._request = None
            ended.set()

    async def _hide(self, seconds: float, *, release: bool = False, event: str = "") -> bool:
        handle = await self._leases.api.hide(
            self.group, self.stored_in, self.handle, round(seconds * 1000), release=release, event=event
        )
        self.handle = handle or self.handle
        return handle is not None


class Suspects(Generic[T]):
    """Passes a consumer's suspects to `deliver` one at a time. It does no I/O."""

    def __init__(self, deliver: Callable[[T], object]) -> None:
        self.running: Lease | None = None
        self.turn_ended = anyio.Event()
        """Set when `running` changes, or needs to run alone no longer."""
        self._deliver = deliver
        self._waiting: deque[tuple[Lease, T]] = deque()

    def add(self, lease: Lease, message: T) -> None:
        self._waiting.append((lease, message))
        self._next()

    def ended(self, lease: Lease) -> None:
        """Let the next suspect run, if this was the running one."""
        if lease is self.running:
            self.running = None
            self.wake()
            self._next()

    def wake(self) -> None:
        """Wake those that wait for the running suspect."""
        self.turn_ended.set()
        self.turn_ended = anyio.Event()

    def withdraw(self, expiring_before: float) -> list[T]:
        """Remove and return the waiting suspects whose leases expire before this time."""
        withdrawn = [message for lease, message in self._waiting if lease.expires < expiring_before]
        self._waiting = deque(waiting for waiting in self._waiting if waiting[0].expires >= expiring_before)
        return withdrawn

    def _next(self) -> None:
        if self.running is None and self._waiting:
            self.running, message = self._waiting.popleft()
            self._deliver(message)
