"""What everything of one client shares: connections, routes, memberships.

One `Instance` per `trimq.connect`, whatever number of producers and consumers; to the brokers it is one client id. It
tells all of them every 30 s, and at once when that changes, which groups it belongs to.

Calls that only a leader can answer go through `call`: it follows leader hints, at most three hops, then waits a little
and asks the name server again, until the one deadline of the call.

The instance knows none of the features above it (transactions, request and reply, what operators ask): a feature is
made by `Instance.feature` when it is first used, and registers with `serve` for what brokers ask of it.

A `Link` is a connection to a broker: what is at the other end, and whether it still lives.
On each new connection HELLO goes first. A broker of ours answers with what it can do; Apache's answer that they do
not know it, and then nothing of ours is ever sent to them. A frozen process keeps its connections, so those with
requests in flight are asked for a sign of life each second and closed when there is none.
"""

from __future__ import annotations

import random
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

import anyio
import anyio.abc

from trimq.client.filter_conflicts import ConflictReport, FilterConflicts
from trimq.client.routes import GroupView, NameServers, Routes, split_addresses
from trimq.client.timing import Backoff, deadline_for, open_background
from trimq.client.tracing import Tracer
from trimq.env import Clock, Network
from trimq.errors import BrokerError, Busy, Denied, Disconnected, NoRoute, TrimqError
from trimq.logs import library_log
from trimq.remoting.address_page import REFRESH_S, fetch_addresses
from trimq.remoting.client import SCHEMES, ClientConnection, RemotingClient, open_remoting_client
from trimq.wire.body.base import decode_body
from trimq.wire.body.group import Hello
from trimq.wire.body.heartbeat import ConsumerData, HeartbeatData, ProducerData
from trimq.wire.codes import VERSION_5, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.client import LeaderHint, NotifyIdsChangedHeader, UnregisterClientHeader
from trimq.wire.paging import all_pages, starts_paging
from trimq.wire.signature import Credentials

__all__ = ["Consuming", "Instance", "Link", "Links", "open_instance", "refusal"]

log = library_log(__name__)


HELLO_S = 1.0
"""A server that does not answer HELLO in this time is frozen or gone."""

PING_S = 1.0
"""A connection with requests in flight is asked for a sign of life this often (brokers of ours only)."""

DEAD_S = 3.0
"""One that gives none for so long is closed."""


@dataclass(frozen=True, slots=True)
class Link:
    """An open connection to a broker, and what that broker can do."""

    addr: str
    channel: ClientConnection
    is_trimq: bool
    """It answered HELLO: sequences, leader fields and our codes are understood."""
    timers: bool = True
    """It can deliver at any time, or refuses to; Apache's before 5.0 overlook the wish and deliver at once."""


@dataclass(slots=True)
class _Greeting:
    """A connection that is being made: its failure is that of all who wait for it, or each would try for himself."""

    done: anyio.Event = field(default_factory=anyio.Event)
    failure: str | None = None


class Links:
    """One link per address, opened when first needed. `introduce` is called with each new one."""

    def __init__(self, remoting: RemotingClient, client_id: str, introduce: Callable[[Link], None]) -> None:
        self._remoting = remoting
        self._client_id = client_id
        self._introduce = introduce
        self._links: dict[str, Link] = {}
        self._greeting: dict[str, _Greeting] = {}
        self._pinged: dict[str, float] = {}
        """Address to the time of a ping that has no answer yet."""

    @property
    def all(self) -> tuple[Link, ...]:
        """The links that are open now."""
        return tuple(link for link in self._links.values() if not link.channel.closed)

    def open(self, addr: str) -> Link | None:
        """The link to this address if it is open now."""
        link = self._links.get(addr)
        return None if link is None or link.channel.closed else link

    async def get(self, addr: str) -> Link:
        """An open link to a broker; on a new connection HELLO goes first. Raises `Disconnected`."""
        while True:
            link = self.open(addr)
            if link is not None:
                return link
            greeting = self._greeting.get(addr)
            if greeting is None:
                return await self._greet(addr)
            await greeting.done.wait()
            if greeting.failure is not None:
                raise Disconnected(greeting.failure)

    async def _greet(self, addr: str) -> Link:
        greeting = self._greeting[addr] = _Greeting()
        try:
            channel = await self._remoting.channel(addr)
            hello = Command(code=RequestCode.HELLO, body=Hello.of_trimq(self._client_id).to_json())
            try:
                with anyio.fail_after(HELLO_S):
                    response = await channel.invoke(hello)
            except TimeoutError as error:
                channel.close(f"{addr} did not answer HELLO within {HELLO_S:g} s")
                raise Disconnected(channel.close_reason) from error
            ours = response.code == ResponseCode.SUCCESS and "sequences" in Hello.from_json(response.body).features
            link = self._links[addr] = Link(addr, channel, ours, ours or response.version >= VERSION_5)
            self._introduce(link)
            return link
        except Disconnected as error:
            greeting.failure = error.message
            raise
        finally:
            del self._greeting[addr]
            greeting.done.set()

    async def run(self) -> None:
        """Close connections that have gone silent, so that whoever waits on them goes elsewhere; until cancelled."""
        while True:
            await anyio.sleep(PING_S)
            now = anyio.current_time()
            for addr, link in list(self._links.items()):
                if link.channel.closed:
                    del self._links[addr]
                    self._pinged.pop(addr, None)
                elif (since := self._pinged.get(addr)) is None:
                    if link.is_trimq and link.channel.in_flight:
                        self._ping(link, now)
                elif now - since >= DEAD_S:
                    del self._pinged[addr]
                    log.info("silent broker left", extra={"addr": addr})
                    link.channel.close(f"{addr} gives no sign of life")

    def _ping(self, link: Link, now: float) -> None:
        command = Command(code=RequestCode.HELLO, body=Hello.of_trimq(self._client_id).to_json())
        command.opaque = link.channel.next_opaque()
        self._pinged[link.addr] = now
        link.channel.submit(link.channel.request(command), command.opaque, lambda _reply: self._alive(link.addr))

    def _alive(self, addr: str) -> None:
        self._pinged.pop(addr, None)


Feature = TypeVar("Feature")

HEARTBEAT_S = 30.0

ATTEMPT_S = 3.0
"""One attempt of a call that is not held on purpose; then another replica is asked."""

HOPS_MAX = 3
"""Leader hints followed, or replicas tried, before waiting."""

NOT_NOW = frozenset(
    {
        ResponseCode.SERVICE_NOT_AVAILABLE,
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.NOT_STORED,
        ResponseCode.OUTCOME_UNKNOWN,
        ResponseCode.GO_AWAY,
        ResponseCode.FLOW_CONTROL,
    }
)
"""Answers that ask for another attempt of a call that may be repeated."""


class Consuming(Protocol):
    """A consumer, as the instance sees it."""

    group: str

    def _heartbeat_data(self) -> ConsumerData: ...

    def _ids_changed(self) -> None:
        """The members of the group changed (a broker's notice, code 40)."""
        ...


class Instance:
    """See the module docstring. Made by `open_instance`."""

    def __init__(
        self,
        namesrv: tuple[str, ...],
        remoting: RemotingClient,
        clock: Clock,
        rng: random.Random,
        tasks: anyio.abc.TaskGroup,
        client_id: str,
        default_timeout: float,
    ) -> None:
        self.client_id = client_id
        self.clock = clock
        self.rng = rng
        self.tasks = tasks
        self.default_timeout = default_timeout
        self.tracer: Tracer | None = None
        """Where sends and deliveries are traced to; set before anything is opened."""
        self.remoting = remoting
        self.namesrv = NameServers(namesrv, remoting, rng)
        self.routes = Routes(self.namesrv, rng, self._new_group)
        self.links = Links(remoting, client_id, self._introduce)
        self._ours: dict[str, bool] = {}
        """Replica group to whether its brokers are ours, once one of them said so."""
        self._producers: dict[str, int] = {}
        self._consumers: list[Consuming] = []
        self._heartbeat_due = anyio.Event()
        self._unwelcome: Denied | None = None
        self._conflicts = FilterConflicts()
        self._served: dict[int, Callable[[str, Command], Command | None]] = {}
        self._features: dict[object, Any] = {}  # Any: the class is the key, its one object the value

    # Calls

    async def call(self, group: str, command: Command, *, deadline: float | None = None) -> Command:
        """Ask a group's leader, wherever it is by now; returns its answer unless that is "not now" or "unknown".

        For calls that may be repeated. Raises `Disconnected`, `NoRoute` or `Busy` at the deadline, whichever was the
        last reason. The pages of a long list are returned as one response; the default timeout applies to each.
        """
        if starts_paging(command):
            return await all_pages(partial(self.call, group, deadline=deadline), command)
        if deadline is None:
            deadline = deadline_for(self.default_timeout)
        view = self.routes.group(group)
        backoff = Backoff(self.rng)
        last: TrimqError = Disconnected(f"no answer from the leader of {group}")
        with anyio.CancelScope(deadline=deadline):
            while True:
                tried: set[str] = set()
                while len(tried) < HOPS_MAX:
                    addr = next((addr for addr in self._targets(view) if addr not in tried), None)
                    if addr is None:
                        break
                    tried.add(addr)
                    try:
                        with anyio.fail_after(ATTEMPT_S):
                            response = await (await self.links.get(addr)).channel.invoke(command)
                    except Disconnected as error:
                        last = error
                        continue
                    except TimeoutError:
                        last = Disconnected(f"{addr} did not answer within {ATTEMPT_S:g} s")
                        continue
                    news = self.note_leader(view, response)
                    unknown = response.code == ResponseCode.SYSTEM_ERROR and "leaderTerm" in response.ext
                    if response.code not in NOT_NOW and not unknown:
                        return response
                    last = refusal(response, addr)
                    if not news:
                        break
                await anyio.sleep(backoff.next_s())
                await self.routes.find_leader(group)
        raise last

    @asynccontextmanager
    async def open_tasks(self) -> AsyncIterator[anyio.abc.TaskGroup]:
        """A task group that runs beside the block and ends with it.

        Not around it, as `open_background`: a thousand producers that are opened in one task would be a thousand nested
        cancel scopes, through which every look at a deadline has to go. A task that fails ends the client's block.
        """
        ended = anyio.Event()

        async def host(*, task_status: anyio.abc.TaskStatus[anyio.abc.TaskGroup]) -> None:
            try:
                async with anyio.create_task_group() as tasks:
                    task_status.started(tasks)
                    await anyio.sleep_forever()
            finally:
                ended.set()

        tasks: anyio.abc.TaskGroup = await self.tasks.start(host)
        try:
            yield tasks
        finally:
            tasks.cancel_scope.cancel()
            with anyio.CancelScope(shield=True):
                await ended.wait()

    async def call_once(self, group: str, command: Command) -> Command:
        """Ask a group's leader once, with all of the deadline for its answer: for what must not be repeated."""
        deadline = deadline_for(self.default_timeout)
        with anyio.CancelScope(deadline=deadline):
            for addr in self.targets(group)[:1]:
                return await (await self.links.get(addr)).channel.invoke(command)
        raise Disconnected(f"no answer from the leader of {group}")

    def _targets(self, view: GroupView) -> list[str]:
        return view.targets(replicas=self._ours.get(view.name, False))

    def targets(self, group: str) -> list[str]:
        """Addresses of a group to try for a leader's work, best first."""
        return self._targets(self.routes.group(group))

    def note_leader(self, view: GroupView, response: Command) -> bool:
        """Take in the leader hint of an answer, if any; returns whether it names another leader than was known."""
        hint = LeaderHint.find(response.ext)
        if hint is None:
            return False
        self._ours[view.name] = True
        return view.hinted(self.namesrv.advertised.get(hint.leader_addr, hint.leader_addr), hint.leader_term)

    # Memberships

    def add_producer(self, group: str) -> None:
        self._producers[group] = self._producers.get(group, 0) + 1

    def remove_producer(self, group: str) -> None:
        """The producer group leaves the brokers' tables when its last producer closes."""
        self._producers[group] -= 1
        if not self._producers[group]:
            del self._producers[group]
            self._unregister(producer_group=group)

    def add_consumer(self, consumer: Consuming) -> None:
        self._consumers.append(consumer)

    def remove_consumer(self, consumer: Consuming) -> None:
        self._consumers.remove(consumer)
        if all(other.group != consumer.group for other in self._consumers):
            self._unregister(consumer_group=consumer.group)

    def _unregister(self, *, producer_group: str = "", consumer_group: str = "") -> None:
        header = UnregisterClientHeader(
            client_id=self.client_id, producer_group=producer_group, consumer_group=consumer_group
        )
        for link in self.links.all:
            command = Command(
                code=RequestCode.UNREGISTER_CLIENT, opaque=link.channel.next_opaque(), ext=header.to_ext()
            )
            link.channel.submit(link.channel.request(command), command.opaque, lambda _reply: None)

    def _heartbeat(self) -> Command:
        data = HeartbeatData(
            clientID=self.client_id,
            producerDataSet=[ProducerData(groupName=group) for group in self._producers],
            consumerDataSet=[consumer._heartbeat_data() for consumer in self._consumers],
        )
        return Command(code=RequestCode.HEART_BEAT, body=data.to_json())

    def _introduce(self, link: Link) -> None:
        """A broker forgets the members of a lost connection, so a new one begins with a heartbeat."""
        for view in self.routes.groups:
            if link.addr in view.all_addresses:
                self._ours[view.name] = link.is_trimq
                if self._producers or self._consumers:
                    beat = self._heartbeat()
                    beat.opaque = link.channel.next_opaque()
                    link.channel.submit(link.channel.request(beat), beat.opaque, lambda _reply: None)
                return

    def _new_group(self) -> None:
        if self._producers or self._consumers:
            self.heartbeat_soon()

    def heartbeat_soon(self) -> None:
        """Send a heartbeat to all brokers in the next moment."""
        self._heartbeat_due.set()

    async def beat(self) -> list[ConflictReport]:
        """Tell every known broker who we are, and wait for their answers (3 s at most; silent ones are skipped).

        Raises `Denied` when a broker does not take this client as it is (its group subscribes differently, its id is
        in use). Returns each broker's report on members that subscribe differently.
        """
        self._unwelcome = None
        addresses = dict.fromkeys(addr for view in self.routes.groups for addr in view.all_addresses)
        reports: list[ConflictReport] = []
        async with anyio.create_task_group() as group:
            for addr in addresses:
                group.start_soon(self._send_heartbeat, addr, reports)
        if self._unwelcome is not None:
            raise self._unwelcome
        self._conflicts.note(reports)
        return reports

    async def _send_heartbeat(self, addr: str, reports: list[ConflictReport]) -> None:
        with anyio.move_on_after(ATTEMPT_S):
            try:
                response = await (await self.links.get(addr)).channel.invoke(self._heartbeat())
                if response.code == ResponseCode.NO_PERMISSION:
                    self._unwelcome = Denied(f"{addr} refuses: {response.remark}")
                conflicts = response.ext.get("conflicts")
                reports.append(None if conflicts is None else decode_body(conflicts.encode(), dict[str, str]))
            except Disconnected as error:
                log.debug("heartbeat not delivered", extra={"addr": addr, "error": error})

    async def _send_heartbeats(self) -> None:
        while True:
            with anyio.move_on_after(HEARTBEAT_S):
                await self._heartbeat_due.wait()
            self._heartbeat_due = anyio.Event()
            if self._producers or self._consumers:
                try:
                    await self.beat()
                except Denied as error:
                    log.warning("a broker does not take this client", extra={"error": error})

    # Features, and requests from brokers

    def feature(self, kind: Callable[[Instance], Feature]) -> Feature:
        """This client's one object of a feature's class, made when it is first asked for."""
        if kind not in self._features:
            self._features[kind] = kind(self)
        found: Feature = self._features[kind]
        return found

    def serve(self, code: int, handler: Callable[[str, Command], Command | None]) -> None:
        """Call `handler` with the broker's address and each request of this code; what it returns is the answer."""
        self._served[code] = handler

    def on_request(self, addr: str, command: Command) -> Command | None:
        """Handle what a broker asks of its clients; what we cannot do is answered so."""
        if command.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            group = NotifyIdsChangedHeader.from_ext(command.ext).consumer_group
            for consumer in self._consumers:
                if consumer.group == group:
                    consumer._ids_changed()
            return None
        served = self._served.get(command.code)
        if served is not None:
            return served(addr, command)
        return Command(
            code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
            opaque=command.opaque,
            flag=1,
            remark=f"this client does not serve request code {command.code}",
        )


def refusal(response: Command, addr: str) -> TrimqError:
    """A refusing answer as the error that fits it."""
    remark = response.remark or "no reason given"
    match response.code:
        case ResponseCode.SYSTEM_BUSY | ResponseCode.FLOW_CONTROL:
            return Busy(f"{addr} asks to wait: {remark}", retry_after=0.2)
        case ResponseCode.NO_PERMISSION:
            return Denied(f"{addr} refuses: {remark}")
        case ResponseCode.TOPIC_NOT_EXIST:
            return NoRoute(f"{addr} does not know the topic: {remark}")
        case ResponseCode.SERVICE_NOT_AVAILABLE | ResponseCode.NOT_STORED | ResponseCode.GO_AWAY:
            return NoRoute(f"{addr} cannot serve now: {remark}", advice="its replica group has no leader at the moment")
        case _:
            return BrokerError(response.code, response.remark, address=addr)


async def _follow_page(page: str, network: Network, namesrv: NameServers) -> None:
    """Look at the address page every two minutes; what it said last stands while it does not answer."""
    while True:
        await anyio.sleep(REFRESH_S)
        try:
            addresses = split_addresses(await fetch_addresses(network, page))
        except TrimqError as error:
            log.info("address page not read", extra={"page": page, "error": error})
            continue
        if set(addresses) != set(namesrv.addresses):
            log.info("other name servers", extra={"page": page, "addresses": ";".join(addresses)})
            namesrv.replace(addresses)


@asynccontextmanager
async def open_instance(
    namesrv: tuple[str, ...],
    network: Network,
    clock: Clock,
    rng: random.Random,
    *,
    client_id: str,
    default_timeout: float,
    page: str = "",
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Instance]:
    """The shared part of one client with its background tasks (heartbeats, routes), for the length of the block.

    `page`: the address page from which `namesrv` came and that is looked at again.

    Connections and tasks are shielded from the caller's cancellation and end only when the block has been left, so
    consumers inside it can still commit while they unwind.
    """
    instance: Instance | None = None

    def on_request(addr: str, command: Command) -> Command | None:
        return instance.on_request(addr, command) if instance is not None else None

    # Routes and leader hints hold plain addresses: a client that came by WebSocket goes on by WebSocket.
    gateways = namesrv[0].startswith(SCHEMES)
    ready = anyio.Event()

    async def host() -> None:
        nonlocal instance
        async with (
            open_remoting_client(
                network, on_request=on_request, through_gateways=gateways, credentials=credentials, tls=tls
            ) as remoting,
            anyio.create_task_group() as tasks,
        ):
            instance = Instance(namesrv, remoting, clock, rng, tasks, client_id, default_timeout)
            tasks.start_soon(instance._send_heartbeats)
            if page:
                tasks.start_soon(_follow_page, page, network, instance.namesrv)
            tasks.start_soon(instance.routes.run)
            tasks.start_soon(instance.links.run)
            ready.set()
            await anyio.sleep_forever()

    async with open_background() as background:
        background.start_soon(host)
        await ready.wait()
        assert instance is not None
        yield instance
