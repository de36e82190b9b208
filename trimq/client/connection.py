"""The state that all producers and consumers of one client share: connections, routes and group memberships.

There is one `Instance` per `trimq.connect`, and brokers see it as one client id. It sends its group memberships to all
brokers in a heartbeat every 30 s, and on each new connection. A consumer that joins or changes sends only its own
group's, because brokers add a heartbeat to the memberships that they have.

Requests for a leader go through `Instance.call`. It follows leader hints for up to three hops, then backs off and
queries the name server again, until the call's deadline.

The instance does not depend on the features built on it (transactions, request and reply, admin queries).
`Instance.feature` creates each one on first use, and the feature registers its handlers for broker requests with
`serve`.

A `Link` is a connection to a broker. Each new connection starts with HELLO. A trimq broker responds with its
capabilities. A RocketMQ broker responds that it does not support the request, and is then never sent trimq's
extensions. A frozen process keeps its connections open, so connections with requests in flight are pinged every second,
and closed if they do not respond.
"""

from __future__ import annotations

import random
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

import anyio
import anyio.abc
from msgspec import UNSET
from msgspec.structs import replace

from trimq.client.filter_conflicts import LOST_MESSAGES, SHARED_JOBS, ConflictReport, Conflicts
from trimq.client.model import Queue
from trimq.client.name_servers import NameServers, split_addresses
from trimq.client.route_cache import Routes
from trimq.client.routes import GroupView
from trimq.client.runner import Isolation
from trimq.client.timing import Backoff, EventLoop, deadline_for, open_background
from trimq.client.tracing import Tracer
from trimq.env import Clock, Network
from trimq.errors import Busy, Denied, Disconnected, NoRoute, SendUnknown, TrimqError
from trimq.logs import library_log
from trimq.remoting.address_page import REFRESH_S, fetch_addresses
from trimq.remoting.client import SCHEMES, ClientConnection, RemotingClient, open_remoting_client
from trimq.wire.body.base import decode_body
from trimq.wire.body.group import Hello
from trimq.wire.body.heartbeat import ConsumerData, HeartbeatData, ProducerData
from trimq.wire.codes import STORED_CODES, VERSION_5, RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.client import LeaderHint, NotifyIdsChangedHeader, RoutesChangedHeader, UnregisterClientHeader
from trimq.wire.paging import all_pages, starts_paging
from trimq.wire.reasons import Reason, broker_error, reason_of
from trimq.wire.signature import Credentials

__all__ = ["Consuming", "Instance", "Link", "Links", "open_instance", "refusal", "unacknowledged"]

log = library_log(__name__)


HELLO_S = 1.0
"""The HELLO timeout. A server that does not respond in this time is considered frozen or gone."""

PING_S = 1.0
"""The interval between pings on a connection with requests in flight (trimq brokers only)."""

DEAD_S = 3.0
"""The ping timeout, after which the connection is closed."""


@dataclass(frozen=True, slots=True)
class Link:
    """An open connection to a broker, with the broker's capabilities."""

    addr: str
    channel: ClientConnection
    is_trimq: bool
    """True if it accepted HELLO, and so supports sequences, leader hints and trimq's request codes."""
    timers: bool = True
    """True if it honours or rejects a delivery time. RocketMQ before 5.0 ignores one and delivers immediately."""
    features: frozenset[str] = frozenset()
    """What it announced in its response to HELLO."""


@dataclass(slots=True)
class _ConnectAttempt:
    """A connection attempt in progress. All waiters share its failure, instead of each trying again in turn."""

    done: anyio.Event = field(default_factory=anyio.Event)
    failure: str | None = None


class Links:
    """A pool with one link per address, opened on first use. `introduce` is called with each new link."""

    def __init__(self, remoting: RemotingClient, client_id: str, introduce: Callable[[Link], None]) -> None:
        self._remoting = remoting
        self._client_id = client_id
        self._introduce = introduce
        self._loop = EventLoop()
        self._links: dict[str, Link] = {}
        self._connecting: dict[str, _ConnectAttempt] = {}
        self._pinged: dict[str, float] = {}
        """For each address with an outstanding ping, the time at which it was sent."""

    @property
    def all(self) -> tuple[Link, ...]:
        """The links that are currently open."""
        return tuple(link for link in self._links.values() if not link.channel.closed)

    def open(self, addr: str) -> Link | None:
        """Return the open link to an address, or None if there is none."""
        link = self._links.get(addr)
        return None if link is None or link.channel.closed else link

    async def get(self, addr: str) -> Link:
        """Return a link to a broker, connecting and sending HELLO if necessary. Raises `Disconnected`."""
        self._loop.require_current()
        while True:
            link = self.open(addr)
            if link is not None:
                return link
            attempt = self._connecting.get(addr)
            if attempt is None:
                return await self._connect(addr)
            await attempt.done.wait()
            if attempt.failure is not None:
                raise Disconnected(attempt.failure)

    async def _connect(self, addr: str) -> Link:
        attempt = self._connecting[addr] = _ConnectAttempt()
        try:
            channel = await self._remoting.channel(addr)
            hello = Command(code=RequestCode.HELLO, body=Hello.of_trimq(self._client_id).to_json())
            try:
                with anyio.fail_after(HELLO_S):
                    response = await channel.invoke(hello)
            except TimeoutError as error:
                channel.close(f"{addr} did not respond to HELLO within {HELLO_S:g} s")
                raise Disconnected(channel.close_reason) from error
            accepted = response.code == ResponseCode.SUCCESS
            features = frozenset(Hello.from_json(response.body).features if accepted else ())
            is_trimq = "sequences" in features
            link = self._links[addr] = Link(
                addr, channel, is_trimq, is_trimq or response.version >= VERSION_5, features
            )
            self._introduce(link)
            return link
        except Disconnected as error:
            attempt.failure = error.message
            raise
        finally:
            del self._connecting[addr]
            attempt.done.set()

    async def run(self, on_lost: Callable[[str], None]) -> None:
        """Close unresponsive connections, so that their requests fail over, and report lost ones, until cancelled."""
        while True:
            await anyio.sleep(PING_S)
            now = anyio.current_time()
            for addr, link in list(self._links.items()):
                if link.channel.closed:
                    del self._links[addr]
                    self._pinged.pop(addr, None)
                    on_lost(addr)
                elif (since := self._pinged.get(addr)) is None:
                    if link.is_trimq and link.channel.in_flight:
                        self._ping(link, now)
                elif now - since >= DEAD_S:
                    del self._pinged[addr]
                    log.info("closing connection to unresponsive broker", extra={"addr": addr})
                    link.channel.close(f"{addr} did not respond to a ping")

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
"""The timeout of one attempt of a call, other than a long poll. After it, another replica is tried."""

WARN_AGAIN_S = 60.0
HOPS_MAX = 3
"""The number of leader hints followed, or replicas tried, before backing off."""

RETRIABLE_CODES = frozenset(
    {
        ResponseCode.SERVICE_NOT_AVAILABLE,
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.NOT_STORED,
        ResponseCode.OUTCOME_UNKNOWN,
        ResponseCode.GO_AWAY,
        ResponseCode.FLOW_CONTROL,
    }
)
"""The response codes after which an idempotent call is retried."""


class Consuming(Protocol):
    """The part of a consumer that the instance uses."""

    group: str

    def _heartbeat_data(self) -> ConsumerData: ...

    def _ids_changed(self) -> None:
        """Called when a broker reports that the group's membership has changed (code 40)."""
        ...

    def _refetch(self, topic: str) -> None:
        """Called when a broker may no longer deliver the prefetched messages of a topic, or of `ALL_TOPICS`."""
        ...


class Instance:
    """The shared state of one client, created by `open_instance`. See the module docstring."""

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
        self.loop = EventLoop()
        self.isolation = Isolation()
        """Decides which of the consumers' messages run alone. The clients of one process share it."""
        self.default_timeout = default_timeout
        self.tracer: Tracer | None = None
        """The tracer for sends and deliveries, if any. It is set before any producer or consumer is opened."""
        self.remoting = remoting
        self.namesrv = NameServers(namesrv, remoting, rng)
        self.routes = Routes(self.namesrv, rng, self._new_group)
        self.links = Links(remoting, client_id, self._introduce)
        self._is_trimq: dict[str, bool] = {}
        """For each replica group that has responded, whether its brokers are trimq's."""
        self.on_new_link: list[Callable[[str], None]] = []
        """Called with a replica group, whose notices may have been lost while there was no link."""
        self._producers: dict[str, int] = {}
        self._consumers: list[Consuming] = []
        self._heartbeat_due = anyio.Event()
        self._conflicts = Conflicts(LOST_MESSAGES, "subscriptions")
        self._clashes = Conflicts(SHARED_JOBS, "tasks")
        self.task_functions: dict[str, str] = {}
        """By consumer group, the function whose jobs this client runs. Heartbeats declare it."""
        self._rejections: dict[str, str | None] = {}
        """For each broker that rejects the heartbeats, the reason that has been logged."""
        self._confirms: dict[str, bool] = {}
        """Whether a replica group's last shortfall was one that it can confirm later."""
        self._quiet_until: dict[str, float] = {}
        """For each replica group, when to warn again that it stores messages less durably than configured."""
        self._served: dict[int, Callable[[str, Command], Command | None]] = {}
        self._features: dict[object, Any] = {}  # Any: maps each feature class to its single instance

    # Calls

    async def call(
        self, group: str, command: Command, *, deadline: float | None = None, repeated: Callable[[], None] | None = None
    ) -> Command:
        """Send an idempotent request to a replica group's current leader, and return the response.

        Transient errors and unknown outcomes are retried. At the deadline, the last error is raised, usually
        `Disconnected`, `NoRoute` or `Busy`. The pages of a long list are returned as one response, and the default
        timeout applies to each page. `repeated` is called if an earlier attempt may have taken effect too.
        """
        if starts_paging(command):
            return await all_pages(partial(self.call, group, deadline=deadline), command)
        if deadline is None:
            deadline = deadline_for(self.default_timeout)
        view = self.routes.group(group)
        backoff = Backoff(self.rng)
        last: TrimqError = Disconnected(f"no response from the leader of {group}")
        unconfirmed = 0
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
                            link = await self.links.get(addr)
                            unconfirmed += 1
                            response = await link.channel.invoke(command)
                    except Disconnected as error:
                        last = error
                        continue
                    except TimeoutError:
                        last = Disconnected(f"{addr} did not respond within {ATTEMPT_S:g} s")
                        continue
                    news = self.note_leader(view, response)
                    unknown = response.code == ResponseCode.SYSTEM_ERROR and (
                        "leaderTerm" in response.ext or reason_of(response) == Reason.OUTCOME_UNKNOWN
                    )
                    if not (unknown or _may_succeed_unchanged(response)):
                        if repeated is not None and unconfirmed > 1:
                            repeated()
                        self.note_durability(group, response)
                        return response
                    if not unknown and response.code != ResponseCode.OUTCOME_UNKNOWN:
                        unconfirmed -= 1
                    last = refusal(response, addr)
                    if not news:
                        break
                await anyio.sleep(backoff.next_s())
                await self.routes.find_leader(group)
        last._is_unconfirmed = unconfirmed > 0
        raise last

    @asynccontextmanager
    async def open_tasks(self) -> AsyncIterator[anyio.abc.TaskGroup]:
        """Open a task group that runs in a separate task, and is cancelled when the block exits.

        Unlike `open_background`, it does not enclose the block. A thousand producers opened in one task would otherwise
        nest a thousand cancel scopes, which every deadline lookup has to traverse. A task that fails ends the client's
        block.
        """
        self.loop.require_current()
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
        """Send a non-idempotent request to a replica group's leader once, and wait up to the full deadline."""
        deadline = deadline_for(self.default_timeout)
        with anyio.CancelScope(deadline=deadline):
            for addr in self.targets(group)[:1]:
                return await (await self.links.get(addr)).channel.invoke(command)
        raise Disconnected(f"no response from the leader of {group}")

    def _targets(self, view: GroupView) -> list[str]:
        return view.targets(replicas=self._is_trimq.get(view.name, False))

    def targets(self, group: str) -> list[str]:
        """Return the addresses to try for a request to a replica group's leader, best first."""
        return self._targets(self.routes.group(group))

    async def any_link(self, group: str) -> Link | None:
        """Return a link to one of a group's replicas, preferably an open one, or None if none can be reached."""
        for address in sorted(self.routes.group(group).all_addresses, key=lambda each: self.links.open(each) is None):
            try:
                return await self.links.get(address)
            except Disconnected:
                continue
        return None

    def was_trimq(self, group: str) -> bool:
        """Return whether a replica group's brokers were trimq's when one last responded. Raises `Disconnected`."""
        if group not in self._is_trimq:
            raise Disconnected(f"no broker of {group} has responded")
        return self._is_trimq[group]

    def note_leader(self, view: GroupView, response: Command) -> bool:
        """Apply a response's leader hint, if it has one, and return whether the leader changed."""
        hint = LeaderHint.find(response.ext)
        if hint is None:
            return False
        self._is_trimq[view.name] = True
        return view.hinted(self.namesrv.advertised.get(hint.leader_addr, hint.leader_addr), hint.leader_term)

    def note_durability(self, group: str, response: Command) -> None:
        """Warn of a send that was not acknowledged as configured, because streams and tools show no receipt."""
        if response.code == ResponseCode.SUCCESS or response.code not in STORED_CODES:
            return
        self._confirms[group] = reason_of(response) == Reason.UNCONFIRMED
        if (now := anyio.current_time()) >= self._quiet_until.get(group, now):
            self._quiet_until[group] = now + WARN_AGAIN_S
            log.warning(
                "messages were stored, but not flushed or replicated as configured, so a failure may lose them",
                extra={"group": group, "status": ResponseCode(response.code).name},
            )

    def is_unconfirmed(self, status: int, queue: Queue) -> bool:
        """Return whether a stored message lacks an acknowledgement that a repeat of its send can get.

        There is none to wait for from a master that is its group's only member, from RocketMQ, or from 0.3 and earlier.
        """
        return status != ResponseCode.SUCCESS and self._confirms.get(self.routes.owner(queue), True)

    # Memberships

    def add_producer(self, group: str) -> None:
        self._producers[group] = self._producers.get(group, 0) + 1

    def remove_producer(self, group: str) -> None:
        """Remove a producer, and unregister its group from the brokers if it was the last one."""
        self._producers[group] -= 1
        if not self._producers[group]:
            del self._producers[group]
            self._unregister(producer_group=group)

    def add_consumer(self, consumer: Consuming) -> None:
        self._consumers.append(consumer)

    def remove_consumer(self, consumer: Consuming) -> None:
        if consumer not in self._consumers:
            return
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

    def _heartbeat(self, joining: str | None = None) -> Command:
        consumers = [consumer for consumer in self._consumers if joining in (None, consumer.group)]
        data = HeartbeatData(
            clientID=self.client_id,
            producerDataSet=[ProducerData(groupName=group) for group in self._producers],
            consumerDataSet=[
                replace(consumer._heartbeat_data(), task=self.task_functions.get(consumer.group, UNSET))
                for consumer in consumers
            ],
        )
        return Command(code=RequestCode.HEART_BEAT, body=data.to_json())

    def _introduce(self, link: Link) -> None:
        """Send a heartbeat on a new link, because a broker drops a client's memberships with its connection."""
        for view in self.routes.groups:
            if link.addr in view.targets(replicas=True):
                self._is_trimq[view.name] = link.is_trimq
                for listener in self.on_new_link:
                    listener(view.name)
                break
        if self._producers or self._consumers:
            heartbeat = self._heartbeat()
            heartbeat.opaque = link.channel.next_opaque()
            link.channel.submit(link.channel.request(heartbeat), heartbeat.opaque, lambda _reply: None)

    def _new_group(self) -> None:
        if self._producers or self._consumers:
            self.heartbeat_soon()

    def _link_lost(self, addr: str) -> None:
        """Reconnect, because the broker has dropped the memberships, and a busy consumer may send nothing for long."""

        async def reconnect() -> None:
            with suppress(TrimqError):
                await self.links.get(addr)

        if self._consumers and any(addr in view.all_addresses for view in self.routes.groups):
            self.tasks.start_soon(reconnect)

    def heartbeat_soon(self) -> None:
        """Schedule an immediate heartbeat to all brokers."""
        self._heartbeat_due.set()

    async def heartbeat_all(self, joining: str | None = None) -> list[ConflictReport]:
        """Send a heartbeat to every known broker, and wait up to 3 s for the responses.

        Returns each responding broker's report on members that subscribe differently. Raises `Denied` if a broker
        rejects this client, for example because its group subscribes differently or its id is in use. With `joining`,
        the heartbeat lists no other consumer group.
        """
        addresses = dict.fromkeys(addr for view in self.routes.groups for addr in view.all_addresses)
        responses: dict[str, Command] = {}
        async with anyio.create_task_group() as group:
            for addr in addresses:
                group.start_soon(self._send_heartbeat, addr, joining, responses)
        for view in self.routes.groups:
            for addr in _overruled(view, responses):
                del responses[addr]
        reports: list[ConflictReport] = []
        for addr, response in responses.items():
            is_over_limit = "refusedGroups" in response.ext
            if is_over_limit or response.code == ResponseCode.NO_PERMISSION:
                raise Denied(f"{addr} denied the heartbeat: {response.remark}", reason=reason_of(response))
            if response.code != ResponseCode.SYSTEM_ERROR or "leaderTerm" in response.ext:
                self._rejections.pop(addr, None)
            elif (addr, response.remark) not in self._rejections.items():
                self._rejections[addr] = response.remark
                log.warning("a broker rejected this client's heartbeat", extra={"addr": addr, "error": response.remark})
            conflicts = response.ext.get("conflicts")
            reports.append(None if conflicts is None else decode_body(conflicts.encode(), dict[str, str]))
        self._conflicts.note(reports, joining)
        clashes = [response.ext.get("clashes", "{}") for response in responses.values()]
        self._clashes.note([decode_body(each.encode(), dict[str, str]) for each in clashes], joining)
        return reports

    async def _send_heartbeat(self, addr: str, joining: str | None, responses: dict[str, Command]) -> None:
        with anyio.move_on_after(ATTEMPT_S):
            try:
                link = await self.links.get(addr)
                responses[addr] = await link.channel.invoke(self._heartbeat(joining))
            except Disconnected as error:
                log.debug("cannot send heartbeat", extra={"addr": addr, "error": error})

    async def _send_heartbeats(self) -> None:
        while True:
            with anyio.move_on_after(HEARTBEAT_S):
                await self._heartbeat_due.wait()
            self._heartbeat_due = anyio.Event()
            if self._producers or self._consumers:
                try:
                    await self.heartbeat_all()
                except Denied as error:
                    log.warning("a broker rejected this client's heartbeat", extra={"error": error})

    # Features, and requests from brokers

    def feature(self, kind: Callable[[Instance], Feature]) -> Feature:
        """Return this client's single instance of a feature class, creating it on first use."""
        if kind not in self._features:
            self._features[kind] = kind(self)
        found: Feature = self._features[kind]
        return found

    def serve(self, code: int, handler: Callable[[str, Command], Command | None]) -> None:
        """Register a handler for requests with this code. It gets the broker's address and returns the response."""
        self._served[code] = handler

    def on_request(self, addr: str, command: Command) -> Command | None:
        """Dispatch a request from a broker. An unsupported code gets an error response."""
        if command.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            notice = NotifyIdsChangedHeader.from_ext(command.ext)
            for consumer in self._consumers:
                if consumer.group == notice.consumer_group:
                    consumer._ids_changed()
                    if notice.refetch:
                        consumer._refetch(notice.refetch)
            return None
        if command.code == RequestCode.NOTIFY_ROUTES_CHANGED:
            for topic in RoutesChangedHeader.from_ext(command.ext).among(self.routes.wanted):
                self.routes.moved(topic)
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


def _overruled(view: GroupView, responses: Mapping[str, Command]) -> list[str]:
    """Return the followers that deny a heartbeat which another replica accepts. Their accounts may be outdated."""
    codes = {addr: responses[addr].code for addr in view.all_addresses if addr in responses}
    denying = [addr for addr, code in codes.items() if code == ResponseCode.NO_PERMISSION and addr != view.leader]
    return denying if ResponseCode.SUCCESS in codes.values() else []


def unacknowledged(status: int, id: str) -> SendUnknown:
    """Return the error for a message that was stored, but not flushed or replicated as configured."""
    return SendUnknown(
        f"message {id} is stored, but a failure of its broker may lose it ({ResponseCode(status).name})",
        id=id,
        advice="run trimq doctor; a retry with the same idempotency key stores no duplicate",
    )


def _may_succeed_unchanged(response: Command) -> bool:
    """Return whether to repeat a request as it is. If keys are moving, the caller must choose the queue again."""
    return response.code in RETRIABLE_CODES and reason_of(response) != Reason.KEYS_MOVING


def refusal(response: Command, addr: str) -> TrimqError:
    """Convert an error response to the matching exception."""
    remark = response.remark or "no reason given"
    match response.code:
        case ResponseCode.SYSTEM_BUSY | ResponseCode.FLOW_CONTROL:
            return Busy(f"{addr} is busy: {remark}", retry_after=0.2, reason=reason_of(response))
        case ResponseCode.NO_PERMISSION:
            return Denied(f"{addr} denied the request: {remark}", reason=reason_of(response))
        case ResponseCode.TOPIC_NOT_EXIST:
            return NoRoute(f"{addr} does not have the topic: {remark}", reason=reason_of(response))
        case ResponseCode.SERVICE_NOT_AVAILABLE | ResponseCode.NOT_STORED | ResponseCode.GO_AWAY:
            reason = reason_of(response)
            advice = "run trimq doctor" if reason else "its replica group currently has no leader"
            return NoRoute(f"{addr} is unavailable: {remark}", advice=advice, reason=reason)
        case _:
            return broker_error(response, addr)


async def _follow_page(page: str, network: Network, namesrv: NameServers) -> None:
    """Fetch the address page every two minutes. If that fails, keep the previous addresses."""
    while True:
        await anyio.sleep(REFRESH_S)
        try:
            addresses = split_addresses(await fetch_addresses(network, page))
        except TrimqError as error:
            log.info("cannot read the address page", extra={"page": page, "error": error})
            continue
        if set(addresses) != set(namesrv.listed.given):
            log.info("name server addresses changed", extra={"page": page, "addresses": ";".join(addresses)})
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
    """Open an `Instance` and run its background tasks (heartbeats, routes) for the duration of the block.

    `page` is the address page that `namesrv` came from, if any. It is fetched again periodically.

    Connections and tasks are shielded from the caller's cancellation and end only after the block has exited, so
    consumers inside it can still commit while they unwind.
    """
    instance: Instance | None = None

    def on_request(addr: str, command: Command) -> Command | None:
        return instance.on_request(addr, command) if instance is not None else None

    # Routes and leader hints contain plain addresses, so a WebSocket client must map them to gateways.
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
            tasks.start_soon(instance.namesrv.avoid_cut_off)
            tasks.start_soon(instance.links.run, instance._link_lost)
            ready.set()
            await anyio.sleep_forever()

    async with open_background() as background:
        background.start_soon(host)
        await ready.wait()
        assert instance is not None
        yield instance
