"""Long polling: a request that finds nothing is held until messages arrive, its deadline passes or the role changes.

A held request is only an entry in a table, with no task, timer or event of its own, and is dropped if its connection
closes. `HeldRequests` indexes a pull by its queue, and a pop by its consumer group and topic
(`broker.consuming.pop.waits`). It limits the number of held requests, in total and per connection. Deadlines are kept
in a wheel of 100 ms slots, so the cost of a sweep depends on what is due, not on what is held. When the table is full,
a request gets its response immediately and the client retries. The table is pure: `now` is passed in.

`LongPolling` wakes held pulls. RocketMQ's PullRequestHoldService scans all held requests every 5 s and on every
message. Here the dispatcher reports which queues an entry touched, and only the pulls on those queues are checked, once
per batch of entries. Each replica needs two tasks, regardless of the number of pulls.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Generic, TypeVar

import trio

from broker.consuming.members.other_filters import Contest
from broker.filter.selection import Selection
from broker.hooks import (
    Component,
    background_task,
    on_accounts_changed,
    on_connection_closed,
    on_queues_changed,
    on_role_change,
)
from broker.log.charging import Payer, current_payer
from broker.replication.base import RoleEvent
from broker.store.pulls import Found
from broker.topics.queue import Queue
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import ResponseCode
from trimq.wire.command import encode_response

__all__ = ["SLOT_S", "HeldPull", "HeldRequest", "HeldRequests", "HoldTable", "LongPolling", "Rerun"]

log = logging.getLogger(__name__)


SLOT_S = 0.1
"""The width of a slot, which is how late a deadline may be noticed."""

PER_LINK_MAX = 8_192
"""The maximum number of held requests per connection, set above the number of queues that one consumer would own."""


@dataclass(slots=True, eq=False, kw_only=True)
class HeldRequest:
    """The parts of a request that are needed to respond after holding it. Compared by identity."""

    reply: ReplyTo
    opaque: int
    serialize: int
    group: str
    topic: str
    filter: Selection
    deadline: float
    """The deadline in seconds on the monotonic clock."""
    active: bool = field(default=False, init=False)
    """Whether the request is currently held."""
    slot: int = field(default=0, init=False)
    """The request's slot in the wheel, while it is held."""
    contest: Contest | None = field(default=None, init=False)
    """Set for each read while other members of its group have other filters."""
    payer: Payer | None = field(default_factory=current_payer, init=False)
    is_over_rate: bool = field(default=False, init=False)
    """Whether skipped messages have used up its account's read rate, so that it is to scan no further."""

    def pay_for_scan(self, found: Found) -> None:
        """Count the messages that its filter has skipped as read."""
        if self.filter.test is not None:
            self.pay_for_skipped(found.skipped_bytes)

    def pay_for_skipped(self, size: int) -> None:
        if size and self.payer is not None:
            self.is_over_rate = self.payer.scanned(self.payer.account(), size)

    @property
    def key(self) -> Hashable:
        """The key under which the table indexes the request."""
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
        """A lower bound on the wheel's first slot, or None if the wheel is empty."""
        self._count = 0
        self._some = trio.Event()
        self.full: Final = (
            f"[OVERLOAD]too many requests are waiting for messages, at most {per_link_max:,} per connection and "
            f"{total_max:,} in total (pullThreadPoolQueueCapacity): try again in a second"
        )
        """The remark for a request that cannot be held."""

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: object) -> bool:
        return key in self._by_key

    def waiting(self, key: Hashable) -> list[H]:
        """Return the requests under a key, oldest first."""
        return list(self._by_key.get(key, ()))

    def of(self, link: ReplyTo) -> list[H]:
        """Return the requests of a connection, oldest first."""
        return list(self._by_link.get(link, ()))

    def add(self, held: H) -> bool:
        """Hold a request until its deadline. If a limit is reached, return False, and the caller must respond."""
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
        """Remove and return the requests under these keys, oldest first for each key."""
        return self._release_all([held for key in keys for held in self._by_key.get(key, ())])

    def take_all(self) -> list[H]:
        return self.take(self._by_key)

    def cancelled(self, link: ReplyTo, opaques: Collection[int]) -> list[int]:
        """Remove requests that their client has cancelled, and return the opaques of those that were held."""
        return [held.opaque for held in self._release_all([held for held in self.of(link) if held.opaque in opaques])]

    @on_connection_closed
    def closed(self, link: ReplyTo) -> None:
        """Drop the requests of a closed connection."""
        self._release_all(self.of(link))

    async def next_slot(self) -> None:
        """Sleep until a request may be due, and for at least one slot."""
        if not self._count:
            self._some = trio.Event()
            await self._some.wait()
        await trio.sleep(SLOT_S)

    def due(self, now: float, most: int | None = None) -> list[H]:
        """Remove and return the requests whose deadline has passed, in slot order."""
        last = int(now / SLOT_S)
        if self._next_slot is None or self._next_slot > last:
            return []
        slots = sorted(slot for slot in self._wheel if slot <= last)
        found = list(islice((held for slot in slots for held in self._wheel[slot]), most))
        self._release_all(found)
        self._next_slot = min(self._wheel, default=None)
        return found


@dataclass(slots=True, eq=False, kw_only=True)
class HeldPull(HeldRequest):
    """A pull. Its deadline is 0 if the client did not allow long polling."""

    queue: Queue
    offset: int
    """The offset that the client requested."""
    scanned: int = field(init=False)
    """The messages from `offset` up to this one have been examined and did not match the filter."""
    max_count: int
    max_bytes: int
    is_trimq: bool = False
    """Whether the client is trimq's, which may get large responses from disk too."""
    inspect: bool = False
    """Whether it may read a topic that is closed to consumers."""
    uid: int | None = None
    """The queue's identity, if the client has requested it."""
    epoch: int | None = None
    """The latest epoch in which its offset is known to be valid, or -1. None if the client does not use epochs."""
    origin: str | None = None
    """The client's address, if another replica group has forwarded the pull."""
    is_stopped: bool = False
    """Whether its next message is for another member. Later ones change nothing, so they are not read."""
    had_group: bool = False
    """Whether its consumer group existed when it was held."""

    def __post_init__(self) -> None:
        self.scanned = self.offset

    @property
    def peer(self) -> str:
        return self.origin or self.reply.peer

    @property
    def place(self) -> tuple[str, str, int]:
        return self.group, self.topic, self.queue.number

    @property
    def key(self) -> int:
        return self.queue.key


HoldTable = HeldRequests[HeldPull]
"""The held pulls of one replica."""

Rerun = Callable[[HeldPull, bool], None]
"""Runs a pull again. The flag is True if the pull may be held again."""

SLICE = 256
"""The number of pulls to run between two checkpoints."""


class LongPolling(Component):
    """Wakes the pulls in the hold table."""

    def __init__(self, table: HoldTable, rerun: Rerun) -> None:
        self._table = table
        self._rerun = rerun
        self._touched: dict[int, None] = {}
        self._rerun_all = False
        self._complete_all = False
        """Whether all held pulls must be completed without being held again."""
        self._wake = trio.Event()

    @on_queues_changed
    def touched(self, touched: Mapping[int, int]) -> None:
        """Note the keys of queues with new readable messages. The dispatcher calls this, so the work is deferred."""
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
        """Rerun all held pulls, because the response to a pull outside a queue's bounds depends on the role."""
        self._rerun_all = True
        self._wake.set()

    @on_accounts_changed
    def accounts_changed(self) -> None:
        """Complete all held pulls, so that their clients retry and are authorized again."""
        self._complete_all = True
        self._wake.set()

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sweep)
            task_status.started()
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                touched, self._touched = self._touched, {}
                rerun_all, self._rerun_all = self._rerun_all, False
                complete_all, self._complete_all = self._complete_all, False
                pulls = self._table.take_all() if rerun_all or complete_all else self._table.take(touched)
                await self._poll(pulls, not complete_all)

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
