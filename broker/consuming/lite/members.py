"""The lite topic subscriptions of a consumer group's clients.

Subscriptions are stored in the log so that a new leader can deliver immediately, since RocketMQ's clients resend theirs
only every 30 s. The time of a client's last request is kept only in the leader's memory, but the silence of
clients that a leader inherits is logged (`broker.consuming.members.silence`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from typing import Final

import trio

from broker.consuming.lite.backlog import OPS_MAX, Subqueue
from broker.consuming.members.silence import Silence
from broker.log.admission import Admission
from broker.log.charging import lacks_room, lite_charges
from broker.log.requests import Refused
from broker.metadata.ops import Op
from broker.metadata.row_kinds import LITE_SILENCE, LITE_SUBSCRIPTIONS
from trimq.wire.body.quotas import Quota
from trimq.wire.codes import ResponseCode

__all__ = ["ConnectionCounts", "LiteMembers", "Member"]

SILENT_MS: Final = 180_000
"""A client that neither pops nor subscribes for this long loses its subscriptions."""
PER_CONNECTION_MAX: Final = 100_000
"""The limit on one connection's subscriptions, whichever consumer groups and client ids it names."""


class ConnectionCounts:
    """The number of subscriptions in all groups, by the address of the connection that changed their member last."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def add(self, peer: str, count: int) -> None:
        if total := self._counts.pop(peer, 0) + count:
            self._counts[peer] = total

    def check(self, peer: str, more: int) -> None:
        """Raise `Refused` unless a connection has room for more."""
        if more > 0 and self._counts.get(peer, 0) + more > PER_CONNECTION_MAX:
            raise Refused(
                ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
                f"a connection may have at most {PER_CONNECTION_MAX} subscriptions to lite topics: unsubscribe from "
                "some, or subscribe to all of a parent topic",
            )


@dataclass(slots=True, eq=False)
class Member:
    client_id: str
    seen_s: float
    names: set[str] = field(default_factory=set)
    ready: OrderedDict[Subqueue, None] = field(default_factory=OrderedDict)
    """The ready subqueues of the lite topics in `names`."""
    evicted: dict[str, None] = field(default_factory=dict)
    """The lite topics that another client has taken over, of which this client has not been notified yet."""
    consumed_ms: int = 0
    peer: str = ""
    """The connection that its subscriptions count for. Empty for an inherited member."""

    @property
    def silent_ms(self) -> int:
        return int((trio.current_time() - self.seen_s) * 1000)


class LiteMembers:
    """The members of one group, for one leader term. Methods that write raise the errors of `Admission.put_ops`."""

    def __init__(self, gid: int, admission: Admission, counts: ConnectionCounts) -> None:
        self._counts = counts
        self.by_id: dict[str, Member] = {}
        self._by_name: dict[str, list[Member]] = {}
        self._gid = gid
        self._admission = admission
        self._silence = Silence(admission, LITE_SILENCE, admission.view.tables.rows.of_group(LITE_SILENCE, gid))
        self._unseen: set[str] = set()
        """The inherited members that have made no request in this term."""

    def load(self) -> Iterator[None]:
        """Read the stored subscriptions, one for each step."""
        for _, name, client_id in self._admission.view.tables.rows.keys_of_group(LITE_SUBSCRIPTIONS, self._gid):
            if client_id not in self.by_id:
                silent_s = self._silence.seconds((self._gid, client_id))
                self.by_id[client_id] = Member(client_id, trio.current_time() - silent_s)
                self._unseen.add(client_id)
            self._note(self.by_id[client_id], name, subscribed=True)
            yield

    def seen(self, client_id: str) -> Member:
        """Record a request from a client, and return its member."""
        member = self.by_id.get(client_id)
        if member is None:
            member = self.by_id[client_id] = Member(client_id, 0.0)
        member.seen_s = trio.current_time()
        self._unseen.discard(client_id)
        return member

    def count_for(self, member: Member, peer: str, total: int) -> None:
        """Count a member for this connection. Raises `Refused` unless it may have `total` subscriptions there."""
        self._counts.add(member.peer, -len(member.names))
        self._counts.add(peer, len(member.names))
        member.peer = peer
        self._counts.check(peer, total - len(member.names))

    def close(self) -> None:
        """Stop counting the subscriptions, because the group is deleted."""
        for member in self.by_id.values():
            self._counts.add(member.peer, -len(member.names))
        self._counts = ConnectionCounts()  # a request may still be in progress

    def of(self, name: str) -> list[Member]:
        """Return the subscribers of a lite topic."""
        return list(self._by_name.get(name, ()))

    def subscribed(self, names: Iterable[str]) -> set[str]:
        """Return those of the lite topics that have a subscriber."""
        return set(filter(self._by_name.__contains__, names))

    def takeover(self, name: str) -> tuple[int, str]:
        """Return the time and the client id of a lite topic's standing takeover. Without one, the time is at most 1."""
        rows = self._admission.view.tables.rows
        keys = [(self._gid, name, member.client_id) for member in self.of(name)]
        return max(((rows.get(LITE_SUBSCRIPTIONS, key) or 0, key[2]) for key in keys), default=(0, ""))

    def on_ready(self, subqueue: Subqueue, ready: bool) -> None:
        for member in self._by_name.get(subqueue.name, ()):
            if ready:
                member.ready[subqueue] = None
            else:
                member.ready.pop(subqueue, None)

    def change(
        self, member: Member, names: Iterable[str], *, subscribed: bool, taken_ms: int = 0
    ) -> dict[Member, list[str]]:
        """Subscribe or unsubscribe, in one entry. Return the lite topics that other members have lost.

        `taken_ms` is the time of a takeover, which is stored even for a subscriber.
        """
        names = sorted(names)
        changed = [name for name in names if (name in member.names) != subscribed]
        added, removed = (
            (changed, self._lost_to(member, names if taken_ms else ())) if subscribed else ([], {member: changed})
        )
        self._counts.check(member.peer, len(added))
        ops: list[Op] = [
            LITE_SUBSCRIPTIONS.delete((self._gid, name, each.client_id)) for each in removed for name in removed[each]
        ]
        for name in names if taken_ms else added:
            ops.append(LITE_SUBSCRIPTIONS.put((self._gid, name, member.client_id), taken_ms or 1))
        if ops:
            growth = {member: len(added)} | {each: -len(lost) for each, lost in removed.items()}
            self._admission.put_ops([*ops, *self._charges(growth)])
        for each, lost in removed.items():
            for name in lost:
                self._note(each, name, subscribed=False)
        for name in added:
            self._note(member, name, subscribed=True)
        return removed if subscribed else {}

    def _lost_to(self, member: Member, taken: Iterable[str]) -> dict[Member, list[str]]:
        lost: dict[Member, list[str]] = {}
        for name in taken:
            for other in self._by_name.get(name, ()):
                if other is not member:
                    lost.setdefault(other, []).append(name)
        return lost

    def check_room(self, member: Member, more: int, taken: Iterable[str]) -> None:
        """Raise `OverQuota` unless the request's account may give a member this many more subscriptions.

        Those that are `taken` over free room only if the same account has paid for them.
        """
        if lacks_room(self._admission.view.tables, Quota.LITE_SUBSCRIPTIONS, len(member.names) + more):
            self._charges({member: more} | {each: -len(lost) for each, lost in self._lost_to(member, taken).items()})

    def _charges(self, growth: Mapping[Member, int]) -> Sequence[Op]:
        counts = {each.client_id: (len(each.names), len(each.names) + more) for each, more in growth.items()}
        return lite_charges(self._admission.view.tables, self._gid, counts)

    def _note(self, member: Member, name: str, *, subscribed: bool) -> None:
        self._counts.add(member.peer, 1 if subscribed else -1)
        if subscribed:
            member.names.add(name)
            member.evicted.pop(name, None)
            self._by_name.setdefault(name, []).append(member)
        else:
            member.names.remove(name)
            self._by_name[name].remove(member)
            if not self._by_name[name]:
                del self._by_name[name]

    def remove(self, member: Member) -> None:
        self.change(member, member.names, subscribed=False)
        member.ready.clear()
        self.by_id.pop(member.client_id, None)
        self._unseen.discard(member.client_id)

    @property
    def needs_sweep(self) -> bool:
        """Whether `log_silence` or `remove_silent` has anything to do."""
        return bool(self._unseen or self._silence.has_rows or self.silent())

    def log_silence(self) -> None:
        """Log for how long the inherited members have been silent. Called every few seconds."""
        self._silence.log((self._gid, client_id) for client_id in self._unseen)

    def silent(self) -> list[Member]:
        """Return the members that have been silent for too long."""
        return [member for member in self.by_id.values() if member.silent_ms > SILENT_MS]

    def remove_silent(self) -> None:
        """Remove silent members, until `OPS_MAX` subscriptions are deleted."""
        budget = OPS_MAX
        for member in self.silent():
            if len(member.names) > budget:
                self.change(member, nsmallest(budget, member.names), subscribed=False)
                member.ready = OrderedDict.fromkeys(ready for ready in member.ready if ready.name in member.names)
                return
            budget -= len(member.names)
            self.remove(member)
