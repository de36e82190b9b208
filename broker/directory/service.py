"""The directory as a component: it lists the cluster, chooses the home, and serves requests and other components."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final

import trio
from msgspec import structs

from broker.auth.rights import INSPECT, OPEN
from broker.cluster.catalog_entries import Catalog
from broker.cluster.other_groups import OtherGroups
from broker.cluster.registration import Registration
from broker.config import BrokerConfig
from broker.directory.exchange import FIRST_PAUSE_S, HOME_WAIT_S, LONGEST_PAUSE_S, Exchange
from broker.directory.links import HOLD_S, Caller, Links
from broker.directory.messages import News, Poll, Report, TopicChange
from broker.directory.reports import OwnParts, one_page
from broker.directory.rules import after_change
from broker.directory.watching import Watcher
from broker.hooks import Component, leader_task
from broker.log.admission import Admission
from broker.metadata.accounts import Audited
from broker.metadata.catalog_versions import VERSIONS
from broker.metadata.directory import HEADER, UNRECORDED, Member, Name, Record, Versioned
from broker.metadata.ops import LEVEL_7
from broker.metadata.row_kinds import OTHER_GROUPS
from broker.metadata.topics import Origin
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.server.worker_pool import outside_pool
from trimq.remoting.listening import host_of
from trimq.wire.body.base import encode_body
from trimq.wire.body.catalog import ACCOUNT, TOPIC
from trimq.wire.body.group import DirectoryStatus
from trimq.wire.body.route import ClusterInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.reasons import Reason

__all__ = ["Directory"]

LEVEL: Final = LEVEL_7
"""Below it, an order might need a level that the replica group lacks."""


class Directory(Component):
    """One replica's part in the directory."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        registration: Registration,
        others: OtherGroups,
        catalog: Catalog,
        own: OwnParts,
        links: Links,
        rng: random.Random,
        may_serve: Callable[[], Awaitable[bool]],
    ) -> None:
        self._config = config
        self._group = config.broker_name
        self._admission = admission
        self._state = admission.state
        self._replicator = replicator
        self._access = access
        self._registration = registration
        self._others = others
        self._catalog = catalog
        self._own = own
        self._links = links
        self._rng = rng
        self._may_serve = may_serve
        self._watcher = Watcher(self._state)
        self._exchange: Exchange | None = None
        self._has_started = trio.Event()
        self._listed: dict[str, Collection[str]] = {}
        """The addresses of the cluster's replica groups, by a name server."""
        self._removed: set[str] = set()
        """The replica groups that were removed for good, and that no name server has listed since."""
        self._is_hurried = trio.Event()
        registration.other_groups = self._other_groups

    # --- the term

    @leader_task
    async def run_term(self) -> None:
        if self._registration.is_copy:
            return
        self._removed |= self._removed_during_a_rollback()
        topics = self._state.topics
        rows = self._state.rows.all(UNRECORDED).items()
        topics.spreading.update({topics.by_id[tid].name: Origin(origin) for tid, origin in rows if tid in topics.by_id})
        self._registration.directory_changed(topics.spreading)
        await self._may_serve()
        pause_s = FIRST_PAUSE_S
        while not self._takes_part:
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        exchange = Exchange(
            *(self._group, self._admission, self._replicator, self._access, self._catalog),
            *(self._own, self._watcher, self._links, self._rng),
            on_stored=self._registration.directory_changed,
            on_failure=self._hurry,
        )
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(exchange.run)
                self._exchange = exchange
                self._has_started.set()
                await self._watch_cluster(exchange)
        finally:
            self._exchange, self._has_started = None, trio.Event()

    @property
    def _takes_part(self) -> bool:
        return self._state.settings.feature_level >= LEVEL and not (self._access.locked or self._registration.is_copy)

    def _hurry(self) -> None:
        self._is_hurried.set()

    async def _watch_cluster(self, exchange: Exchange) -> None:
        pause_s, member = LONGEST_PAUSE_S, self._own.member()
        while True:
            self._is_hurried = trio.Event()
            if (info := await self._others.cluster()) is not None:
                self._note(info)
                known = dict.fromkeys(self._other_groups(), "")
                exchange.set_addresses(known | self._others.leaders_in(info))
                await exchange.has_asked.wait()
                if self._should_become_home(exchange):
                    await exchange.become_home(self._other_groups())
                foreign = [name for name, peer in exchange.peers.items() if peer.is_foreign]
                await exchange.home.list_groups(self._listed, set(self._removed), foreign)
            if member != (member := self._own.member()):
                exchange.announce()
            await self._store_spreading()
            await trio.sleep(FIRST_PAUSE_S)
            with trio.move_on_after(pause_s - FIRST_PAUSE_S):
                await self._is_hurried.wait()
            pause_s = 2 * FIRST_PAUSE_S if self._is_hurried.is_set() else min(2 * pause_s, LONGEST_PAUSE_S)

    async def _store_spreading(self) -> None:
        topics = self._admission.view.tables.topics
        found = {name: topic.tid for name in topics.spreading if (topic := topics.get(name.encode()))}
        for name in topics.spreading.keys() - found.keys():
            del topics.spreading[name]
        for tid in sorted(set(found.values()) ^ set(self._state.rows.keys(UNRECORDED))):
            await self._replicator.capacity()
            if (topic := self._admission.view.tables.topics.by_id.get(tid)) is not None:
                origin = topics.spreading.get(topic.name)
                self._admission.put_ops([UNRECORDED.put(tid, int(origin)) if origin else UNRECORDED.delete(tid)])

    def _note(self, info: ClusterInfo) -> None:
        groups = sorted((info.missing | info.brokerAddrTable).items())
        cluster = self._config.cluster_name
        self._listed = {name: list(each.brokerAddrs.values()) for name, each in groups if each.cluster == cluster}
        self._removed.update(info.removedGroups or (), (name for name, each in groups if each.cluster != cluster))
        self._removed.difference_update(self._listed, [self._group])

    def _should_become_home(self, exchange: Exchange) -> bool:
        """The first by name of the running replica groups founds the directory, and succeeds a home that has left."""
        header, running = exchange.copy.header, exchange.running_groups()
        active = [name for name, (_, member) in running.items() if not member.is_draining]
        if min(active or running) != self._group or exchange.home.is_here:
            return False
        if header is None:
            return bool(exchange.peers) and not any(copy for copy, _ in running.values())
        if header.home in running:
            return header.home not in active and bool(active)
        return header.home in self._removed or (
            header.home in exchange.peers and exchange.peers[header.home].is_foreign
        )

    def _other_groups(self) -> dict[str, Member]:
        """Return the cluster's other replica groups. Until there is a copy, they are those that 0.4 has recorded."""
        if (header := self._state.rows.single(HEADER)) is not None:
            groups: Mapping[str, Member] = header.groups
        else:
            earlier = self._state.rows.single(OTHER_GROUPS) or {}
            groups = {name: Member(address, is_foreign=True) for name, address in earlier.items()}
        gone = {self._group, *self._removed, *self._removed_during_a_rollback()}
        return {name: each for name, each in groups.items() if name not in gone}

    def _removed_during_a_rollback(self) -> set[str]:
        """Release 0.4 takes a removed replica group out of `OTHER_GROUPS`, which otherwise follows the header."""
        header, listed = self._state.rows.single(HEADER), self._state.rows.single(OTHER_GROUPS)
        return set() if header is None or listed is None else header.addresses(self._group).keys() - listed.keys()

    # --- for other components

    def status(self) -> DirectoryStatus | None:
        """Describe this replica's copy, if it has one."""
        if (header := self._state.rows.single(HEADER)) is None or not self._takes_part:
            return None
        unreported = len(self._exchange.reports.pending) if self._exchange is not None else 0
        return DirectoryStatus(
            home=header.home,
            generation=header.generation,
            revision=header.revision,
            unreported=unreported,
        )

    async def current(self) -> Exchange | None:
        """Return None unless this replica group is in a directory whose home lets it log in."""
        header = self._state.rows.single(HEADER)
        if header is None or self._group not in header.members or not self._takes_part:
            return None
        with trio.move_on_after(HOME_WAIT_S):
            await self._has_started.wait()
        if (exchange := self._exchange) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "the new leader is reading the directory: try again")
        home = exchange.peers.get(header.home)
        return None if home is not None and home.is_denied else exchange

    async def change_topic(self, change: TopicChange) -> int | None:
        """Have the home make a change, and wait until the running replica groups have carried it out.

        Returns its stamp, or None if there is no directory. Raises `Refused`. If the home is down, a change that
        changes nothing succeeds. A creation, or a change that names only other replica groups, returns None.
        """
        if not self._own.has_record(change.topic) or (exchange := await self.current()) is None:
            return None
        key, name = f"{self._rng.getrandbits(64):x}", (TOPIC, change.topic)
        exchange.reports.check(name)
        exchange.changes[key] = change
        exchange.announce()
        try:
            with outside_pool():
                await exchange.from_home(lambda: exchange.decision(key), is_needed=not change.is_auto)
        finally:
            del exchange.changes[key]
        if (decision := exchange.decision(key)) is None:
            return None if change.is_auto else self._without_home(exchange, change)
        if decision.refusal:
            raise Refused(ResponseCode.INVALID_PARAMETER, decision.refusal)
        await exchange.spread()
        return decision.stamp

    def _without_home(self, exchange: Exchange, change: TopicChange) -> int | None:
        header, record = exchange.copy.header, exchange.copy.get((TOPIC, change.topic))
        assert header is not None
        if change.groups is not None and header.home not in change.groups:
            return None  # the tool sends it to each of these
        if record.parts or change.groups is not None:
            if after_change(record, change, header.members, 0) == record:
                return header.stamp
        else:  # the home may have begun to spread it, so a repeat must not change it
            own = Record().with_part(self._group, self._own.get((TOPIC, change.topic)))
            if not own.parts or after_change(own, change, {self._group: Member()}, 0) == own:
                return None
        raise Refused(
            ResponseCode.SERVICE_NOT_AVAILABLE,
            f"a cluster-wide change of topic {change.topic} needs {header.home}, the home of the directory, which is "
            "down or cannot write: repair it, or make another replica group the home with trimq broker home",
            Reason.HOME_IS_DOWN.ext,
        )

    async def report(self, names: Sequence[Name]) -> None:
        """Wait briefly until the running replica groups know of a change to these records, unless the home is down."""
        if (exchange := self._exchange) is None or exchange.copy.header is None:
            return
        names = [
            *names,
            *(each for kind, name in names if kind == TOPIC for each in exchange.copy.subscriptions_to(name)),
        ]
        for name in names:
            exchange.reports.check(name)
        if not (waiting := [name for name in names if name in exchange.reports.pending]):
            return
        exchange.announce()
        with outside_pool():
            if await exchange.from_home(lambda: exchange.reports.pending.keys().isdisjoint(waiting)):
                await exchange.spread()

    async def adopt_subscriptions(self, group: str) -> None:
        """Take over a consumer group's subscriptions now. A new leader first waits briefly for the others' news."""
        if self._state.rows.single(HEADER) is None:
            return
        with trio.move_on_after(HOME_WAIT_S / 2):
            await self._has_started.wait()
            if self._exchange is not None:
                await self._exchange.has_asked.wait()
        if (exchange := self._exchange) is not None:
            await exchange.adopt(exchange.copy.subscriptions_of(group))

    # --- requests

    @route(RequestCode.POLL_DIRECTORY, pool="relay", right=OPEN)
    async def poll(self, request: Request) -> bytes:
        """Respond to another leader. With accounts, `Links.open` authenticates it."""
        if self._state.settings.feature_level < LEVEL or self._registration.is_copy:
            raise Refused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, f"the directory needs feature level {LEVEL}")
        began, poll = trio.current_time(), self._links.open(request).poll
        news = self._accounts(poll) if poll.accounts_after is not None else await self._news(poll)
        caller = self._links.open(request)  # its account may have been deleted meanwhile
        news = structs.replace(
            news, now_ms=self._admission.log_time(), held_ms=int(1000 * (trio.current_time() - began))
        )
        await self._audit(request, caller, news)
        return self._links.response(request, caller.login, news)

    async def _news(self, poll: Poll) -> News:
        if (exchange := self._exchange) is None:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "its new leader is not ready")
        if poll.records_after:
            page = exchange.copy.next_page(poll.records_after)
            return News(records=page.records, next_records=page.next)
        if poll.group not in exchange.peers or exchange.peers[poll.group].news is None:
            self._hurry_for(exchange, poll)
        await exchange.until(lambda: exchange.has_news_for(poll), HOLD_S)
        if exchange is not self._exchange:
            raise Refused(ResponseCode.SERVICE_NOT_AVAILABLE, "its leader has changed")
        return exchange.news(poll)

    def _hurry_for(self, exchange: Exchange, poll: Poll) -> None:
        """The first poll of a leader that does not respond here is a sign that it has become reachable."""
        if not poll.seen:
            self._hurry()
            if (peer := exchange.peers.get(poll.group)) is not None and not peer.is_denied:
                peer.pausing.cancel()

    def _accounts(self, poll: Poll) -> News:
        names = sorted(name for name in self._state.rows.keys(VERSIONS) if name[0] == ACCOUNT)
        later = [name for name in names if name[1] > (poll.accounts_after or "")]
        reports = one_page(Report(name, self._own.get(name)) for name in later)
        return News(reports=reports, next_reports=reports[-1].name[1] if len(reports) < len(later) else "")

    async def _audit(self, request: Request, caller: Caller, news: News) -> None:
        """Record it if an admin reads secrets, unless with the brokers' account or from a broker's machine."""
        parts = [(name, part) for name, record in news.records for part in record.parts.values()]
        offered = [*parts, *((each.name, each.part) for each in news.reports)]
        count = len(
            {name for name, part in offered if name[0] == ACCOUNT and isinstance(part, Versioned) and part.fields}
        )
        if not count or caller.login is None or caller.login == self._links.configured:
            return
        hosts = {host_of(address) for addresses in self._listed.values() for address in addresses}
        if host_of(request.reply.peer) not in hosts:
            what = f"read {count} accounts with their secrets"
            await self._admission.apply([Audited(caller.login.user, request.reply.peer, what)])

    @route(RequestCode.GET_CATALOG_PROBLEMS, right=INSPECT)
    async def problems(self, request: Request) -> bytes:
        """List the replica groups whose changes do not take effect here, each with the reason."""
        found: dict[str, str] = {}
        if (exchange := self._exchange) is not None:
            found = dict(exchange.adoption.problems.values())
            found |= {group: peer.problem for group, peer in exchange.peers.items() if peer.problem}
        return request.success(body=encode_body(found))

    @route(RequestCode.BECOME_HOME, destructive=True)
    async def become_home(self, request: Request) -> bytes:
        """Make this replica group the home, with the newest copy of the running ones. Respond with the former home."""
        if (exchange := await self.current()) is None or (header := exchange.copy.header) is None:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"{self._group} is in no directory: see trimq doctor")
        if self._own.member().is_draining:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"{self._group} is drained: choose another replica group")
        await exchange.has_asked.wait()
        if not exchange.home.is_here:
            await exchange.become_home({})
            await exchange.spread()
        return request.success({"former": header.home})

    @route(RequestCode.FORGET_GROUP, needs=Needs.NOTHING, destructive=True)
    async def forget_group(self, request: Request) -> bytes:
        """Pass the request on to the name servers, which know no accounts. The caller asks them for the effect."""
        name = request.ext.get("brokerName", "")
        await self._registration.send_to_all(Command(code=RequestCode.FORGET_GROUP, ext={"brokerName": name}))
        if name in self._other_groups():
            self._removed.add(name)
            self._hurry()
        return request.success()
