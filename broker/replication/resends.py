"""Resends of foreign clients: can the client of a stored message still send it again, not knowing that it is stored?

Foreign clients number nothing. They put a unique id into the message object, and an application may send one object
many times on purpose: each of these sends is a message of its own. So the same id and the same content only make a
*suspect*. The send is a repeat when its client did not know the fate of the suspect:

- the client lost the connection before the answer, or within `LOSS_MS` after it, or was told "outcome unknown";
- on a living connection: it had waited for `PATIENCE_MS` or longer, and the answer had not gone out.

A repeat takes the place of the first send: the stored message then answers for it, and excuses no other one. In doubt a
message is stored twice. All of this is known to the leader alone (`Unheard`).

A new leader did not see the answers of the one before. It knows from the log, and from what that leader said while it
lived, which entries were committed in its time; the rest may never have been answered (`TermTails`), and each message
there excuses one repeat.

Answers about logical queues are *relayed*: by a task, and often by another replica group. When a process on their way
ends, the last of them count as unheard, though they went out.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from broker.log.requests import Answer, RunAnswer
from trimq.message.record import Record

__all__ = ["LOSS_MS", "PATIENCE_MS", "Suspect", "TermTails", "Unheard"]

PATIENCE_MS: Final = 500
"""No client gives up a request on a living connection sooner (RocketMQ's wait for 3 s)."""
LOSS_MS: Final = 5_000
"""A client that lost its connection notices, and sends again, within so long after the answer went out."""
_KEPT_MS: Final = 10_000
"""Answers are remembered for at least so long after their entry was opened: until it is settled, and `LOSS_MS` more."""
_UNSETTLED_MS: Final = 60_000
_TAILS_MAX: Final = 64
_CUT_MAX: Final = 4_096
_ON_ITS_WAY_MS: Final = 250
"""An answer may take so long to its client. A leader that falls silent may have been cut off before."""


class Suspect(NamedTuple):
    """A stored message whose client may send it again."""

    position: int
    silent_ms: float
    """Until this time the client heard nothing of it; infinite: it will hear nothing any more."""

    def excuses(self, record: Record, born_ms: int, now_ms: int) -> bool:
        """Is it repeated by a send that its client made at `born_ms`? `record` is the stored one."""
        if self.silent_ms == math.inf:
            return True
        # By the client's own clock, which does not count what a request had to wait on its way here.
        between_ms = born_ms - record.born_ms
        if self.silent_ms >= now_ms:
            return max(between_ms, now_ms - record.store_ms) >= PATIENCE_MS
        return PATIENCE_MS <= between_ms <= self.silent_ms - record.store_ms


class TermTails:
    """The last entries of every earlier leader: those of which it is not known that their leader answered them.

    A leader answers an entry in the turn in which it learns that it is committed, before it tells any other replica.
    So an entry was answered when its own leader named it as committed: in the commit hint of a later entry, or to this
    replica while it followed. The answer also arrived if that leader's process ended, since its machine still sends
    what was written; a leader that was cut off may have lost its newest answers.
    """

    def __init__(self) -> None:
        self._term = 0
        self._answered_end = 0
        """Of the newest term: the position up to which its leader answered."""
        self._open: deque[tuple[int, int]] = deque()
        """Index and end of the entries after that position."""
        self._tails: deque[tuple[int, int]] = deque(maxlen=_TAILS_MAX)
        self._told: deque[tuple[int, int, int]] = deque()
        """When the leader's word reached this replica, with start and end of the entry: the newest ones."""
        self.relaying = range(0)
        """Positions that the leader before this replica answered last."""

    def applied(self, index: int, end: int, term: int, commit_hint: int, now_ms: int, *, led: bool) -> None:
        """An entry was applied. `led`: its own leader lives, and said that the entry is committed."""
        if term != self._term:
            self.close()
            self._term = term
        if led:
            told = self._told
            told.append((now_ms, self._answered_end, end))
            while now_ms - told[0][0] > _ON_ITS_WAY_MS:
                told.popleft()
            self._open.clear()
            self._answered_end = end
            return
        self._open.append((index, end))
        while self._open and self._open[0][0] <= commit_hint:
            self._answered_end = self._open.popleft()[1]

    def broke_off(self, heard_ms: int) -> None:
        """The leader fell silent: it was last heard at `heard_ms`."""
        late = [start for told_ms, start, _ in self._told if heard_ms - told_ms < _ON_ITS_WAY_MS]
        if late:
            self._tails.append((late[0], self._told[-1][2]))

    def succeeded(self, now_ms: int) -> None:
        """This replica is the next leader."""
        told = self._told
        self.relaying = range(told[0][1], told[-1][2]) if told and now_ms - told[-1][0] <= LOSS_MS else range(0)

    def close(self) -> None:
        """The newest leader is gone: what it has not answered it will not answer."""
        if self._open:
            end = self._open[-1][1]
            self._tails.append((self._answered_end, end))
            self._open.clear()
            self._answered_end = end

    def __contains__(self, position: int) -> bool:
        if self._open and self._answered_end <= position < self._open[-1][1]:
            return True
        return any(start <= position < end for start, end in self._tails)


_Range = tuple[int, int, Answer | RunAnswer]
"""Neighbouring records: first position, end, and the answer that says that they are stored."""


class _Entry(NamedTuple):
    position: int
    opened_ms: int
    ranges: list[_Range]


class Unheard:
    """What the clients of this term's messages, and of earlier terms' last ones, know. One per leadership."""

    def __init__(self, began: int, tails: TermTails, earlier: dict[int, list[int]]) -> None:
        self._began = began
        """Position of the term's first entry."""
        self._tails = tails
        self._earlier = earlier
        """Id key → positions before the newest one, of messages whose clients had not heard when the next came."""
        self._entries: list[_Entry] = []
        self._repeated: dict[int, Answer] = {}
        """Position → the answer to the newest repeat of its message."""
        self._cut: deque[range] = deque([tails.relaying], maxlen=_CUT_MAX)
        """Positions whose answers may have ended with the process that relayed them."""
        self._pruned_ms = 0

    def at_entry(self, position: int, now_ms: int) -> None:
        """The ranges that follow belong to an entry that begins here."""
        if self._entries and self._entries[-1].position == position:
            return  # opened before for a request that was refused
        if now_ms - self._pruned_ms >= 1_000:
            self._pruned_ms = now_ms
            self._prune(now_ms)
        self._entries.append(_Entry(position, now_ms, []))

    def add(self, first: int, end: int, answer: Answer | RunAnswer) -> None:
        """Records of the entry that grows, and their pending answers."""
        self._entries[-1].ranges.append((first, end, answer))

    def cut_off(self, through: Callable[[object], bool], now_ms: int) -> None:
        """A connection that relayed answers has ended; `through` says of an answer's `reply` whether it goes there."""
        self._cut.extend(
            range(first, end)
            for entry in self._entries
            for first, end, answer in entry.ranges
            if (answer.told_ms is None or now_ms - answer.told_ms <= _ON_ITS_WAY_MS) and through(answer.reply)
        )

    def suspects(self, key: int, newest: int, applied_end: int, now_ms: int, *, relayed: bool) -> list[Suspect]:
        """The messages with this id key that may be sent again, the oldest first."""
        found = [
            Suspect(position, silent_ms)
            for position in (*self._earlier.pop(key, ()), newest)
            if (silent_ms := self._silent_until(position, applied_end, now_ms, relayed))
        ]
        earlier = [each.position for each in found if each.position != newest]
        if earlier:
            self._earlier[key] = earlier
        return found

    def followed(self, key: int, newest: int) -> None:
        """Another message with the id is stored, though the client of the newest has not heard of that one."""
        self._earlier.setdefault(key, []).append(newest)

    def repeated(self, position: int, answer: Answer) -> None:
        """A repeat came: from now on its client waits for this message's answer."""
        self._repeated[position] = answer

    def _silent_until(self, position: int, applied_end: int, now_ms: int, relayed: bool) -> float:
        """See `Suspect.silent_ms`; 0: the client heard in time, or does not listen."""
        answer: Answer | RunAnswer | None = self._repeated.get(position)
        asked_ms = now_ms
        if answer is None:
            if relayed and self._is_cut(position):
                return math.inf
            if position < self._began:
                return math.inf if position >= applied_end or position in self._tails else 0
            entry = self._entry_at(position)
            if entry is None:
                return 0
            asked_ms = entry.opened_ms
            at = bisect_right(entry.ranges, position, key=_first_of)
            if not at or position >= entry.ranges[at - 1][1]:
                return 0
            answer = entry.ranges[at - 1][2]
        told_ms, reply = answer.told_ms, answer.reply
        if told_ms is None:
            return math.inf if reply.closed else now_ms
        if told_ms < 0 or answer.failed or (reply.lost and now_ms - told_ms <= LOSS_MS):
            return math.inf
        return told_ms if told_ms - asked_ms >= PATIENCE_MS else 0

    def _is_cut(self, position: int) -> bool:
        return any(position in each for each in self._cut)

    def _entry_at(self, position: int) -> _Entry | None:
        at = bisect_right(self._entries, position, key=_position_of)
        return self._entries[at - 1] if at else None

    def _prune(self, now_ms: int) -> None:
        """Forget what no client asks for any more."""
        entries, count = self._entries, 0
        for entry in entries:
            age_ms = now_ms - entry.opened_ms
            unsettled = any(answer.told_ms is None or answer.told_ms < 0 for _, _, answer in entry.ranges)
            if age_ms < (_UNSETTLED_MS if unsettled else _KEPT_MS):
                break
            count += 1
        if not count:
            return
        del entries[:count]
        gone = range(self._began, entries[0].position) if entries else range(self._began, 1 << 62)
        self._repeated = {at: each for at, each in self._repeated.items() if at not in gone or self._is_cut(at)}
        self._earlier = {key: each for key, each in self._earlier.items() if each[-1] not in gone}


def _position_of(entry: _Entry) -> int:
    return entry.position


def _first_of(each: _Range) -> int:
    return each[0]
