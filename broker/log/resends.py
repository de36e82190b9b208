"""Retry detection for RocketMQ's clients: whether a client may resend a message without knowing that it is stored.

These clients send no sequence numbers. They put a unique id in the message object, and an application may deliberately
send one object many times, each time as a new message. So a stored message with the same id and content is only a
*suspect*. The send is a retry if its client did not know the suspect's outcome:

- the client lost the connection before the response or within `LOSS_MS` after it, or received "outcome unknown";
- on a live connection, the client had waited for at least `RETRY_AFTER_MIN_MS` and the response had not been sent.

A retry replaces the first send: the stored message now belongs to the retry, and deduplicates no other send. In case of
doubt, a message is stored twice. The leader tracks its own responses (`ResponseTracker`). For a send that another
replica forwarded, it also queries that replica (`broker.replication.receipts`). `Resend` combines the two.

A retry can also overtake the attempt that it replaces. The late attempt is recognised by its older born time.

A new leader has not seen its predecessor's responses. The log and the predecessor's commit announcements show which
entries were committed during that term. The responses for the remaining entries may never have been sent (`TermTails`),
so one retry of each of their messages is deduplicated.

Responses for logical queues are *relayed* by a task, and often by another replica group. When a process on their path
exits, the most recent of them are treated as lost, although they were sent.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from broker.log.requests import Response, RunResponse
from broker.replication.receipts import (
    ANY_PEER,
    BROKEN,
    LOSS_MS,
    MISSED,
    RETRY_AFTER_MIN_MS,
    Query,
    ReceiptLog,
    SendId,
    id_hashes,
)
from trimq.env import Clock
from trimq.message.record import Record
from trimq.remoting.server import ReplyTo

__all__ = ["LOSS_MS", "RETRY_AFTER_MIN_MS", "Resend", "ResponseTracker", "Suspect", "TermTails"]

_KEPT_MS: Final = 10_000
"""Minimum time to track a response after its entry was opened: long enough to settle, plus `LOSS_MS`."""
_UNSETTLED_MS: Final = 60_000
_TAILS_MAX: Final = 64
_DISCONNECTED_MAX: Final = 4_096
_PORT_BYTES: Final = 4
_ACKNOWLEDGED_MAX: Final = 8
"""Limit on earlier messages with one id that remain suspects only because their responses were forwarded."""
_IN_TRANSIT_MS: Final = 250
"""The time that a response may take to reach its client. A leader that goes silent may have been partitioned sooner."""


class LastSend(NamedTuple):
    """The latest request for a stored message."""

    response: Response | RunResponse
    admitted_ms: int
    retry: SendId | None = None
    """None if this is the request that stored the message."""


class Suspect(NamedTuple):
    """A stored message whose client may resend it."""

    position: int
    silent_ms: float
    """The time until which, as far as the leader knows, the client had no response.

    Infinite if it will never get one. 0 if it got one in time, or if nothing is known.
    """
    sender: LastSend | None = None
    """None if the message is from an earlier term, is too old, or was sent oneway."""


def _forwarded_by(reply: ReplyTo) -> str | None:
    node_id: str | None = getattr(reply, "forwarded_by", None)
    return node_id


class Resend:
    """A send with a known message id, to be compared with the stored messages that have this id."""

    def __init__(
        self, send: SendId, reply: ReplyTo, now_ms: int, local: ReceiptLog, receipts: Mapping[Query, int]
    ) -> None:
        """`now_ms` is the time of the first comparison. `receipts` holds what other replicas have reported since."""
        self.send = send
        self.queries: list[Query] = []
        """Receipts that are needed but not fetched yet. Until then, each is treated as "received in time"."""
        self._reply = reply
        self._now_ms = now_ms
        self._local = local
        self._receipts = receipts

    def follows_acknowledgement(self, suspect: Suspect) -> bool:
        """Return whether the suspect was acknowledged in time on this connection. If so, its record is not read."""
        same_connection = suspect.sender is not None and suspect.sender.response.reply is self._reply
        return same_connection and not suspect.silent_ms and not self._receipts

    def was_overtaken(self, suspect: Suspect, record: Record) -> bool:
        """Return whether this is an abandoned attempt that arrives after its own retry."""
        (host, born_ms), (later_host, later_ms) = self.send, _latest(suspect, record)
        in_order = host == later_host and not self._receipts  # later sends overtake one that waits for receipts
        if born_ms > later_ms or in_order or not _same_machine(host, later_host):
            return False
        if later_ms - born_ms >= RETRY_AFTER_MIN_MS or self._reply.closed:
            return True
        node_id = _forwarded_by(self._reply)
        return node_id is not None and self._receipt(node_id, self.send, record) == MISSED

    def is_retry_of(self, suspect: Suspect, record: Record) -> bool:
        """Return whether this send was made while its client had no acknowledgement for the suspect."""
        sender, latest = suspect.sender, _latest(suspect, record)
        # Use the client's clock, which excludes the time that a request spent in transit.
        between_ms = self.send[1] - latest[1]
        # An older attempt must not replace a request that its client is still waiting for, or is about to retry.
        is_older = between_ms < 0 and self.send[0] != latest[0]
        if is_older and sender is not None and _same_machine(self.send[0], latest[0]):
            return False
        if suspect.silent_ms == math.inf:
            return True
        responded_ms = None if sender is None else sender.response.responded_ms
        if (
            self._receipts
            and responded_ms is not None
            and responded_ms > self._now_ms
            and between_ms >= RETRY_AFTER_MIN_MS
        ):
            return True  # the response was sent while this send waited for receipts
        if sender is not None and suspect.silent_ms:
            waited_ms = suspect.silent_ms - sender.admitted_ms
            if responded_ms is None and not is_older and max(between_ms, waited_ms) >= RETRY_AFTER_MIN_MS:
                return True
            if _crossed(between_ms, waited_ms):
                return True
        node_id = ANY_PEER if sender is None else _forwarded_by(sender.response.reply)
        if node_id is None or (sender is not None and self.send[0] == latest[0] and between_ms < RETRY_AFTER_MIN_MS):
            return False
        receipt = self._receipt(node_id, latest, record)
        if receipt == BROKEN:
            return abs(between_ms if responded_ms is None else self._now_ms - responded_ms) <= LOSS_MS
        return receipt == MISSED or _crossed(between_ms, receipt)

    def _receipt(self, node_id: str, send: SendId, record: Record) -> int:
        query = Query(node_id, send, next(iter(id_hashes(record.properties)), 0))
        if node_id == ANY_PEER and (own := self._local.receipt(send, query.id_hash)):
            return own
        if query not in self._receipts:
            self.queries.append(query)
        return self._receipts.get(query, 0)


def _same_machine(born_host: bytes, other: bytes) -> bool:
    return born_host[:-_PORT_BYTES] == other[:-_PORT_BYTES]


def _crossed(between_ms: int, waited_ms: float) -> bool:
    """Return whether a send was made before the late response to the previous one was sent. Both times are rounded."""
    return RETRY_AFTER_MIN_MS <= between_ms < waited_ms - 1


def _latest(suspect: Suspect, record: Record) -> SendId:
    """Return the latest request for the suspect."""
    retry = None if suspect.sender is None else suspect.sender.retry
    return retry or (record.born_host, record.born_ms)


class TermTails:
    """The last entries of each earlier leader, for which it is unknown whether that leader sent responses.

    A leader responds for an entry in the turn in which it learns of the commit, before it informs any other replica. So
    the responses were sent if the entry's own leader announced it as committed, either in the commit hint of a later
    entry or directly to this replica as its follower. They also arrived if that leader's process exited, because its
    kernel still sends what was written. A leader that was partitioned may have lost its most recent responses.
    """

    def __init__(self) -> None:
        self._term = 0
        self._responded_end = 0
        """The position up to which the leader of the newest term has responded."""
        self._open: deque[tuple[int, int]] = deque()
        """Index and end of the entries after that position."""
        self._tails: deque[tuple[int, int]] = deque(maxlen=_TAILS_MAX)
        self._responded_runs: deque[tuple[int, int, int, int]] = deque()
        """(time at which the leader's announcement reached this replica, start, end, index) of the newest entries."""
        self._hints: deque[tuple[int, int]] = deque(maxlen=_DISCONNECTED_MAX)
        """Log time and commit hint of the newest entries."""
        self.relaying = range(0)
        """The positions for which the previous leader responded last."""

    def skip_to(self, end: int) -> None:
        """Record that a snapshot covers the log up to `end`. It has no tails, so all of that counts as responded."""
        self._open.clear()
        self._responded_end = end

    def applied(
        self, index: int, end: int, term: int, commit_hint: int, log_ms: int, now_ms: int, *, led: bool
    ) -> None:
        """Record an applied entry. `led` means that its own leader is alive and announced it as committed."""
        if not led:
            self.add(index, end, term, commit_hint)
            return
        if term != self._term:
            self._begin_term(term)
        responded = self._responded_runs
        responded.append((now_ms, self._responded_end, end, index))
        # A replica that is catching up applies old entries late. The log shows that their responses are old too.
        hints, responded_long_ago = self._hints, 0
        hints.append((log_ms, commit_hint))
        while log_ms - hints[0][0] > _IN_TRANSIT_MS:
            responded_long_ago = hints.popleft()[1]
        while now_ms - responded[0][0] > _IN_TRANSIT_MS or responded[0][3] <= responded_long_ago:
            responded.popleft()
        self._open.clear()
        self._responded_end = end

    def add(self, index: int, end: int, term: int, commit_hint: int) -> None:
        """Record the log's next entry, whose own leader has not announced it to this replica."""
        if term != self._term:
            self._begin_term(term)
        self._open.append((index, end))
        while self._open and self._open[0][0] <= commit_hint:
            self._responded_end = self._open.popleft()[1]

    def leader_went_silent(self, last_contact_ms: int) -> None:
        """Record that the leader went silent after its last message at `last_contact_ms`."""
        late = [
            start
            for responded_ms, start, _, _ in self._responded_runs
            if last_contact_ms - responded_ms < _IN_TRANSIT_MS
        ]
        if late:
            self._tails.append((late[0], self._responded_runs[-1][2]))

    def became_leader(self, now_ms: int) -> TermTails:
        """Return the tails for this replica's term. Its unapplied entries go only there, since they may be replaced."""
        own, responded = TermTails(), self._responded_runs
        own._term, own._responded_end = self._term, self._responded_end
        own._open, own._tails = self._open.copy(), self._tails.copy()
        if responded and now_ms - responded[-1][0] <= LOSS_MS:
            own.relaying = range(responded[0][1], responded[-1][2])
        return own

    def _begin_term(self, term: int) -> None:
        """Close the previous term, of whose remaining responses no later hint tells."""
        if self._open:
            end = self._open[-1][1]
            self._tails.append((self._responded_end, end))
            self._open.clear()
            self._responded_end = end
        self._term = term

    def __contains__(self, position: int) -> bool:
        return position >= self._responded_end or any(start <= position < end for start, end in self._tails)


_Range = tuple[int, int, Response | RunResponse, int]
"""Adjacent records: first position, end, the response that acknowledges them, and the time of admission."""


class _Entry(NamedTuple):
    position: int
    opened_ms: int
    ranges: list[_Range]


class ResponseTracker:
    """Tracks which responses clients may have missed, for this term and the tails of earlier terms. One per term.

    Times are from this replica's wall clock. Log time is never used, because it may come from a predecessor's faster
    clock.
    """

    def __init__(self, began: int, tails: TermTails, earlier: dict[int, list[int]], clock: Clock) -> None:
        self._clock = clock
        self._began = began
        """Position of the term's first entry."""
        self._tails = tails
        self._earlier = earlier
        """Id key → positions of earlier messages with that id that were unacknowledged when the next one arrived."""
        self._entries: list[_Entry] = []
        self._retried: dict[int, LastSend] = {}
        """Position → the latest retry of its message."""
        self._disconnected: deque[range] = deque([tails.relaying], maxlen=_DISCONNECTED_MAX)
        """Positions whose responses may have been lost with the process that relayed them."""
        self._pruned_ms = 0

    def at_entry(self, position: int, now_ms: int) -> None:
        """Attribute the following ranges to an entry that starts at `position`."""
        if self._entries and self._entries[-1].position == position:
            return  # already opened, for a request that was rejected
        if abs(now_ms - self._pruned_ms) >= 1_000:
            self._pruned_ms = now_ms
            self._prune(now_ms)
        self._entries.append(_Entry(position, now_ms, []))

    def add(self, first: int, end: int, response: Response | RunResponse) -> None:
        """Track a range of records in the open entry, and its pending response."""
        self._entries[-1].ranges.append((first, end, response, self._clock.wall_ms()))

    def disconnected(self, through: Callable[[object], bool], now_ms: int) -> None:
        """Record that a relaying connection has closed. `through` returns whether a response's `reply` uses it."""
        self._disconnected.extend(
            range(first, end)
            for entry in self._entries
            for first, end, response, _ in entry.ranges
            if (response.responded_ms is None or now_ms - response.responded_ms <= _IN_TRANSIT_MS)
            and through(response.reply)
        )

    def suspects(self, key: int, newest: int, now_ms: int, *, relayed: bool) -> list[Suspect]:
        """Return the messages with this id key that may be resent, oldest first. The last one is always `newest`."""
        earlier = [self._suspect(position, now_ms, relayed) for position in self._earlier.pop(key, ())]
        forwarded = [
            each for each in earlier if not each.silent_ms and each.sender and _forwarded_by(each.sender.response.reply)
        ]
        found = [each for each in earlier if each.silent_ms] + forwarded[-_ACKNOWLEDGED_MAX:]
        found.sort(key=lambda each: each.position)
        if found:
            self._earlier[key] = [each.position for each in found]
        return [*found, self._suspect(newest, now_ms, relayed)]

    def followed(self, key: int, newest: int) -> None:
        """Keep `newest` as a suspect: another message with its id was stored while it was unacknowledged."""
        self._earlier.setdefault(key, []).append(newest)

    def repeated(self, position: int, response: Response, retry: SendId) -> None:
        """Record a retry. Its client now waits for this response instead of the original one."""
        self._retried[position] = LastSend(response, self._clock.wall_ms(), retry)

    def _suspect(self, position: int, now_ms: int, relayed: bool) -> Suspect:
        sender = self._retried.get(position)
        if sender is None:
            if relayed and self._is_disconnected(position):
                return Suspect(position, math.inf)
            if position < self._began:
                return Suspect(position, math.inf if position in self._tails else 0)
            sender = self._first_sender(position)
        return Suspect(position, 0 if sender is None else _silent_until(sender, now_ms), sender)

    def _first_sender(self, position: int) -> LastSend | None:
        entry = self._entry_at(position)
        if entry is None:
            return None
        at = bisect_right(entry.ranges, position, key=_first_of)
        if not at or position >= entry.ranges[at - 1][1]:
            return None
        return LastSend(*entry.ranges[at - 1][2:])

    def _is_disconnected(self, position: int) -> bool:
        return any(position in each for each in self._disconnected)

    def _entry_at(self, position: int) -> _Entry | None:
        at = bisect_right(self._entries, position, key=_position_of)
        return self._entries[at - 1] if at else None

    def _prune(self, now_ms: int) -> None:
        """Drop the entries that are too old for a client to retry."""
        entries, count = self._entries, 0
        for entry in entries:
            age_ms = abs(now_ms - entry.opened_ms)  # the clock may have been set back
            unsettled = any(
                response.responded_ms is None or response.responded_ms < 0 for _, _, response, _ in entry.ranges
            )
            if age_ms < (_UNSETTLED_MS if unsettled else _KEPT_MS):
                break
            count += 1
        if not count:
            return
        del entries[:count]
        gone = range(self._began, entries[0].position) if entries else range(self._began, 1 << 62)
        self._retried = {
            at: each
            for at, each in self._retried.items()
            if at not in gone or abs(now_ms - each.admitted_ms) < _UNSETTLED_MS or self._is_disconnected(at)
        }
        self._earlier = {key: each for key, each in self._earlier.items() if each[-1] not in gone}


def _silent_until(sender: LastSend, now_ms: int) -> float:
    """See `Suspect.silent_ms`."""
    response = sender.response
    responded_ms, reply = response.responded_ms, response.reply
    if responded_ms is None:
        return math.inf if reply.closed else now_ms
    if responded_ms < 0 or response.failed or (reply.lost and abs(now_ms - responded_ms) <= LOSS_MS):
        return math.inf
    return responded_ms if responded_ms - sender.admitted_ms >= RETRY_AFTER_MIN_MS else 0


def _position_of(entry: _Entry) -> int:
    return entry.position


def _first_of(each: _Range) -> int:
    return each[0]
