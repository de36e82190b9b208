"""What one leader does for the directory during its term.

It polls every other leader. It takes over any copy that is newer than its own, so a change spreads without the home, a
former home learns of its successor, and a home that has lost entries gets them back. The home also records the reports
in the responses.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import structs

from broker.cluster.catalog_entries import Catalog
from broker.directory.adoption import Adoption, Offer
from broker.directory.copy import Copy, Page
from broker.directory.home import Home
from broker.directory.links import Links
from broker.directory.messages import PAGE_ITEMS, Decision, News, Poll, TopicChange
from broker.directory.reports import OwnParts, Reports
from broker.directory.watching import Watcher
from broker.log.admission import Admission
from broker.metadata.directory import Header, Member, Name
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from trimq.errors import Denied, Disconnected, TrimqError
from trimq.wire.body.catalog import TOPIC

__all__ = ["FIRST_PAUSE_S", "HOME_WAIT_S", "LONGEST_PAUSE_S", "Exchange", "Peer"]

log = logging.getLogger(__name__)

HOME_WAIT_S: Final = 2.0
"""How long anything waits for another replica group. It outlasts a failover, and clients time out after 3 s."""
FIRST_PAUSE_S: Final = 0.05
LONGEST_PAUSE_S: Final = 2.0
"""The bounds of the pause between two attempts to reach a replica group, and between two looks at the cluster."""


@dataclass(slots=True)
class Peer:
    """What the leader knows of another replica group."""

    address: str = ""
    news: News | None = None
    """Its last response, unless a poll has failed since."""
    failing_since: float | None = None
    is_foreign: bool = False
    is_denied: bool = False
    problem: str = ""
    """Why it cannot be read, if that has lasted for longer than a failover."""
    asking: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled when its address changes."""
    pausing: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled when another attempt is likely to succeed."""
    is_listed: bool = True

    @property
    def was_asked(self) -> bool:
        return self.news is not None or self.failing_since is not None


class Exchange:
    def __init__(
        self,
        group: str,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        catalog: Catalog,
        own: OwnParts,
        watcher: Watcher,
        links: Links,
        rng: random.Random,
        *,
        on_stored: Callable[[Collection[str]], None],
        on_failure: Callable[[], None],
    ) -> None:
        """`on_stored` gets the topics whose records have changed. `on_failure` is called when a poll begins to fail."""
        self._group = group
        self._admission = admission
        self._own = own
        self._watcher = watcher
        self._links = links
        self._on_stored = on_stored
        self._on_failure = on_failure
        self._token = f"{rng.getrandbits(64):x}"
        self.copy = Copy(group, admission, replicator, self._stored)
        self.reports = Reports(group, admission, own, self.copy, self._token)
        self.home = Home(group, admission, self.copy, rng)
        self.adoption = Adoption(admission, replicator, access, catalog, watcher.add_later)
        self.peers: dict[str, Peer] = {}
        self.changes: dict[str, TopicChange] = {}
        """By id, those that wait for the home's decision."""
        self.has_asked = trio.Event()
        """Set once the running replica groups have shown their copies. No change is made before that."""
        self._is_listed = False
        self._rereads = 0
        """Rises when the home's copy may lack reports that it has read."""
        self._stalled_at: Header | None = None
        """The copy as it was when a wait for the home last timed out."""
        self._news = 0
        self._progress = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self.copy.load()
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._compare)
            self._nursery.start_soon(self._take_own)
            task_status.started()
            await self.until(lambda: self._is_listed and all(each.was_asked for each in self.peers.values()))
            self.has_asked.set()

    # --- waiting

    @property
    def mark(self) -> str:
        """Changes whenever there are news for the other leaders."""
        return f"{self._token}.{self._news}"

    def announce(self) -> None:
        self._news += 1
        self._notify()

    def _notify(self) -> None:
        self._progress.set()
        self._progress = trio.Event()

    async def until(self, condition: Callable[[], object], timeout_s: float = HOME_WAIT_S) -> bool:
        """Wait for a condition on this object. Return whether it holds."""
        with trio.move_on_after(timeout_s):
            while not condition():
                await self._progress.wait()
        return bool(condition())

    async def from_home(self, condition: Callable[[], object], *, is_needed: bool = False) -> bool:
        """Like `until`, but do not wait for a home that has been down for longer than a failover.

        One that responds but cannot write is waited for once. Not so for `is_needed`, whose caller fails without it.
        """
        is_stalled = not is_needed and self.reports.pending and self._stalled_at == self.copy.header
        deadline = trio.current_time() + (0 if is_stalled else HOME_WAIT_S)
        while not condition():
            home = self.peers.get(self.copy.header.home) if self.copy.header else None
            since = math.inf if home is None or home.failing_since is None else home.failing_since
            with trio.move_on_at(min(deadline, since + HOME_WAIT_S)) as timeout:
                await self._progress.wait()
            if timeout.cancelled_caught:
                self._stalled_at = self.copy.header
                return bool(condition())
        return True

    def decision(self, key: str) -> Decision | None:
        """Return the home's decision on one of `changes`, once the copy has its effect."""
        if (header := self.copy.header) is None:
            return None
        decisions: Mapping[str, Decision] = self.home.decisions.get(self._group, {})
        if not self.home.is_here:
            home = self.peers.get(header.home)
            decisions = home.news.decisions if home is not None and home.news is not None else {}
        found = decisions.get(key)
        return found if found is not None and found.stamp <= header.stamp else None

    async def spread(self) -> None:
        """Wait until the running replica groups have this copy."""
        async with self.copy.lock:
            header = self.copy.header

        def is_behind(peer: Peer) -> bool:
            return header is not None and peer.news is not None and header.is_newer_than(peer.news.header)

        await self.until(lambda: not any(map(is_behind, self.peers.values())), HOME_WAIT_S / 4)

    # --- this replica group's news

    def has_news_for(self, poll: Poll) -> bool:
        return poll.seen != self.mark or self.reports.has_more(poll.reports_after)

    def news(self, poll: Poll) -> News:
        header = self.copy.header
        is_newer = header is not None and header.is_newer_than(poll.header)
        page = self.copy.first_page(poll.header) if is_newer else Page()
        return structs.replace(
            self._own_news(poll.reports_after),
            header=header,
            records=page.records,
            is_whole=page.is_whole,
            next_records=page.next,
            decisions=self.home.decisions.get(poll.group, {}),
        )

    def _own_news(self, reports_after: str) -> News:
        reports, after = self.reports.page(reports_after)
        changes = dict(self.changes)
        return News(mark=self.mark, member=self._own.member(), reports=reports, next_reports=after, changes=changes)

    def recheck(self, name: Name) -> None:
        """Compare a part with the copy soon."""
        self._watcher.add([name])

    def _stored(self, names: Collection[Name]) -> None:
        for name in names:
            self.reports.check(name)
        self._watcher.add(names)
        self._on_stored([name for kind, name in names if kind == TOPIC])
        self.announce()

    async def _compare(self) -> None:
        """Keep the tables up to date with the other replica groups' parts, and the reports with the tables."""
        await self.until(lambda: self.copy.header, math.inf)
        self._watcher.start(self.copy)
        try:
            names = list(dict.fromkeys([*await self._own.names(), *self.copy.names()]))
            while True:
                for start in range(0, len(names), PAGE_ITEMS):
                    await self._compare_page(names[start : start + PAGE_ITEMS])
                    await trio.lowlevel.checkpoint()
                names = await self._watcher.take()
        finally:
            self._watcher.stop()

    async def _compare_page(self, names: Sequence[Name]) -> None:
        for name in names:
            self.adoption.problems.pop(name, None)
        await self.adopt(names)
        for name in names:
            self.reports.check(name)
        if any(name in self.reports.pending for name in names):
            self.announce()
        else:
            self._notify()

    async def adopt(self, names: Sequence[Name]) -> None:
        """Take over the other replica groups' parts of these records."""
        parts = [(name, group, part) for name in names for group, part in self.copy.get(name).parts.items()]
        await self.adoption.adopt([offer for offer in parts if offer[1] != self._group])

    async def _take_own(self) -> None:
        await self.has_asked.wait()
        poll, rereads = self._links.poll_for(self._group), self._rereads
        while True:
            if rereads != self._rereads:
                poll, rereads = self._links.poll_for(self._group), self._rereads
            await self.until(lambda: self.home.is_here and self.has_news_for(poll), math.inf)  # noqa: B023
            news = self._own_news(poll.reports_after if rereads == self._rereads else "")
            await self._take(self._group, news)
            poll = structs.replace(poll, seen=news.mark, reports_after=news.next_reports)

    async def _take(self, group: str, news: News) -> None:
        known = self.home.decisions.get(group)
        if await self.home.take(group, news) and self.home.decisions[group].keys() - (known or {}).keys():
            self.announce()

    async def become_home(self, groups: Mapping[str, Member]) -> None:
        """The write runs in a task of its own, because a request's cancellation must not interrupt it."""
        done = trio.Event()

        async def begin() -> None:
            self._rereads += 1
            await self.home.begin(groups)
            done.set()

        self._nursery.start_soon(begin)
        await done.wait()

    # --- the other replica groups

    def set_addresses(self, addresses: Mapping[str, str]) -> None:
        """Poll these replica groups. One without a known leader keeps its address for as long as that responds."""
        for group in self.peers.keys() - addresses.keys():
            self.peers.pop(group).is_listed = False
        for group, address in addresses.items():
            if group not in self.peers:
                self.peers[group] = Peer(address)
                self._nursery.start_soon(self._follow, group, self.peers[group])
            peer = self.peers[group]
            if address != peer.address and (address or peer.news is None):
                peer.address = address
                peer.asking.cancel()
                peer.pausing.cancel()
        self._is_listed = True
        self._notify()

    async def _follow(self, group: str, peer: Peer) -> None:
        poll, rereads, pause_s = self._links.poll_for(group), self._rereads, FIRST_PAUSE_S
        while peer.is_listed:
            if rereads != self._rereads:
                poll, rereads = self._links.poll_for(group), self._rereads
            try:
                news = await self._ask(peer, structs.replace(poll, header=self.copy.header))
                if news is not None:
                    await self._take_copy(group, peer, news)
            except TrimqError as error:
                self._failed(group, peer, error)
            else:
                if news is not None:
                    await self._read(group, peer, news)
                    poll = structs.replace(poll, seen=news.mark, reports_after=news.next_reports)
                    pause_s = FIRST_PAUSE_S
                    continue
                self._failed(group, peer, None)
            poll = structs.replace(poll, seen="")
            with trio.move_on_after(pause_s) as peer.pausing:
                await trio.sleep_forever()
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _ask(self, peer: Peer, poll: Poll) -> News | None:
        while peer.address:
            with trio.CancelScope() as peer.asking:
                return await self._links.ask(peer.address, poll)
        raise Disconnected("it has no leader")

    async def _take_copy(self, group: str, peer: Peer, news: News) -> None:
        """Take over the peer's copy if it is newer. Another peer's may have been taken since the poll was sent."""
        async with self.copy.lock:
            header, known = news.header, self.copy.header
            if header is None or not header.is_newer_than(known):
                return
            if not (news.is_whole or (known is not None and header.continues(known))):
                raise Disconnected("the copies have changed meanwhile")
            listed, page = dict[Name, None](), news
            while True:
                await self.copy.store(page.records)
                listed |= dict.fromkeys(name for name, _ in page.records)
                if not page.next_records:
                    break
                more = await self._ask(
                    peer, structs.replace(self._links.poll_for(group), records_after=page.next_records)
                )
                if more is None:
                    raise Disconnected("it has stopped keeping the directory")
                page = more
            self._rereads += header.home == self._group
            await self.copy.finish(header, listed, is_whole=news.is_whole)

    async def _read(self, group: str, peer: Peer, news: News) -> None:
        offers: list[Offer] = [(each.name, group, each.part) for each in news.reports if each.part is not None]
        await self.adoption.adopt(offers)
        peer.news = structs.replace(news, records=(), reports=())
        peer.failing_since, peer.is_foreign, peer.is_denied, peer.problem = None, False, False, ""
        self._notify()
        if self.home.is_here and peer.is_listed:
            await self.has_asked.wait()
            await self._take(group, news)

    def _failed(self, group: str, peer: Peer, error: TrimqError | None) -> None:
        """Without an error, the replica group has responded that it keeps no directory."""
        now = trio.current_time()
        if peer.failing_since is None:
            peer.failing_since = now
            self._on_failure()
        peer.news, peer.is_foreign, peer.is_denied = None, error is None, isinstance(error, Denied)
        is_lasting = error is not None and peer.address and now - peer.failing_since > HOME_WAIT_S
        problem = error.message if error is not None and is_lasting else ""
        if problem and problem != peer.problem:
            log.warning("cannot follow another replica group's changes", extra={"from": group, "reason": problem})
        peer.problem = problem
        self._notify()

    def running_groups(self) -> dict[str, tuple[Header | None, Member]]:
        """Return the copy and the state of this replica group, and of each other that responds."""
        others = {name: (peer.news.header, peer.news.member) for name, peer in self.peers.items() if peer.news}
        return {self._group: (self.copy.header, self._own.member()), **others}
