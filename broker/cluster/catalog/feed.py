"""Tells other replica groups which accounts and consumer groups have changed since they last asked.

The journal lists every object once, and again for each change. It holds only names: a page has the objects as they are
now. A reader whose cursor is from another journal starts at the beginning.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from typing import Final

import msgspec
import trio

from broker.cluster.catalog import shared_accounts, shared_groups
from broker.cluster.catalog.entries import Catalog
from broker.log.charging import payer_of_group
from broker.metadata.catalog_versions import VERSIONS, Fields, Version
from broker.metadata.progress import Key
from broker.metadata.state import GroupState
from broker.metadata.subscriptions import SUBSCRIPTIONS
from trimq.wire.body.catalog import ACCOUNT, CONSUMER_GROUP, CatalogEntry

__all__ = ["Change", "ChangeFeed", "ChangePage"]

DELAY_S: Final = 1.0
"""The time that a tool or consumer gets to make its change in the other replica groups itself."""
PAGE_ITEMS: Final = 500
"""A page ends after about this many objects, fields and subscriptions."""
PAGE_SPAN: Final = 20_000
"""It also ends after this many items of the journal, including those that it skips."""
JOURNAL_SLACK: Final = 10_000
"""A journal is replaced once it has doubled and grown by this much."""


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """One replica group's copy of an account or consumer group."""

    kind: str
    name: str
    version: Version
    fields: Fields | None
    subscriptions: tuple[CatalogEntry, ...] = ()
    payer: str = ""
    """The account for whose quota a consumer group counts."""


class ChangePage(msgspec.Struct, frozen=True):
    changes: list[Change]
    cursor: str
    more: bool


class ChangeFeed:
    """The journal of one replica. It is kept only once another replica group has asked."""

    def __init__(self, state: GroupState, catalog: Catalog, rng: random.Random) -> None:
        self._state = state
        self.catalog = catalog
        self._rng = rng
        self._id = ""
        self._journal: list[Key] = []
        """Stored keys of `VERSIONS`, and the ids of consumer groups for their subscriptions."""
        self._times: list[float] = []
        """The time of each item that was appended to the initial list."""
        state.on_row_put.setdefault(VERSIONS.name, []).append(self._append)
        state.on_row_put.setdefault(SUBSCRIPTIONS.name, []).append(self._subscribed)
        state.on_restored.append(self._discard)

    def page(self, cursor: str, *, only_accounts: bool = False) -> ChangePage:
        """Return the changes after `cursor`. A reader of `only_accounts` also gets those of the last `DELAY_S`."""
        if not self._id:
            self._begin()
        journal_id, _, number = cursor.partition(" ")
        position = int(number) if journal_id == self._id and number.isdecimal() else 0
        end = len(self._journal)
        if not only_accounts:
            end -= len(self._times) - bisect_right(self._times, trio.current_time() - DELAY_S)
        changes: dict[Key, Change] = {}
        size, last = 0, min(end, position + PAGE_SPAN)
        while size < PAGE_ITEMS and position < last:
            key = self._journal[position]
            position += 1
            if key in changes or (only_accounts and not str(key).startswith(ACCOUNT)):
                continue
            size += 1
            if (change := self._export(key)) is not None:
                changes[key] = change
                size += len(change.subscriptions) + len(change.version.stamps)
        return ChangePage(list(changes.values()), f"{self._id} {position}", more=position < end)

    def _export(self, key: Key) -> Change | None:
        tables = self._state.tables
        if isinstance(key, int):
            group = tables.groups.by_id.get(key)
            if group is None or not (subscriptions := self.catalog.subscriptions_of(group)):
                return None
            return Change(CONSUMER_GROUP, group.name, *shared_groups.export(tables, group.name), tuple(subscriptions))
        kind, name = VERSIONS.decode_key(key)
        if kind == ACCOUNT:
            return Change(kind, name, *shared_accounts.export(tables, name))
        return Change(kind, name, *shared_groups.export(tables, name), payer=payer_of_group(tables, name))

    def _begin(self) -> None:
        self._id = f"{self._rng.getrandbits(64):x}"
        versions = self._state.progress.keys(VERSIONS.name, None)
        self._journal = [*versions, *self._state.groups.by_id]

    def _subscribed(self, key: Key) -> None:
        self._append(SUBSCRIPTIONS.decode_key(key)[0])

    def _append(self, key: Key) -> None:
        if not self._id:
            return
        self._journal.append(key)
        self._times.append(trio.current_time())
        if 2 * len(self._times) > len(self._journal) + JOURNAL_SLACK:
            self._discard()

    def _discard(self) -> None:
        self._id, self._journal, self._times = "", [], []
