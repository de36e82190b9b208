"""The only writer of the directory."""

from __future__ import annotations

import logging
import random
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec import structs

from broker.directory.copy import Copy
from broker.directory.messages import PAGE_ITEMS, Decision, News
from broker.directory.rules import after_change, after_report
from broker.log.admission import Admission
from broker.log.requests import Refused
from broker.metadata.directory import Header, Member, Name, Record
from broker.slices import Sliced
from trimq.wire.body.catalog import TOPIC

__all__ = ["Home"]

log = logging.getLogger(__name__)

TIME_BITS: Final = 44
"""A stamp has the generation above these, so a successor's orders are later than whatever a former home writes."""


class Home:
    """One leader's changes to the directory. Except for `begin`, they do nothing unless its group is the home."""

    def __init__(self, group: str, admission: Admission, copy: Copy, rng: random.Random) -> None:
        self._group = group
        self._admission = admission
        self._copy = copy
        self._rng = rng
        self._epoch: str | None = None
        self.decisions: dict[str, dict[str, Decision]] = {}
        """By replica group, the decisions on the changes that it still lists."""

    @property
    def is_here(self) -> bool:
        return self._copy.header is not None and self._copy.header.home == self._group

    async def begin(self, groups: Mapping[str, Member]) -> None:
        """Become the home, of this replica group's copy or of a new directory with these groups."""
        async with self._copy.lock:
            known, now_ms = self._copy.header, self._admission.log_time()
            if known is None:
                header = Header(home=self._group, generation=1, since_ms=now_ms, groups=groups)
            else:
                header = structs.replace(known, home=self._group, generation=known.generation + 1, since_ms=now_ms)
            await self._copy.write(self._next(header), ())
        facts = {"broker": self._group, "former": known.home if known else ""}
        log.info("this replica group has become the home of the directory", extra=facts)

    async def take(self, group: str, news: News) -> bool:
        """Record a replica group's reports, and decide on its changes. Return False if this is not the home."""
        async with self._copy.lock:
            if (known := self._copy.header) is None or not self.is_here:
                return False
            member = structs.replace(news.member, address=known.groups.get(group, Member()).address)
            header = self._next(structs.replace(known, groups={**known.groups, group: member}))
            members, stamp, records = header.members, header.stamp, dict[Name, Record]()

            def current(name: Name) -> Record:
                return records[name] if name in records else self._copy.get(name)

            for report in news.reports:
                records[report.name] = after_report(current(report.name), group, report, members, stamp)
            earlier = self.decisions.get(group, {})
            decisions = {key: earlier[key] for key in news.changes if key in earlier}
            for key, change in news.changes.items():
                if key not in decisions:
                    name = TOPIC, change.topic
                    try:
                        records[name] = after_change(current(name), change, members, stamp)
                    except Refused as refusal:
                        decisions[key] = Decision(refusal=refusal.remark)
            changed = [(name, record) for name, record in records.items() if record != self._copy.get(name)]
            if changed or header.groups != known.groups:
                await self._copy.write(header, changed)
            else:
                header = known
            self.decisions[group] = dict.fromkeys(news.changes, Decision(header.stamp)) | decisions
            return True

    async def list_groups(
        self, listed: Mapping[str, Collection[str]], gone: Collection[str], foreign: Collection[str]
    ) -> None:
        """Record the replica groups that a name server lists, with their addresses. Others stay until they are gone."""
        if (header := self._copy.header) is None or not self.is_here:
            return
        if leaving := [name for name in header.members if name in gone or name in foreign]:
            await self._drop_parts(leaving)
        async with self._copy.lock:
            if (header := self._copy.header) is None or not self.is_here:
                return
            groups = {name: member for name, member in header.groups.items() if name not in gone}
            for name, addresses in listed.items():
                member = groups.get(name, Member(is_foreign=True))
                if name in leaving:
                    member = Member(member.address, is_foreign=True)
                if addresses and member.address not in addresses:
                    member = structs.replace(member, address=min(addresses))
                groups[name] = member
            if groups != header.groups:
                await self._copy.write(self._next(structs.replace(header, groups=groups)), ())

    async def _drop_parts(self, groups: Sequence[str]) -> None:
        names = [name async for name in Sliced(self._copy.names()) if self._copy.get(name).parts.keys() & groups]
        for start in range(0, len(names), PAGE_ITEMS):
            async with self._copy.lock:
                if (header := self._copy.header) is None or not self.is_here:
                    return
                records = {name: self._copy.get(name) for name in names[start : start + PAGE_ITEMS]}
                for group in groups:
                    records = {name: record.with_part(group, None) for name, record in records.items()}
                await self._copy.write(self._next(header), list(records.items()))

    def _next(self, header: Header) -> Header:
        """Return the header of the next revision. It begins an epoch unless this object has written the last one."""
        if header.epoch != self._epoch:
            self._epoch = f"{self._rng.getrandbits(64):x}"
            header = structs.replace(header, epoch=self._epoch, previous=(header.epoch, header.revision))
        stamp = max(header.stamp + 1, (header.generation << TIME_BITS) + self._admission.log_time())
        return structs.replace(header, revision=header.revision + 1, stamp=stamp)
