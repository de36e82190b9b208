"""The progress table, which stores rows as ops 11 and 60 write them: a kind's name, a key and a value.

It does not interpret them. Other code declares, reads and writes rows through `rows.py`. The table is indexed by owner,
so that listing some rows never scans the others.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Container, Hashable, Mapping, Sequence
from typing import Any, TypeAlias

from broker.metadata.ops import Scalar
from broker.metadata.overlay import OverlayDict, Stamp
from broker.metadata.snapshot_encoding import Rows

__all__ = ["Key", "Owner", "Progress", "ProgressOverlay", "ProgressTable"]

Key: TypeAlias = int | str
Total: TypeAlias = tuple[str, str]
Owner: TypeAlias = Hashable
"""What a row is indexed under. All rows of a kind are listed under None."""


class ProgressTable:
    """The applied rows. `owners_of` returns the owners of a row, given its kind and key.

    `amounts_of` returns what a row adds to running totals, given its kind and value.
    """

    __slots__ = ("_index", "_totals", "amounts_of", "owners_of", "values")

    def __init__(
        self,
        owners_of: Callable[[str, Key], Sequence[Owner]],
        amounts_of: Callable[[str, Scalar | None], Mapping[Total, int]],
    ) -> None:
        self.amounts_of = amounts_of
        self._totals: dict[Total, int] = {}
        self.owners_of = owners_of
        self.values: dict[tuple[str, Key], Scalar] = {}
        """(kind, key) → value. Only this class changes it."""
        self._index: dict[Owner, dict[str, dict[Key, None]]] = {}
        """Owner → kind → keys, in the order of their insertion."""

    def get(self, kind: str, key: Key) -> Scalar | None:
        return self.values.get((kind, key))

    def keys(self, kind: str, owner: Owner) -> list[Key]:
        """Return the keys of one owner's rows of a kind."""
        return list(self._index.get(owner, {}).get(kind, ()))

    def owned_by(self, owner: Owner, but: Container[str] = ()) -> list[tuple[str, Key]]:
        """Return the kind and key of each row of an owner, except for the kinds in `but`."""
        return [(kind, key) for kind, keys in self._index.get(owner, {}).items() if kind not in but for key in keys]

    def all_owners(self) -> list[Owner]:
        """Return every owner that has a row."""
        return list(self._index)

    def put(self, kind: str, key: Key, value: Scalar) -> None:
        if (kind, key) not in self.values:
            kind = sys.intern(kind)  # each decoded op has a copy
            for owner in self.owners_of(kind, key):
                self._index.setdefault(owner, {}).setdefault(kind, {})[key] = None
        self._add(kind, self.values.get((kind, key)), -1)
        self._add(kind, value, 1)
        self.values[kind, key] = value

    def total(self, name: Total) -> int:
        return self._totals.get(name, 0)

    def _add(self, kind: str, value: Scalar | None, sign: int) -> None:
        for name, amount in self.amounts_of(kind, value).items():
            if total := self._totals.pop(name, 0) + sign * amount:
                self._totals[name] = total

    def delete(self, kind: str, key: Key) -> None:
        """Delete a row if it exists."""
        if (kind, key) not in self.values:
            return
        self._add(kind, self.values.pop((kind, key)), -1)
        for owner in set(self.owners_of(kind, key)):
            kinds = self._index[owner]
            del kinds[kind][key]
            if not kinds[kind]:
                del kinds[kind]
            if not kinds:
                del self._index[owner]

    def drop_owner(self, owner: Owner, but: Container[str] = ()) -> None:
        """Delete an owner's rows. Their keys are not parsed if it is the only owner, since there may be very many."""
        for kind, owned in list(self._index.get(owner, {}).items()):
            if kind in but:
                continue
            last, *others = owned
            if len(self.owners_of(kind, last)) > 2:
                for key in others:
                    self.delete(kind, key)
            else:
                for value, count in Counter([self.values[kind, key] for key in others]).items():
                    self._add(kind, value, -count)
                listed = self._index[None][kind]
                for key in others:
                    del self.values[kind, key], listed[key], owned[key]
            self.delete(kind, last)  # also removes the indexes that become empty

    def flat(self) -> dict[str, Any]:
        return {"values": dict(self.values)}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        return {"values": Rows((*key, value) for key, value in flat["values"].items())}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.values.clear()
        self._index.clear()
        self._totals.clear()
        for kind, key, value in data["values"]:
            self.put(kind, key, value)


class ProgressOverlay:
    """The applied rows with the leader's pending changes. The methods are those of `ProgressTable`."""

    __slots__ = ("_base", "values")

    def __init__(self, base: ProgressTable, stamp: Stamp) -> None:
        self._base = base
        self.values = OverlayDict(base.values, stamp)

    def get(self, kind: str, key: Key) -> Scalar | None:
        return self.values.find((kind, key))

    def keys(self, kind: str, owner: Owner) -> list[Key]:
        keys = self._base.keys(kind, owner)
        pending = [key for of, key in self.values.changed_keys() if of == kind]
        changed = [key for key in pending if owner in self._base.owners_of(kind, key)]
        if not changed:
            return keys
        return [key for key in dict.fromkeys(keys + changed) if (kind, key) in self.values]

    def drop_owner(self, owner: Owner, but: Container[str] = ()) -> None:
        stored = [row for row in self.values.stored_keys() if row[0] not in but]
        pending = [row for row in stored if owner in self._base.owners_of(*row)]
        self.values.delete_all(self._base.owned_by(owner, but) + pending)

    def all_owners(self) -> list[Owner]:
        return list(dict.fromkeys(owner for row in self.values for owner in self._base.owners_of(*row)))

    def total(self, name: Total) -> int:
        base, total = self._base, self._base.total(name)
        for kind, key in self.values.changed_keys():
            total += base.amounts_of(kind, self.get(kind, key)).get(name, 0)
            total -= base.amounts_of(kind, base.get(kind, key)).get(name, 0)
        return total

    def put(self, kind: str, key: Key, value: Scalar) -> None:
        self.values[kind, key] = value

    def delete(self, kind: str, key: Key) -> None:
        self.values.pop((kind, key), None)


Progress: TypeAlias = ProgressTable | ProgressOverlay
