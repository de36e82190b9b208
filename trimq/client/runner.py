"""The table of a consumer's deliveries, which decides what may start. It does no I/O and reads no clock.

    WAITING ──start──► RUNNING ──settle──► SETTLING ──end──► ENDED
       │      ◄──put_back──┘   ◄──reopen──┘
       └──withdraw──► ENDED

A *lane* is a queue, an order key or a lite topic. Its deliveries start one at a time, each after the one before.

A *suspect* was in a handler when its worker died. The suspects of one process take turns, so that the next crash can
be blamed on one of them. Nothing runs beside a suspect's last attempt, so that no other message's crash buries it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Generic, TypeVar

__all__ = ["Delivery", "Isolation", "Runner", "State"]


class State(Enum):
    WAITING = auto()
    RUNNING = auto()
    """The application has it."""
    SETTLING = auto()
    """Its outcome is being stored."""
    ENDED = auto()
    """The consumer does nothing more about it, unless the application still settles it."""


WAITING, RUNNING, SETTLING, ENDED = State


class Delivery:
    """One attempt at one message.

    The message refers to its delivery, and only the runner's table refers back. A cycle would keep the message's body
    until the next garbage collection.
    """

    __slots__ = ("is_suspect", "lane", "state", "waits")

    def __init__(self, lane: Hashable | None = None, *, is_suspect: bool = False) -> None:
        self.state = WAITING
        self.lane = lane
        self.is_suspect = is_suspect
        self.waits: tuple[str, ...] = ()
        """The ids of the messages whose handlers its own is waiting for."""


D = TypeVar("D", bound=Delivery)
M = TypeVar("M")


class Isolation:
    """Which suspect may run in a process, and whether anything else may."""

    def __init__(self) -> None:
        self.turn: Delivery | None = None
        self.is_exclusive = False
        """Whether nothing may start but the suspect whose turn it is."""
        self.runners: dict[Runner[Any, Any], None] = {}

    def end_exclusion(self) -> None:
        self.is_exclusive = False
        for runner in self.runners:
            runner.announce()

    def end_turn(self) -> None:
        self.turn = None
        self.end_exclusion()

    def has_blocks(self) -> bool:
        """Return whether a block is running, and not just waiting for another."""
        return any(not delivery.waits for runner in self.runners for delivery in runner.blocks)

    def waiting_suspects(self) -> list[Any]:
        """Return the messages that wait for the turn."""
        waiting = (pair for runner in self.runners for pair in runner.waiting.items())
        return [message for delivery, message in waiting if delivery.is_suspect and delivery is not self.turn]

    def awaited(self) -> set[str]:
        """Return the ids of the messages that handlers are waiting for."""
        return {id for runner in self.runners for delivery in runner.blocks for id in delivery.waits}

    def has_running(self) -> bool:
        """Return whether the application has a message without an outcome, even outside a block."""
        active = (delivery for runner in self.runners for delivery in runner.active)
        return any(delivery.state is RUNNING and not delivery.waits for delivery in active)


class Runner(Generic[D, M]):
    """The deliveries of one consumer, with their messages.

    `next` returns a waiting delivery once. The caller starts it, ends it, or has it returned again by `offer`.

    Args:
        on_ready: Called with the number of deliveries that `next` may newly return.
    """

    def __init__(self, isolation: Isolation, on_ready: Callable[[int], None]) -> None:
        self.waiting: dict[D, M] = {}
        self.active: dict[D, M] = {}
        """The deliveries that are running or settling."""
        self.blocks: dict[D, float] = {}
        """When the application entered each block that it has not left. A block can outlast its outcome."""
        self.ready: deque[D] = deque()
        """In the order of delivery. Like the next, it may list deliveries that have stopped waiting."""
        self._suspects: deque[D] = deque()
        self._cleared: D | None = None
        """The suspect whose turn it is, if it is ready to start."""
        self._lanes: dict[Hashable, deque[D]] = {}
        self._isolation = isolation
        self._on_ready = on_ready
        isolation.runners[self] = None

    def close(self) -> None:
        """Stop counting as a part of the process."""
        self._isolation.runners.pop(self, None)

    # Waiting

    def add(self, arrivals: Mapping[D, M]) -> None:
        self.waiting.update(arrivals)
        count = 0
        for delivery in arrivals:
            if delivery.lane is not None:
                lane = self._lanes.setdefault(delivery.lane, deque())
                lane.append(delivery)
                if lane[0] is not delivery:
                    continue
            (self._suspects if delivery.is_suspect else self.ready).append(delivery)
            count += 1
        self._on_ready(count)

    def add_unoffered(self, delivery: D, message: M, *, replacing: D | None = None) -> None:
        """Add a delivery that waits for `offer`. It takes over the place of the message's earlier one in its lane."""
        self.waiting[delivery] = message
        if replacing is not None and replacing.lane is not None:
            delivery.lane, replacing.lane = replacing.lane, None
            self._lanes[delivery.lane][0] = delivery

    def offer(self, deliveries: Sequence[D], *, first: bool = True) -> None:
        """Have `next` return these again, in this order, unless they have stopped waiting."""
        for delivery in reversed(deliveries) if first else deliveries:
            queue = self._suspects if delivery.is_suspect else self.ready
            if first:
                queue.appendleft(delivery)
            else:
                queue.append(delivery)
        self._on_ready(len(deliveries))

    def announce(self) -> None:
        """Report all that is ready, after the isolation has kept it back."""
        self._on_ready(len(self.ready) + bool(self._suspects))

    def next(self, *, suspects: bool = True) -> D | None:
        """Return a delivery that may start, or a suspect that may take the turn, or None."""
        isolation = self._isolation
        if self._cleared is not None and suspects:
            cleared, self._cleared = self._cleared, None
            if cleared.state is WAITING:
                return cleared
        if isolation.is_exclusive:
            return None
        while self._suspects and suspects and isolation.turn is None:
            if (delivery := self._suspects.popleft()).state is WAITING:
                return delivery
        while self.ready:
            if (delivery := self.ready.popleft()).state is WAITING:
                return delivery
        return None

    def clear(self, suspect: D) -> None:
        """Let the suspect whose turn it is start."""
        self._cleared = suspect
        self._on_ready(1)

    def end_turn(self, suspect: D) -> None:
        """Let the next suspect take the turn. One that was cleared and has not started needs another."""
        if self._cleared is suspect:
            self._cleared = None
            self._suspects.appendleft(suspect)
        if self._isolation.turn is suspect:
            self._isolation.end_turn()

    def withdraw(self, is_unwanted: Callable[[D], object]) -> dict[D, M]:
        """End the waiting deliveries for which this is true, and those behind them in their lanes. Return them."""
        withdrawn = self._withdraw([delivery for delivery in self.waiting if is_unwanted(delivery)])
        if withdrawn:
            self.ready = deque(delivery for delivery in self.ready if delivery.state is WAITING)
            self._suspects = deque(delivery for delivery in self._suspects if delivery.state is WAITING)
        return withdrawn

    def withdraw_one(self, delivery: D) -> dict[D, M]:
        """Like `withdraw`, without looking at the others."""
        return self._withdraw([delivery])

    def _withdraw(self, deliveries: Iterable[D]) -> dict[D, M]:
        withdrawn: dict[D, M] = {}
        for first in deliveries:
            if first.state is not WAITING:
                continue
            for delivery in [first] if first.lane is None else self._cut_lane(first):
                delivery.state, delivery.lane = ENDED, None
                withdrawn[delivery] = self.waiting.pop(delivery)
        return withdrawn

    # Lanes

    def lane(self, name: Hashable) -> Sequence[D]:
        """Return a lane's deliveries. Only the first can be active."""
        return self._lanes.get(name, ())

    def _cut_lane(self, first: D) -> list[D]:
        lane = self._lanes[first.lane]
        rest = [lane.pop() for _ in range(len(lane) - lane.index(first))]
        if not lane:
            del self._lanes[first.lane]
        return rest[::-1]

    def leave_lane(self, delivery: D) -> None:
        """Let the next delivery of its lane start."""
        name, delivery.lane = delivery.lane, None
        lane = self._lanes[name]
        was_first = lane[0] is delivery
        lane.remove(delivery)
        if not lane:
            del self._lanes[name]
        elif was_first:
            self.offer([lane[0]], first=False)

    # Running

    def start(self, delivery: D) -> None:
        delivery.state = RUNNING
        self.active[delivery] = self.waiting.pop(delivery)

    def add_running(self, arrivals: Mapping[D, M]) -> None:
        """Add deliveries that the source passes on by itself."""
        for delivery in arrivals:
            delivery.state = RUNNING
        self.active.update(arrivals)

    def put_back(self, delivery: D, *, first: bool = True) -> None:
        """Undo `start`."""
        delivery.state = WAITING
        self.waiting[delivery] = self.active.pop(delivery)
        if delivery is self._isolation.turn:
            self.clear(delivery)
        else:
            self.offer([delivery], first=first)

    def settle(self, delivery: D, message: M) -> None:
        """Note that it has an outcome. The application can settle a message in any state."""
        if delivery.state is WAITING:
            del self.waiting[delivery]
        delivery.state = SETTLING
        self.active[delivery] = message

    def reopen(self, delivery: D) -> None:
        """Note that its outcome could not be stored, and that the application has been told."""
        if delivery.state is SETTLING:
            delivery.state = RUNNING

    def end(self, delivery: D) -> None:
        if delivery.state is ENDED:
            return
        del (self.waiting if delivery.state is WAITING else self.active)[delivery]
        delivery.state = ENDED
        if delivery.lane is not None:
            self.leave_lane(delivery)

    def is_settling(self) -> bool:
        return any(delivery.state is SETTLING for delivery in self.active)

    def overdue(self, entered_before: float) -> list[D]:
        """Return the deliveries whose blocks are older than this."""
        return [delivery for delivery, entered in self.blocks.items() if entered < entered_before]
