"""Long polling: requests that found nothing are held, and answered on news, at their deadline or on a change of role.

A held request is an entry in a table until there is news for it, its deadline passes or its connection ends: no task,
timer or event per request. `HeldRequests` files a pull under its queue and a pop under its consumer group and topic
(`broker.features.pop.waits`). It bounds the held requests, in all and per connection, and keeps their deadlines in a
wheel of 100 ms slots, so that a sweep costs what is due and not what is held. When it is full a request gets its
response at once, and the client asks again. It is pure: `now` is passed in.

`LongPolling` wakes held pulls. Java's PullRequestHoldService scans all held requests every 5 s and on every message;
here the dispatcher says which queues an entry touched, and only the pulls of those queues are looked at, once per batch
of entries. Two tasks per replica, whatever the number of pulls.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

import trio

from broker.filter.selection import Selection
from broker.hooks import (
    Component,
    background_task,
    on_accounts_changed,
    on_connection_closed,
    on_queues_changed,
    on_role_change,
)
from broker.queues.queue import Queue
from broker.replication.base import RoleEvent
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import ResponseCode
from trimq.wire.command import encode_response

__all__ = ["SLOT_S", "HeldPull", "HeldRequest", "HeldRequests", "HoldTable", "LongPolling", "Rerun"]

log = logging.getLogger(__name__)


SLOT_S = 0.1
"""Seconds: how late a deadline may be noticed."""

PER_LINK_MAX = 8_192
"""Held pulls of one connection: more queues than one consumer can sensibly own."""


@dataclass(slots=True, eq=False, kw_only=True)
class HeldRequest:
    """A request that may be held, as much of it as an answer needs. Compared by identity."""

    reply: ReplyTo
    opaque: int
    serialize: int
    group: str
    topic: str
    filter: Selection
    deadline: float
    """Monotonic seconds."""
    active: bool = field(default=False, init=False)
    """It is held now."""
    slot: int = field(default=0, init=False)
    """Of the wheel, while it is held."""

    @property
    def key(self) -> Hashable:
        """The table files it under this."""
        raise NotImplementedError


H = TypeVar("H", bound=HeldRequest)


class HeldRequests(Component, Generic[H]):
    """All held requests of one kind in one replica."""

    def __init__(self, *, total_max: int, per_link_max: int = PER_LINK_MAX) -> None:
        self._total_max = total_max
        self._per_link_max = per_link_max
        self._by_key: dict[Hashable, dict[H, None]] = {}
        self._by_link: dict[ReplyTo, dict[H, None]] = {}
        self._wheel: dict[int, dict[H, None]] = {}
        self._next_slot: int | None = None
        """None of the wheel's slots comes before this one; None: the wheel is empty."""
        self._count = 0
        self._some = trio.Event()
        self.full: Final = (
            f"[OVERLOAD]{per_link_max:,} requests of one connection, or {total_max:,} of all"
            " (pullThreadPoolQueueCapacity), wait for messages already: try again in a second"
        )
        """What to say to a request that is not held."""

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: object) -> bool:
        return key in self._by_key

    def waiting(self, key: Hashable) -> list[H]:
        """The requests under a key, oldest first."""
        return list(self._by_key.get(key, ()))

    def of(self, link: ReplyTo) -> list[H]:
        """The requests of a connection, oldest first."""
        return list(self._by_link.get(link, ()))

    def add(self, held: H) -> bool:
        """Hold it until its deadline. False when a limit is reached: answer it now."""
        own = self._by_link.get(held.reply)
        if self._count >= self._total_max or (own is not None and len(own) >= self._per_link_max):
            return False
        held.active = True
        if own is None:
            own = self._by_link[held.reply] = {}
        own[held] = None
        self._by_key.setdefault(held.key, {})[held] = None
        held.slot = int(held.deadline / SLOT_S) + 1
        self._wheel.setdefault(held.slot, {})[held] = None
        if self._next_slot is None or held.slot < self._next_slot:
            self._next_slot = held.slot
        self._count += 1
        self._some.set()
        return True

    def release(self, held: H) -> None:
        """Remove a request, if it is held."""
        if not held.active:
            return
        held.active = False
        self._count -= 1
        waiting = self._by_key[held.key]
        del waiting[held]
        if not waiting:
            del self._by_key[held.key]
        own = self._by_link[held.reply]
        del own[held]
        if not own:
            del self._by_link[held.reply]
        slot = self._wheel[held.slot]
        del slot[held]
        if not slot:
            del self._wheel[held.slot]

    def _release_all(self, found: list[H]) -> list[H]:
        for held in found:
            self.release(held)
        return found

    def take(self, keys: Iterable[Hashable]) -> list[H]:
        """Remove the requests under these keys, oldest first per key."""
        return self._release_all([held for key in keys for held in self._by_key.get(key, ())])

    def take_all(self) -> list[H]:
        return self.take(self._by_key)

    def cancelled(self, link: ReplyTo, opaques: Collection[int]) -> list[int]:
        """Its client waits for these no more, though the connection lives. Returns those that were held."""
        return [held.opaque for held in self._release_all([held for held in self.of(link) if held.opaque in opaques])]

    @on_connection_closed
    def closed(self, link: ReplyTo) -> None:
        """Forget the requests of a connection that has ended."""
        self._release_all(self.of(link))

    async def next_slot(self) -> None:
        """Sleep until something may be due, at least for one slot."""
        if not self._count:
            self._some = trio.Event()
            await self._some.wait()
        await trio.sleep(SLOT_S)

    def due(self, now: float) -> list[H]:
        """Remove what has waited long enough, in order of deadline slots."""
        last = int(now / SLOT_S)
        if self._next_slot is None or self._next_slot > last:
            return []
        found = [held for slot in sorted(slot for slot in self._wheel if slot <= last) for held in self._wheel[slot]]
        self._release_all(found)
        self._next_slot = min(self._wheel, default=None)
        return found


@dataclass(slots=True, eq=False, kw_only=True)
class HeldPull(HeldRequest):
    """One pull. Its deadline is 0 when the client did not allow holding."""

    queue: Queue
    offset: int
    """Where the client asked to begin."""
    scanned: int = field(init=False)
    """Everything from `offset` up to here was looked at and did not match the filter."""
    max_count: int
    max_bytes: int
    is_trimq: bool = False
    """It may get large responses from the disk too."""
    uid: int | None = None
    """The queue's identity, if the client has requested it."""

    def __post_init__(self) -> None:
        self.scanned = self.offset

    @property
    def key(self) -> int:
        return self.queue.key


HoldTable = HeldRequests[HeldPull]
"""The held pulls of one replica."""

Rerun = Callable[[HeldPull, bool], None]
"""Look at a pull again; the flag says that it may be held once more."""

SLICE = 256
"""Pulls looked at between two checkpoints."""


class LongPolling(Component):
    """Owner of the hold table's wake-ups."""

    def __init__(self, table: HoldTable, rerun: Rerun) -> None:
        self._table = table
        self._rerun = rerun
        self._touched: dict[int, None] = {}
        self._everyone = False
        self._nobody = False
        """Nobody may wait on."""
        self._wake = trio.Event()

    @on_queues_changed
    def touched(self, touched: Mapping[int, int]) -> None:
        """Queues (by key) got messages that may be read now. Called by the dispatcher, so it only takes a note."""
        table = self._table
        if not len(table):
            return
        before = len(self._touched)
        for key in touched:
            if key in table:
                self._touched[key] = None
        if len(self._touched) > before:
            self._wake.set()

    @on_role_change
    def role_changed(self, event: RoleEvent) -> None:
        """What a pull outside the queue's bounds is answered depends on the role: look at all of them again."""
        self._everyone = True
        self._wake.set()

    @on_accounts_changed
    def accounts_changed(self) -> None:
        """Whoever waits asks again, and is checked again."""
        self._nobody = True
        self._wake.set()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sweep)
            task_status.started()
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                touched, self._touched = self._touched, {}
                everyone, self._everyone = self._everyone, False
                nobody, self._nobody = self._nobody, False
                pulls = self._table.take_all() if everyone or nobody else self._table.take(touched)
                await self._poll(pulls, not nobody)

    async def _sweep(self) -> None:
        while True:
            await self._table.next_slot()
            due = self._table.due(trio.current_time())
            if due:
                await self._poll(due, False)

    async def _poll(self, pulls: list[HeldPull], may_hold: bool) -> None:
        for at, pull in enumerate(pulls, start=1):
            try:
                self._rerun(pull, may_hold)
            except Exception as error:  # one request must not stop the replica
                log.exception("request failed", extra={"topic": pull.topic, "peer": pull.reply.peer})
                remark = f"{type(error).__name__}: {error}"
                pull.reply.send(encode_response(pull.opaque, pull.serialize, ResponseCode.SYSTEM_ERROR, {}, remark))
            if at % SLICE == 0:
                await trio.lowlevel.checkpoint()
