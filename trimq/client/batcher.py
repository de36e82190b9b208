"""The accumulator, which batches, orders and retries everything that one producer sends to one replica group.

Deduplication relies on two invariants. Requests are numbered in the order in which they are sealed. A request that may
have been stored is resent unchanged, to the same queue, oldest first (go-back-N). The broker can therefore recognize a
retry by `(first, count)` alone. Each request also carries a *floor*, the sequence below which nothing will be resent,
so the broker only has to remember a producer's unsettled requests.

A sealed request is in one of three states:

- *settled*: it has a final response, or was abandoned.
- *certain*: every transmission was rejected, so none of it is stored.
- *doubtful*: it may have been stored.

The newest requests are unsealed again if they are certain. Their sequences were never used, so their messages can be
regrouped or sent elsewhere. Doubtful requests never change.

A request that is rejected for good leaves a gap in the sequences, and the broker stores nothing behind a gap until the
floor passes it. If its messages are to be resent, all later requests are therefore *withdrawn* with it. Otherwise they
would be stored first.

Batching uses no timer. A message is sent immediately if its queue has nothing in flight, and the messages that
accumulate meanwhile are sent together when the response arrives. An idle producer thus has the latency of one request,
and a busy one the efficiency of batches.

The module is sans-I/O. `put` adds messages, `next_request` returns what to transmit, and `responded`, `refused` and
`restart` report the results. `trimq.client.sender` drives it.

RocketMQ's brokers ignore the sequences and respond out of order. For them, `sequenced=False` allows only one request in
flight per queue, which is the only way to preserve the order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import Enum
from math import inf
from operator import attrgetter
from typing import Protocol

import anyio
from msgspec import Struct

from trimq.client.encoding import Outgoing
from trimq.client.model import Queue, Receipt, SendStatus
from trimq.client.timing import Waitable
from trimq.errors import TrimqError

__all__ = [
    "BATCH_BYTES_MAX",
    "BATCH_COUNT_MAX",
    "REQUESTS_MAX",
    "Accumulator",
    "GivenUp",
    "SealedBatch",
    "Slot",
    "StoredBatch",
]

REQUESTS_MAX = 64
"""The limit on unsettled requests per accumulator. It bounds the broker's state and the resends at a failover.
"""

BATCH_BYTES_MAX = 256 * 1024
"""The size limit of an automatic batch. Several fit into one log entry, which closes at 1 MiB."""

BATCH_COUNT_MAX = 128
"""The message limit of an automatic batch. Larger batches are cheaper; smaller ones overlap client and broker work."""


class StreamOrigin(Protocol):
    """A stream whose messages are not awaited individually."""

    def _settled(self, slot: Slot) -> None:
        """Called when the message's outcome is known."""
        ...


@dataclass(slots=True)
class StoredBatch:
    """A broker's response to a request that it stored.

    Each waiter builds its own receipt from this when it wakes, because creating many receipts at once would trigger a
    garbage collection.
    """

    queue: Queue
    first: int
    """The offset of the first message, or -1 if the offsets are unknown."""
    status: SendStatus
    duplicate: bool
    at: datetime
    offset_ids: Sequence[str]
    leader: str
    recall_handle: str = ""

    def receipt(self, slot: Slot) -> Receipt:
        """Return the receipt for the message in `slot`."""
        place = slot.place
        return Receipt(
            slot.message.message.id,
            self.queue,
            self.first + place if self.first >= 0 else self.first,
            self.status,
            self.duplicate,
            self.at,
            self.offset_ids[place],
            self.leader,
            self.recall_handle,
        )


class Slot(Struct, eq=False):
    """The state of one message, from `put` until its outcome is known."""

    message: Outgoing
    queue: Queue
    sink: Callable[[Slot], None]
    """Called once, when the outcome is known."""
    pinned: bool = False
    """True if it must go to this queue: it has a key or an explicit queue, or an earlier attempt may be stored."""
    explicit: bool = False
    """True if the caller or an earlier attempt chose the queue, so that a new route does not change it."""
    number: int = 0
    """Its position in the order in which the producer admitted messages."""
    again: bool = False
    """True if it was sent before, so that the broker must look up its id before storing it."""
    doubtful: bool = False
    """True if it was withdrawn from a request that may have been stored. No later rejection disproves that."""
    deadline: float = inf
    """The time at which the producer abandons it, on the event loop's clock."""
    began: float = 0.0
    """The time at which the application submitted it, on the event loop's clock. Only set when tracing."""
    bounded: bool = False
    """True if the deadline comes from the caller's cancel scope."""
    bundle: tuple[Slot, ...] | None = None
    """All slots of its explicit batch, which are stored together or not at all."""
    target: Queue | None = None
    """In an atomic send, the message's real queue. `queue` then only keeps the bundle together."""
    refused_by: tuple[str, ...] = ()
    """The replica groups that have rejected the message's topic."""
    request: SealedBatch | None = None
    place: int = 0
    """Its index in the request that was stored."""
    is_direct: bool = False
    """True if it has an idempotency key. It then enters no accumulator: its caller makes the request."""
    outcome: StoredBatch | Receipt | TrimqError | None = None
    entered: bool = False
    """True once it has entered an accumulator, and counts as in flight."""
    entry: anyio.Event | None = None
    """An event that is set when a stream's message enters, or a direct send has its turn, or either fails before."""
    event: Waitable | None = None
    """The event on which the caller waits for this message. The sink sets it."""
    stream: StreamOrigin | None = None
    """The stream that the message was sent through. The sink notifies it."""

    def settle(self, outcome: StoredBatch | Receipt | TrimqError) -> None:
        """Record the outcome and call the sink. A second outcome is ignored.

        The request and bundle refer back to the slot. Those cycles are broken here, or the message would stay in memory
        until a garbage collection.
        """
        if self.outcome is None:
            self.outcome = outcome
            self.request = self.bundle = None
            self.sink(self)


class SealedBatch:
    """A sealed run of messages for one queue. Every transmission sends it unchanged."""

    __slots__ = (
        "attempts",
        "body",
        "doubtful",
        "epoch",
        "first",
        "first_deadline",
        "hole",
        "in_flight",
        "interrupted",
        "live",
        "queue",
        "settled",
        "slots",
    )

    def __init__(self, queue: Queue, slots: list[Slot], first: int) -> None:
        self.queue = queue
        self.slots = slots
        self.first = first
        """The sequence of its first message."""
        self.first_deadline = min([slot.deadline for slot in slots])
        self.live = len(slots)
        """The number of slots that have not been abandoned."""
        self.in_flight = 0
        """The number of transmissions without a response. Those on a lost connection stay counted forever."""
        self.epoch = -1
        """The accumulator's epoch at its latest transmission."""
        self.attempts = 0
        """The number of transmissions so far."""
        self.doubtful = False
        """True if a broker reported that the outcome is unknown."""
        self.interrupted = False
        """True if a connection was lost or abandoned while a transmission was in flight."""
        self.settled = False
        self.hole = False
        """True if it was settled but may not be stored. The broker lacks its sequences until the floor passes them."""
        self.body: bytes | None = None
        """The encoded body, cached for retries."""

    @property
    def end(self) -> int:
        """The sequence after that of its last message."""
        return self.first + len(self.slots)

    @property
    def certain(self) -> bool:
        """True if it is definitely not stored: every transmission was rejected, or there was none."""
        return self.in_flight == 0 and not self.doubtful

    @property
    def again(self) -> bool:
        return self.slots[0].again

    @property
    def atomic(self) -> bool:
        """True for an atomic send, whose messages for several topics are stored as one entry."""
        return self.slots[0].target is not None


class GivenUp(Enum):
    """The outcome of a message that was abandoned."""

    NOT_STORED = "not stored"
    UNKNOWN = "unknown"


class Accumulator:
    """One producer's waiting and unsettled messages for one replica group. See the module docstring."""

    def __init__(
        self, group: str, *, sequenced: bool = True, batching: bool = True, window: int = REQUESTS_MAX
    ) -> None:
        self.group = group
        self.sequenced = sequenced
        self.batching = batching
        self.window = window
        self.epoch = 0
        """The number of restarts. Each transmission belongs to the epoch in which it was made."""
        self._waiting: dict[Queue, deque[Slot]] = {}
        self._waiting_count = 0
        self._unsettled: deque[SealedBatch] = deque()
        self._next = 0
        self._cursor = 0
        self._busy: dict[Queue, int] = {}

    # State, for the sender

    @property
    def idle(self) -> bool:
        """True if no message is waiting and no request is unsettled."""
        return not self._unsettled and not self._waiting_count

    @property
    def busy(self) -> bool:
        """True if any request is unsettled."""
        return bool(self._unsettled)

    @property
    def due(self) -> bool:
        """True if there is something to transmit, now or after a response."""
        return self._waiting_count > 0 or self._cursor < len(self._unsettled)

    @property
    def floor(self) -> int:
        """The sequence below which everything is settled."""
        return self._unsettled[0].first if self._unsettled else self._next

    @property
    def in_flight(self) -> int:
        """The number of requests that were transmitted in this epoch and have no response."""
        return sum(1 for request in self._unsettled if request.epoch == self.epoch and request.in_flight)

    @property
    def unsettled(self) -> tuple[SealedBatch, ...]:
        """The requests that are sealed but not settled, oldest first."""
        return tuple(self._unsettled)

    @property
    def waiting(self) -> int:
        """The number of messages that are not in a request yet."""
        return self._waiting_count

    @property
    def queues(self) -> list[Queue]:
        """The queues that have waiting or unsettled messages."""
        return [*self._waiting, *self._busy]

    def expired(self, now: float) -> list[Slot]:
        """Return the unsettled messages whose deadline has passed. An explicit batch is represented by its first."""
        late: list[Slot] = []
        for waiting in self._waiting.values():
            late += [slot for slot in waiting if slot.deadline <= now]
        for request in self._unsettled:
            if not request.settled and request.first_deadline <= now:
                late += [slot for slot in request.slots if slot.deadline <= now and slot.outcome is None]
        return [slot for slot in late if slot.bundle is None or slot.bundle[0] is slot]

    def everything(self) -> list[Slot]:
        """Return all unsettled messages. An explicit batch is represented by its first."""
        return self.expired(inf)

    # Adding and removing messages

    def put(self, slot: Slot) -> None:
        """Append a message to the waiting messages of its queue."""
        waiting = self._waiting.get(slot.queue)
        if waiting is None:
            waiting = self._waiting[slot.queue] = deque()
        waiting.append(slot)
        self._waiting_count += 1

    def put_back(self, slots: Iterable[Slot]) -> None:
        """Return messages to their queues, each to the place that it had in the order of admission."""
        returned: dict[Queue, list[Slot]] = {}
        for slot in slots:
            returned.setdefault(slot.queue, []).append(slot)
            self._waiting_count += 1
        for queue, of_queue in returned.items():
            of_queue += self._waiting.get(queue, ())
            self._waiting[queue] = deque(sorted(of_queue, key=attrgetter("number")))

    def take(self, may_move: Callable[[Slot], bool]) -> list[Slot]:
        """Remove and return the waiting messages that may go elsewhere. Each queue's are asked for in their order."""
        taken: list[Slot] = []
        for queue in list(self._waiting):
            stay: deque[Slot] = deque()
            for slot in self._waiting[queue]:
                (taken if may_move(slot) else stay).append(slot)
            self._replace_waiting(queue, stay)
        return taken

    def give_up(self, slot: Slot) -> GivenUp:
        """Abandon a message or an explicit batch, and return whether it may have been stored.

        It is not resent, unless other messages in its request are still awaited.
        """
        gone = slot.bundle or (slot,)
        request = slot.request
        if request is None:
            waiting = self._waiting.get(slot.queue)
            if waiting is not None:
                self._replace_waiting(slot.queue, deque(other for other in waiting if other not in gone))
            return GivenUp.NOT_STORED
        if request.settled:
            return GivenUp.UNKNOWN
        request.live -= len(gone)
        if request.live > 0:
            return GivenUp.UNKNOWN
        certain = request.certain
        self._settle(request, hole=True)
        return GivenUp.NOT_STORED if certain else GivenUp.UNKNOWN

    # Requests

    def next_request(self) -> SealedBatch | None:
        """Return the next request to transmit, or None if nothing can be sent until a response or message arrives."""
        request = self._next_retry() or self._seal()
        if request is not None:
            request.epoch = self.epoch
            request.in_flight += 1
            request.attempts += 1
        return request

    def _next_retry(self) -> SealedBatch | None:
        """Return the oldest request that must be resent, or None.

        In a sequenced accumulator nothing is sent past a hole, because the floor only covers the hole once everything
        before it is settled.
        """
        unsettled = self._unsettled
        while self._cursor < len(unsettled):
            request = unsettled[self._cursor]
            if self.sequenced and request.hole:
                return None
            self._cursor += 1
            if not request.settled and request.epoch != self.epoch:
                return request
        return None

    def _seal(self) -> SealedBatch | None:
        """Seal the next run of waiting messages, from a queue that has nothing in flight or has a full batch waiting.

        While a request is in flight, messages accumulate for the next one. Without batching there is no reason to wait.
        """
        if self._cursor < len(self._unsettled) or len(self._unsettled) >= self.window:
            return None
        for queue, waiting in self._waiting.items():
            if self._busy.get(queue) and not (self.sequenced and (not self.batching or _is_full(waiting))):
                continue
            slots = self._run(waiting)
            self._waiting_count -= len(slots)
            del self._waiting[queue]
            if waiting:
                self._waiting[queue] = waiting  # move it to the end, so that the queues take turns
            request = SealedBatch(queue, slots, self._next)
            for slot in slots:
                slot.request = request
            self._next += len(slots)
            self._unsettled.append(request)
            self._cursor += 1
            self._busy[queue] = self._busy.get(queue, 0) + 1
            return request
        return None

    def _run(self, waiting: deque[Slot]) -> list[Slot]:
        """Remove and return the longest prefix of `waiting` that can share one request."""
        head = waiting.popleft()
        if head.bundle is not None:
            return [head, *(waiting.popleft() for _ in head.bundle[1:])]
        slots = [head]
        if not self.batching or head.again or head.message.alone:
            return slots
        size = head.message.size
        while waiting and len(slots) < BATCH_COUNT_MAX:
            slot = waiting[0]
            size += slot.message.size
            if size > BATCH_BYTES_MAX or slot.again or slot.message.alone or slot.bundle is not None:
                break
            slots.append(waiting.popleft())
        return slots

    # Responses

    def responded(self, request: SealedBatch, *, stored: bool) -> bool:
        """Record a final response: stored, or permanently rejected. Return whether the request was still unsettled."""
        request.in_flight -= 1
        if request.settled:
            return False
        self._settle(request, hole=not stored)
        return True

    def refused(self, request: SealedBatch, *, certain: bool) -> bool:
        """Record a failed transmission. `certain` means that the broker reported that nothing was stored.

        Return whether to retry, which is False for a late response to a transmission from an earlier epoch.
        """
        if certain:
            request.in_flight -= 1
        else:
            request.doubtful = True
        return not request.settled and request.epoch == self.epoch

    def restart(self) -> list[Slot]:
        """Start again from the oldest unsettled request, and return the messages of any requests that were unsealed.

        Those messages are definitely not stored and have left the accumulator. The caller must put them back here, or
        into another accumulator.
        """
        self.epoch += 1
        self._cursor = 0
        freed: list[Slot] = []
        unsettled = self._unsettled
        while unsettled and unsettled[-1].certain and not unsettled[-1].settled:
            request = unsettled.pop()
            freed[0:0] = self._unseal(request)
            self._next = request.first
        return freed

    def withdraw(self, rejected: SealedBatch) -> list[Slot]:
        """Record a permanent rejection, and take back the request's messages and those of all later requests.

        The caller must put them back. Their old sequences are never used again. If another transmission of the rejected
        request may be stored, then so may the later ones, and the broker has to look up the ids of all these messages.
        """
        rejected.in_flight -= 1
        if rejected.settled:
            return []
        place = self._unsettled.index(rejected)
        self._cursor = min(self._cursor, place)  # transmit nothing more until the floor has passed the gap
        withdrawn = list(self._unsettled)[place:] if self.sequenced else [rejected]
        freed: list[Slot] = []
        for request in withdrawn:
            if not request.settled:
                freed += self._take_messages(request)
                self._settle(request, hole=True)
        if not rejected.certain:
            for slot in freed:
                slot.again = slot.pinned = True
                slot.doubtful |= rejected.doubtful or rejected.interrupted
        return freed

    def retry(self, request: SealedBatch) -> list[Slot]:
        """Retry a single request of an unsequenced accumulator. Return the unsealed messages, as `restart` does."""
        assert not self.sequenced, "a sequenced accumulator must restart as a whole"
        self._cursor = 0
        if not request.certain:
            request.epoch = -1
            return []
        self._unsettled.remove(request)
        return self._unseal(request)

    def _unseal(self, request: SealedBatch) -> list[Slot]:
        self._unbusy(request.queue)
        return self._take_messages(request)

    def _take_messages(self, request: SealedBatch) -> list[Slot]:
        alive = [slot for slot in request.slots if slot.outcome is None]
        for slot in alive:
            slot.request = None
        return alive

    def _settle(self, request: SealedBatch, *, hole: bool) -> None:
        request.settled = True
        request.hole = hole
        self._unbusy(request.queue)
        unsettled = self._unsettled
        while unsettled and unsettled[0].settled:
            unsettled.popleft()
            if self._cursor:
                self._cursor -= 1

    def _unbusy(self, queue: Queue) -> None:
        left = self._busy[queue] - 1
        if left:
            self._busy[queue] = left
        else:
            del self._busy[queue]

    def _replace_waiting(self, queue: Queue, slots: deque[Slot]) -> None:
        self._waiting_count += len(slots) - len(self._waiting[queue])
        if slots:
            self._waiting[queue] = slots
        else:
            del self._waiting[queue]


def _is_full(waiting: deque[Slot]) -> bool:
    """Estimate, from the size of the first message, whether a full batch is waiting."""
    return len(waiting) >= BATCH_COUNT_MAX or len(waiting) * waiting[0].message.size >= BATCH_BYTES_MAX
