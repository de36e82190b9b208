"""The members of consumer groups and queue locks, derived from ops 9 and 10.

**Members.** Heartbeats show which clients are connected (`broker.metadata.clients`). The log stores the set as well, so
that a new leader can return consumer lists at once, and no consumer takes a queue that has an owner.

**Queue locks** of ordered consumers have two parts. `Locks` holds the owner of each queue. It is derived from op 10, so
every replica has it. `LockLeases` holds the expiry times, on the leader only. Renewals are not logged, and a new leader
gives every existing owner a full lease, less the time for which earlier leaders have waited for it in vain. So a
failover never gives a queue to a second consumer while the first still trusts its lock.

As in RocketMQ (codes 41 and 42), the key is consumer group + queue and the owner is a client id. A lock expires 60 s
after the last lock request. Clients renew every 20 s and trust their lock for 30 s.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping
from typing import Any, NamedTuple

from broker.metadata.places import Place, PlaceIndex

__all__ = ["GONE_S", "LEASE_S", "LockLeases", "LockResult", "Locks", "Members"]

LEASE_S = 60.0
GONE_S = 35.0
"""An owner that left its consumer group, or died, keeps its lock for this long after its last lock request.

It may be alive but partitioned, in which case it trusts the lock for 30 s. This is shorter than the lease, so that a
crashed consumer delays its successor less. The native C++ client 2.1.0.3 always crashes during its shutdown.
"""


class Members:
    """Consumer group id → client ids, sorted."""

    __slots__ = ("sets",)

    def __init__(self, sets: MutableMapping[int, tuple[str, ...]] | None = None) -> None:
        self.sets: MutableMapping[int, tuple[str, ...]] = {} if sets is None else sets

    def get(self, gid: int) -> tuple[str, ...]:
        return self.sets.get(gid, ())

    def all(self) -> Iterable[tuple[int, tuple[str, ...]]]:
        return self.sets.items()

    def put(self, gid: int, clients: Iterable[str]) -> None:
        """Replace the member set. An empty set is removed."""
        members = tuple(sorted(clients))
        if members:
            self.sets[gid] = members
        else:
            self.sets.pop(gid, None)

    def drop_group(self, gid: int) -> None:
        self.sets.pop(gid, None)

    def flat(self) -> dict[str, Any]:
        return {"sets": dict(self.sets)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {"sets": {gid: list(members) for gid, members in flat["sets"].items()}}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.sets.clear()
        for gid, members in data["sets"].items():
            self.put(gid, members)


class Locks:
    """(consumer group id, queue key) → client id of the owner."""

    __slots__ = ("_base", "_index", "owners")

    def __init__(self, owners: MutableMapping[Place, str] | None = None, base: Locks | None = None) -> None:
        """In the leader's view, `owners` is an overlay of those of `base`."""
        self.owners: MutableMapping[Place, str] = {} if owners is None else owners
        self._base = base
        self._index = PlaceIndex()

    def _indexes(self) -> list[PlaceIndex]:
        return [self._index] if self._base is None else [self._base._index, self._index]

    def owner(self, gid: int, key: int) -> str | None:
        return self.owners.get((gid, key))

    def all(self) -> Iterable[tuple[tuple[int, int], str]]:
        return self.owners.items()

    def held(self, gid: int) -> bool:
        """Return whether a member of the consumer group owns a queue, which means that it consumes in order."""
        return any(place in self.owners for index in self._indexes() for place in index.by_group.get(gid))

    def put(self, gid: int, client: str, keys: Iterable[int]) -> None:
        """Make `client` the owner of the queues, or free them if it is ""."""
        for key in keys:
            if client:
                self.owners[gid, key] = client
                self._index.add((gid, key))
            else:
                self._free([(gid, key)])

    def _free(self, places: Iterable[Place]) -> None:
        for place in places:
            self.owners.pop(place, None)
            self._index.discard(place)

    def drop_topic(self, tid: int) -> None:
        for index in self._indexes():
            self._free(index.by_topic.get(tid))

    def drop_group(self, gid: int) -> None:
        for index in self._indexes():
            self._free(index.by_group.get(gid))

    def flat(self) -> dict[str, Any]:
        return {"owners": dict(self.owners)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {"owners": [[gid, key, client] for (gid, key), client in flat["owners"].items()]}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.owners.clear()
        for gid, key, client in data["owners"]:
            self.owners[gid, key] = client
        self._index = PlaceIndex(self.owners)


class LockResult(NamedTuple):
    """The result of a lock request. `granted` takes effect once its subset `changed` is applied from the log."""

    granted: list[int]
    changed: list[int]
    """Queues whose owner changes. They must be written as op 10 before the response is sent."""


class LockLeases:
    """The leader's expiry times for a table of lock owners. `now` is in monotonic seconds."""

    def __init__(self, locks: Locks, now: float, silent_s: Mapping[tuple[int, str], float] | None = None) -> None:
        """`silent_s` holds the owners' silence under earlier leaders, by consumer group id and client id."""
        self._locks = locks
        """The leader's view, so that grants in flight count."""
        self._leases: dict[tuple[int, int], tuple[str, float]] = {}
        """The client and expiry time of each lease. A lease counts only once the log has that owner."""
        self._began = now
        self._silent_s = silent_s or {}

    def lock(
        self, gid: int, client: str, keys: Iterable[int], now: float, *, gone: Callable[[str], bool] = lambda _: False
    ) -> LockResult:
        """Grant or renew the locks that are free, expired or already held by `client`.

        `gone` returns whether an owner has left the consumer group. Its lock then expires after `GONE_S`, when the
        owner no longer trusts it, instead of after the full lease.
        """
        granted, changed = [], []
        for key in keys:
            owner = self._locks.owner(gid, key)
            if owner is not None and owner != client:
                deadline = self.deadline(gid, key)
                if now < deadline and not (now >= deadline - LEASE_S + GONE_S and gone(owner)):
                    continue
            granted.append(key)
            if owner != client:
                changed.append(key)
            self._leases[gid, key] = (client, now + LEASE_S)
        return LockResult(granted, changed)

    def inherit(self, gid: int, key: int, client: str, now: float) -> None:
        """Give a full lease to the owner of a logical queue that has moved here from another replica group."""
        self._leases[gid, key] = (client, now + LEASE_S)

    def unlock(self, gid: int, client: str, keys: Iterable[int]) -> list[int]:
        """Release the queues that `client` owns and return them, to be written as op 10 with an empty owner."""
        freed = [key for key in keys if self._locks.owner(gid, key) == client]
        for key in freed:
            self._leases.pop((gid, key), None)
        return freed

    def deadline(self, gid: int, key: int) -> float:
        """Return when a lock expires. An owner inherited from the log has what its silence has left of a lease."""
        owner = self._locks.owner(gid, key) or ""
        client, until = self._leases.get((gid, key), (None, 0.0))
        if client == owner:
            return until
        return self._began + LEASE_S - self._silent_s.get((gid, owner), 0.0)

    def expired(self, now: float) -> dict[int, list[int]]:
        """Return the expired locks as consumer group id → queue keys, to be freed by op 10."""
        over: dict[int, list[int]] = {}
        for (gid, key), _ in self._locks.all():
            if now >= self.deadline(gid, key):
                over.setdefault(gid, []).append(key)
                self._leases.pop((gid, key), None)
        return over
