"""This replica group's copy of the directory: writing it with the effect of its orders, and listing it for others.

A copy has every change up to its header's revision, and perhaps later ones.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

import trio

from broker.directory.messages import PAGE_BYTES, PAGE_ITEMS
from broker.directory.rules import after_orders
from broker.index import Index
from broker.log.admission import Admission
from broker.log.charging import charged_to, with_charges
from broker.log.requests import Refused
from broker.metadata.directory import HEADER, OWNER, RECORDS, Header, Name, Record, Share
from broker.metadata.ops import Op
from broker.metadata.row_kinds import OTHER_GROUPS
from broker.metadata.tables import Tables
from broker.replication.replicator import RaftReplicator
from broker.slices import Sliced
from broker.topics.keys import route_flags
from trimq.message.keys import pins_keys
from trimq.wire.body.catalog import SUBSCRIPTION, TOPIC
from trimq.wire.codes import ResponseCode

__all__ = ["Copy", "Page", "own_share"]

log = logging.getLogger(__name__)

JOURNAL_MAX: Final = 20_000
"""A reader that lacks more changes than this, or some from before this term, gets all records."""
LISTINGS_MAX: Final = 16


class Page(NamedTuple):
    records: tuple[tuple[Name, Record], ...] = ()
    next: str = ""
    is_whole: bool = False


def own_share(tables: Tables, name: str) -> Share | None:
    """Return a topic as this replica group has it."""
    topic = tables.topics.get(name.encode())
    if topic is None:
        return None
    return Share(
        *(topic.read_queues, topic.write_queues, topic.perm, topic.filter_type, topic.sys_flag, topic.order),
        attributes=dict(topic.attributes),
        renumbers=topic.renumbers,
        pins_keys=pins_keys(route_flags(tables, topic)),
    )


class Copy:
    """The copy as this leader keeps it. Its writer must hold `lock`. After any error in a write, make a new one."""

    def __init__(
        self, group: str, admission: Admission, replicator: RaftReplicator, changed: Callable[[Collection[Name]], None]
    ) -> None:
        """`changed` is called with the names of the records that were written, once they are applied."""
        self._group = group
        self._admission = admission
        self._replicator = replicator
        self._changed = changed
        self._rows = admission.state.rows
        self.lock = trio.Lock()
        self.header = self._rows.single(HEADER)
        self._journal: deque[tuple[int, Name]] = deque()
        self._floor = self.header.revision if self.header else 0
        """The journal has the changes after this revision."""
        self._listings: dict[str, list[Name]] = {}
        """The names that each reader is paging through."""
        self._listed = 0
        self._subscriptions: Index[str, Name] = Index()

    async def load(self) -> None:
        async for name in Sliced(self._admission.state.progress.keys(RECORDS.name, None)):
            self._index(RECORDS.decode_key(name), is_stored=True)

    # --- reading

    def get(self, name: Name) -> Record:
        return self._rows.get(RECORDS, name) or Record()

    def names(self) -> Iterable[Name]:
        return self._rows.keys(RECORDS)

    def subscriptions_of(self, group: str) -> list[Name]:
        return self._subscriptions.get(group + " ")

    def subscriptions_to(self, topic: str) -> list[Name]:
        return self._subscriptions.get(" " + topic)

    def seen(self, record: Record) -> int:
        """Return the stamp up to which the orders for a stored record have been carried out."""
        return max(self.header.stamp if self.header else 0, record.last_order(self._group))

    def first_page(self, known: Header | None) -> Page:
        """List the records in which an older copy may differ from this one."""
        assert self.header is not None
        is_whole = known is None or not self.header.continues(known) or known.revision < self._floor
        if known is None or is_whole:
            return self._page("", list(self.names()), 0)._replace(is_whole=True)
        names: dict[Name, None] = {}
        for revision, name in reversed(self._journal):
            if revision <= known.revision:
                break
            names[name] = None
        return self._page("", list(reversed(names)), 0)

    def next_page(self, after: str) -> Page:
        """Continue a listing. Raises `Refused` if it has been dropped."""
        listing, _, start = after.partition(" ")
        if listing not in self._listings or not start.isdecimal():
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "the listing has expired: start again")
        return self._page(listing, self._listings.pop(listing), int(start))

    def _page(self, listing: str, names: list[Name], start: int) -> Page:
        table, size, records = self._admission.state.progress, 0, list[tuple[Name, Record]]()
        for name in names[start : start + PAGE_ITEMS]:
            records.append((name, self.get(name)))
            stored = table.get(RECORDS.name, RECORDS.encode_key(name))
            size += len(stored) if isinstance(stored, bytes) else 0
            if size >= PAGE_BYTES:
                break
        if start + len(records) >= len(names):
            return Page(tuple(records))
        if not listing:
            self._listed += 1
            listing = f"{self._replicator.role.term}.{self._listed}"
        self._listings[listing] = names
        if len(self._listings) > LISTINGS_MAX:
            del self._listings[next(iter(self._listings))]
        return Page(tuple(records), f"{listing} {start + len(records)}")

    # --- writing

    async def store(self, records: Sequence[tuple[Name, Record]]) -> None:
        """Store records of a newer copy, each in one entry with the effect of its orders."""
        changed = [(name, record) for name, record in records if record != self.get(name)]
        for name, record in changed:
            await self._replicator.capacity()
            try:
                self._admission.put_ops(self._ops(name, record))
            except Refused as refusal:
                log.warning("cannot store a record", extra={"record": " ".join(name), "error": refusal.remark})
            self._index(name, is_stored=bool(record.parts))
        if changed:
            await self._admission.settle()
            self._changed([name for name, _ in changed])

    async def finish(self, header: Header, listed: Collection[Name], *, is_whole: bool) -> None:
        """Become the copy whose records have been stored."""
        if is_whole:
            await self.store([(name, Record()) async for name in Sliced(self.names()) if name not in listed])
        await self._admission.apply(self._header_ops(header))
        if is_whole:
            self._journal.clear()
            self._floor = header.revision
        self._advance(header, () if is_whole else listed)

    async def write(self, header: Header, records: Sequence[tuple[Name, Record]]) -> None:
        """Write the home's next revision. Its header goes first: after an interruption, readers get all records."""
        await self._replicator.capacity()
        self._admission.put_ops(self._header_ops(header))
        await self.store(records)
        await self._admission.settle()
        self._advance(header, [name for name, _ in records])

    def _header_ops(self, header: Header) -> list[Op]:
        ops: list[Op] = [HEADER.put(header)]
        if self._rows.single(OWNER) != self._group:
            ops.append(OWNER.put(self._group))
        if self._rows.single(OTHER_GROUPS) != (addresses := header.addresses(self._group)):
            ops.append(OTHER_GROUPS.put(addresses))
        return ops

    def _ops(self, name: Name, record: Record) -> list[Op]:
        if not record.parts:
            return [RECORDS.delete(name)]
        return [RECORDS.put(name, record), *(self._order_ops(name[1], record) if name[0] == TOPIC else ())]

    def _order_ops(self, topic: str, record: Record) -> Sequence[Op]:
        """A first copy has no orders for this replica group. Any with its name were for an earlier log."""
        if self.header is None:
            return ()
        tables = self._admission.view.tables
        own = own_share(tables, topic)
        share = after_orders(own, record, self._group, self.seen(self.get((TOPIC, topic))))
        if share is None or share == own:
            return ()
        try:
            put = self._admission.topic_op(
                topic,
                read_queues=share.read_queues,
                write_queues=share.write_queues,
                perm=share.perm,
                filter_type=share.filter_type,
                sys_flag=share.sys_flag,
                order=share.order,
                attributes=share.attributes,
            )
            with charged_to(tables.accounts.by_name.get(record.payer)):
                return with_charges(tables, [put])
        except Refused as refusal:
            log.warning("a cluster-wide change of a topic is refused", extra={"topic": topic, "error": refusal.remark})
            return ()

    def _advance(self, header: Header, names: Iterable[Name]) -> None:
        self.header = header
        self._journal.extend((header.revision, name) for name in names)
        while len(self._journal) > JOURNAL_MAX:
            self._floor = self._journal.popleft()[0]
        self._changed(())

    def _index(self, name: Name, *, is_stored: bool) -> None:
        if name[0] == SUBSCRIPTION:
            group, _, topic = name[1].partition(" ")
            for key in group + " ", " " + topic:
                (self._subscriptions.add if is_stored else self._subscriptions.discard)(key, name)
