"""Registration with the name servers, and the system topics that every replica group has.

The ready leader registers under id 0 with its whole topic table. Any other replica registers without topics, under its
rank among the members plus one, and a replica that was removed from its group does not register. Registration repeats
every 30 s, and is immediate when a replica becomes ready or loses leadership, when topics (within 50 ms) or members
change, and when a name server comes back. Each name server has one connection and one task that always sends the
latest state, so changes made while a registration is in flight go into the next one.

A name server that already has the table gets changed topics individually (REGISTER_TOPIC_IN_NAMESRV, in RocketMQ 5 and
trimq), so the cost of a new topic does not depend on the number of others. Its version is checked every 30 s
(QUERY_DATA_VERSION). If it rejects an update or is out of date, it gets the whole table. `DataVersion.stateVersion` is
the term. Name servers reject id 0 from an older term, so a deposed leader cannot take the route back.

A table of several pages (`route_pages`) is sent page by page, with the changes that happen meanwhile in between. A name
server that does not know pages gets it in one frame. If it does not fit, that name server gets the pages as partial
tables, which it may or may not add up, so this is reported as a problem.

**System topics and consumer groups** (`create_system_topics`) are created by the first ready leader that finds one
missing. They are the same as RocketMQ's, except for `BenchmarkTest` with its 1,024 queues, which here is an ordinary
topic that is created when a client sends to it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING, Literal

import trio
from msgspec import structs

from broker.cluster.live_config import in_force
from broker.cluster.route_pages import TEMPLATE_PERM, AdvertisedTopics, RoutePage, registration_body
from broker.cluster.wire_forms import data_version
from broker.config import BrokerConfig
from broker.deferred.delay import DELAY_TOPIC
from broker.deferred.delay_routing import TIMER_QUEUES, TIMER_TOPIC
from broker.deferred.transactions import GIVEN_UP_TOPIC, HALF_TOPIC, OP_TOPIC
from broker.hooks import Component, background_task, leader_task, on_role_change
from broker.log.admission import Admission
from broker.log.metadata_ops import TEMPLATE_TOPIC, CreationRules
from broker.metadata.directory import Member
from broker.metadata.ops import Op, TopicPut
from broker.metadata.row_kinds import CATALOG_STATE, CatalogState
from broker.metadata.state import GroupState
from broker.replication.base import Replicator, RoleEvent
from broker.topics.keys import mark_old_topics
from broker.topics.mapping_forms import any_mapped
from trimq.errors import TrimqError
from trimq.message.names import DEFAULT_TOPIC
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.remoting.address_page import REFRESH_S
from trimq.remoting.server_list import RESOLVE_S, ServerList
from trimq.wire.body.base import encode_body
from trimq.wire.body.registration import body_crc32
from trimq.wire.body.route import DataVersion, QueueData, TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import (
    QueryDataVersionHeader,
    QueryDataVersionResponse,
    Recovery,
    RegisterBrokerHeader,
    UnregisterBrokerHeader,
)

if TYPE_CHECKING:
    from trimq.remoting.client import RemotingClient

__all__ = [
    "Registration",
    "SystemTopics",
    "catalog_state",
    "create_system_topics",
    "resized_template",
]


log = logging.getLogger(__name__)

TOOLS = (
    "TOOLS_CONSUMER",
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PULL",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "TRIMQ_PULL",
)
"""The consumer groups that RocketMQ's and trimq's tools read with. They are created if auto-creation is off."""

CALL_S = 3.0
COALESCE_S = 0.02
"""Topic changes within this time share one registration. The documented limit is 50 ms."""
RETRY_S = 1.0
GIVE_WAY_S = 10.0
PUBLISH_TIMEOUT_S = 1.0
"""The longest that a topic creation waits for the name servers."""
UNREGISTER_TIMEOUT_S = 1.0
SINGLY_MAX = 64
"""If more topics than this change at once, they are sent in pages or with the whole table."""
WHOLE_BYTES_MAX = (16 << 20) - (64 << 10)
"""The largest table that fits in a frame."""


def _wanted(config: BrokerConfig, rules: CreationRules) -> Iterator[tuple[str, int, int]]:
    """Yield the (name, queues, perm) of the system topics that this configuration requires."""
    if rules.auto_create_topic:
        yield TEMPLATE_TOPIC.decode(), rules.default_queues, TEMPLATE_PERM
    yield DELAY_TOPIC, max(18, len(config.delay_levels_ms)), 6
    yield TIMER_TOPIC, TIMER_QUEUES, 6
    yield HALF_TOPIC, 1, 6
    yield OP_TOPIC, 1, 6
    yield GIVEN_UP_TOPIC, 1, 6
    yield "SELF_TEST_TOPIC", 1, 6
    yield "OFFSET_MOVED_EVENT", 1, 6
    yield config.cluster_name, 16, 7 if config.cluster_topic else 1
    yield config.broker_name, 1, 7 if config.broker_topic else 1
    yield f"{config.cluster_name}_REPLY_TOPIC", 1, 6
    if config.trace_topic:
        yield config.trace_topic_name, 1, 6


class SystemTopics(Component):
    """Creates the topics and consumer groups that every replica group has."""

    def __init__(self, config: BrokerConfig, admission: Admission) -> None:
        self._config = config
        self._admission = admission

    @leader_task
    async def create(self) -> None:
        await create_system_topics(self._config, self._admission)
        for problem in self._overridden():
            log.warning("a setting is not in effect", extra={"group": self._config.broker_name, "problem": problem})

    def _overridden(self) -> Iterator[str]:
        """Describe each key that its topic contradicts. The topic stays, since an operator may have changed it."""
        config, topics = self._config, self._admission.view.tables.topics
        rules, template = self._admission.leader_term.config.creation, topics.get(TEMPLATE_TOPIC)
        if rules.auto_create_topic and template is not None and template.write_queues > rules.default_queues:
            yield (
                f"defaultTopicQueueNums is {rules.default_queues}, but new topics get up to {template.write_queues} "
                f"queues: correct the file, or run trimq broker set defaultTopicQueueNums {rules.default_queues} "
                f"--broker {config.broker_name}"
            )
        keys = {  # for equal names, the later one counts, as in `_wanted`
            config.cluster_name: ("clusterTopicEnable", config.cluster_topic),
            config.broker_name: ("brokerTopicEnable", config.broker_topic),
        }
        for name, (key, is_enabled) in keys.items():
            topic = topics.get(name.encode())
            if topic is not None and bool(topic.perm & (PERM_READ | PERM_WRITE)) != is_enabled:
                yield (
                    f"{key} is {str(is_enabled).lower()}, but topic {name} exists with permission {topic.perm}: "
                    "update the file, or the topic's permission"
                )


async def create_system_topics(config: BrokerConfig, admission: Admission) -> None:
    """Create the missing system topics and wait until they are applied. Raises `NotLeading` if leadership is lost."""
    topics = admission.view.tables.topics
    ops = mark_old_topics(admission.view.tables)
    highest = topics.highest
    wanted = {name: (queues, perm) for name, queues, perm in _wanted(config, admission.leader_term.config.creation)}
    for name, (queues, perm) in wanted.items():
        known = topics.get(name.encode())
        if known is not None:
            if known.write_queues < queues:
                ops.append(replace(known.op, read_queues=queues, write_queues=queues))
            continue
        highest += 1
        ops.append(TopicPut(highest, name, queues, queues, perm))
    if topics.get(DELAY_TOPIC.encode()) is None and admission.view.tables.rows.single(CATALOG_STATE) is None:
        ops.append(CATALOG_STATE.put("new"))
    if ops:
        await admission.apply(ops)
        log.info("system topics created", extra={"topics": len(ops), "broker": config.broker_name})
    if not admission.leader_term.config.creation.auto_create_group:
        for group in TOOLS:
            if admission.view.group(group) is None:
                admission.put_ops(admission.group_ops(group))


def catalog_state(state: GroupState) -> CatalogState:
    """Return how far a replica group has copied its cluster's catalog. One without system topics has not started."""
    row = state.rows.single(CATALOG_STATE)
    if row is None:
        return "new" if state.topics.get(DELAY_TOPIC.encode()) is None else "complete"
    return row


def resized_template(admission: Admission, queues: int) -> list[Op]:
    """Return the op that sets the queue count of the auto-creation template, if the template exists."""
    known = admission.view.tables.topics.get(TEMPLATE_TOPIC)
    return [] if known is None else [replace(known.op, read_queues=queues, write_queues=queues)]


@dataclass(slots=True)
class _Server:
    """The state of the registration with one name server."""

    published: int = 0
    """The value of `Registration._wanted` that the name server has received."""
    reached: bool = True
    table: int = 0
    """The version of the whole table that the name server has, or 0 for none."""
    topics: int = 0
    """The number of topic changes that the name server has received."""
    singly: bool = True
    """Whether the name server accepts individual topics. Assumed until it rejects one."""
    losses: int = 0
    """The number of connections to the name server that have closed."""
    alive: float = 0.0
    """When the name server last received a keepalive. Registering a single topic does not count as one."""
    pages: bool = False
    """Whether the name server is known to accept pages. It is asked when the table has several."""
    problem: str = ""
    """Why the name server may lack routes although it responds."""
    failure: str = ""
    """Why the last attempt to register got no response."""
    outranked: int | None = None
    """The value of `losses` when the name server last gave this broker's name to an unrelated log."""


_Send = Callable[[RoutePage, DataVersion, dict[str, str]], Awaitable[None]]
"""Registers with one page and these ext fields."""
_Work = Literal["unchecked", "none", "some"]
"""What a replica that unregisters knows of the work left in its group."""


class _Rejected(Exception):
    """The name server refused a registration."""


class _Superseded(Exception):
    """The role, the settings or the connection changed between two pages."""


class Registration(Component):
    """Registers one replica with its name servers."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        replicator: Replicator,
        client: RemotingClient,
        address: str,
        ha_address: str,
        look_up: Callable[[], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        self._has_left = False
        self._config = config
        self._state = state
        self._replicator = replicator
        self._client = client
        self._address = address
        self._ha_address = ha_address
        self._look_up = look_up
        """Fetches the name servers' addresses from an address page."""
        self._following: dict[str, trio.CancelScope] = {}
        self._wanted = 1
        """The number of changes to publish so far."""
        self._roles = 0
        """The number of role changes, which are published without the pause that coalesces topic changes."""
        self._tables = 1
        """The number of changes that require sending the whole table, such as changes of role and of settings."""
        self._stamp = 0
        """The log time of the last change to publish, which name servers compare."""
        self._advertised = AdvertisedTopics(state, config)
        """The topics under the configuration that was in force when the last whole table was begun."""
        self._servers = {address: _Server() for address in config.namesrv}
        self._listed = ServerList(client, config.namesrv)
        """The name servers from the configuration or from the address page."""
        self._settings_updated = trio.Event()
        self._changed = trio.Event()
        self._progress = trio.Event()
        self._has_accounts = bool(state.accounts.by_name)
        self.on_cluster_accounts: list[Callable[[], None]] = []
        """Called when a name server reports that a replica of this cluster has accounts."""
        self.is_copy = False
        """Whether this is a private copy of a store, whose name server must not expect the cluster's other groups."""
        self.other_groups: Callable[[], Mapping[str, Member]] = dict
        """Returns the cluster's other replica groups. A name server that has restarted learns them again."""
        self.may_lead: Callable[[], Awaitable[bool]] | None = None
        """The leader does not register while this returns False. Call `retry` to check it again."""
        state.on_accounts.append(self._accounts_changed)
        state.on_topics.append(self._topics_changed)
        state.on_settings.append(self._settings_changed)
        client.on_channel_closed(self._lost)
        replicator.on_members_changed(self._members_changed)

    # --- changes to publish

    @on_role_change
    def role_changed(self, event: RoleEvent) -> None:
        """Publish a role change. Call this for every role event, including the first."""
        self._roles += 1
        self._tables += 1
        self._publish()

    def _members_changed(self) -> None:
        if not self._replicator.is_ready:  # a follower's id depends on the members and on the strategy
            self._tables += 1
            self._publish()

    def _topics_changed(self) -> None:
        if self._replicator.is_ready:
            self._publish()

    def directory_changed(self, topics: Collection[str]) -> None:
        """Publish the key maps of the topics whose records have changed."""
        own = [name for name in topics if self._state.topics.get(name.encode()) is not None]
        for name in own:
            self._state.topics.touch(name)
        if own:
            self._topics_changed()

    def _settings_changed(self) -> None:
        self._settings_updated.set()
        self._tables += 1
        self._topics_changed()

    def _accounts_changed(self) -> None:
        if self._has_accounts != bool(self._state.accounts.by_name):
            self._has_accounts = not self._has_accounts
            self._tables += 1
            self._publish()

    async def _invoke(self, address: str, command: Command) -> Command:
        response = await self._client.invoke(address, command)
        if response.ext.get("accounts") == "true":
            for notify in self.on_cluster_accounts:
                notify()
        if (recovery := Recovery.from_ext(response.ext)).recovered:
            self._replicator.learn_of_recovery(recovery.lineage, recovery.recovered)
        return response

    def _lost(self, address: str, reason: str) -> None:
        # A name server drops the registration with the connection, whether it restarted or only closed it.
        server = self._servers.get(address)
        if server is not None:
            server.published = server.table = 0
            server.singly, server.pages = True, False
            server.losses += 1
            self._wake()

    def _publish(self) -> None:
        self._wanted += 1
        self._stamp = max(self._state.log_time, self._stamp + 1)
        self._wake()

    def retry(self) -> None:
        """Register now, skipping the pause after a failure."""
        self._wake()

    def _wake(self) -> None:
        event, self._changed = self._changed, trio.Event()
        event.set()

    @property
    def broker_id(self) -> int:
        """The id under which this replica currently registers."""
        if self._replicator.is_ready:
            return 0
        replicator = self._replicator
        return replicator.replicas.broker_id(replicator.node_id, replicator.leader.leader_id)

    async def published(self) -> None:
        """Wait until every reachable name server has the current state, for at most a second."""
        wanted = self._wanted
        with trio.move_on_after(PUBLISH_TIMEOUT_S):
            while any(server.reached and server.published < wanted for server in self._servers.values()):
                await self._progress.wait()

    # --- publishing

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep all name servers up to date until cancelled."""
        async with trio.open_nursery() as nursery:
            self._set_servers(nursery)
            if self._look_up is not None:
                nursery.start_soon(self._follow_page, nursery, self._look_up)
            if self._look_up is not None or self._listed.has_names:
                nursery.start_soon(self._follow_names, nursery)
            task_status.started()
            while True:
                await self._settings_updated.wait()
                self._settings_updated = trio.Event()
                self._set_servers(nursery)

    async def _follow_names(self, nursery: trio.Nursery) -> None:
        while True:
            await self._listed.resolve()
            self._set_servers(nursery)
            await trio.sleep(RESOLVE_S)

    async def _follow_page(self, nursery: trio.Nursery, look_up: Callable[[], Awaitable[Sequence[str]]]) -> None:
        """Poll the address page for name servers, keeping the last list while the page is unreachable."""
        declared: tuple[str, ...] = ()
        while True:
            try:
                addresses = tuple(sorted(await look_up()))
            except TrimqError as error:
                log.warning(
                    "cannot read the address page", extra={"broker": self._config.broker_name, "error": str(error)}
                )
            else:
                if addresses != declared:
                    log.info("using name servers from the address page", extra={"addresses": ";".join(addresses)})
                    declared = addresses
                    self._listed.replace(addresses)
                    self._set_servers(nursery)
            await trio.sleep(REFRESH_S if declared else RETRY_S)

    def _set_servers(self, nursery: trio.Nursery) -> None:
        addresses = (*self._listed.addresses, *in_force(self._config, self._state).cluster_namesrv)
        for address in [each for each in self._following if each not in addresses]:
            self._following.pop(address).cancel()
            self._servers.pop(address, None)
            self._client.close_channel(address, "no longer a name server")
        for address in addresses:
            if address not in self._following:
                server = self._servers.setdefault(address, _Server())
                scope = self._following[address] = trio.CancelScope()
                nursery.start_soon(self._follow_within, scope, address, server)

    async def _follow_within(self, scope: trio.CancelScope, address: str, server: _Server) -> None:
        with scope:
            await self._follow(address, server)

    async def _follow(self, address: str, server: _Server) -> None:
        roles = -1
        while True:
            if roles == self._roles:
                await trio.sleep(COALESCE_S)
            roles, wanted, changed = self._roles, self._wanted, self._changed
            stored = await self._register(address, server)
            self._note(address, server, wanted if stored else 0, reached=stored)
            if stored and self._wanted != wanted:
                continue
            with trio.move_on_after(self._config.register_period_s if stored else RETRY_S):
                await changed.wait()

    def _note(self, address: str, server: _Server, reported: int, *, reached: bool) -> None:
        is_member = self._replicator.node_id in self._replicator.replicas  # otherwise nothing has been registered
        if reached != server.reached and is_member:
            log.info(
                "name server is reachable again" if reached else "cannot register with the name server, retrying",
                extra={"namesrv": address, "broker": self._config.broker_name},
            )
        server.reached, server.published = reached, reported
        if reached:
            server.failure = ""
        event, self._progress = self._progress, trio.Event()
        event.set()

    async def _register(self, address: str, server: _Server) -> bool:
        """Register once. Return True if the name server responded, even to report a newer leader."""
        if self._has_left:
            return True
        if self._replicator.node_id not in self._replicator.replicas:
            with trio.move_on_after(CALL_S):
                await self._unregister(address, "some")  # removed from the group, or not added yet
            return True
        if self._replicator.is_ready and self.may_lead is not None and not await self.may_lead():
            return False
        if server.outranked not in (None, server.losses) and not await self._give_way(address, server):
            return False
        begun = self._tables, server.losses

        async def send(page: RoutePage, version: DataVersion, ext: dict[str, str]) -> None:
            if self._has_left or begun != (self._tables, server.losses):
                raise _Superseded
            with trio.fail_after(CALL_S):
                response = await self._invoke(address, self._command(registration_body(page, version), ext))
            server.alive = trio.current_time()
            server.outranked = server.losses if "outranked" in response.ext else None
            if response.code != ResponseCode.SUCCESS:
                raise _Rejected(response.remark)

        try:
            if server.table != self._tables or not await self._update(address, server, send):
                server.table = 0
                self._report(address, server, await self._send_table(address, server, send))
        except _Superseded:
            return server.losses == begun[1]
        except _Rejected as error:
            server.table = 0
            self._report(address, server, f"it rejected the registration: {error}")
            return True
        except (TrimqError, trio.TooSlowError) as error:
            log.debug("registration failed", extra={"namesrv": address, "error": str(error)})
            server.failure = str(error) or f"no response within {CALL_S:g} s"
            return False
        if server.losses == begun[1]:
            server.table = begun[0]
        return True

    async def _give_way(self, address: str, server: _Server) -> bool:
        """Let the log that had this name register first, if the name server has restarted. Return whether it is up."""
        losses = server.losses
        with trio.move_on_after(CALL_S + GIVE_WAY_S), suppress(TrimqError):
            await self._invoke(address, Command(code=RequestCode.GET_BROKER_CLUSTER_INFO))
            await trio.sleep(GIVE_WAY_S)
            return server.losses == losses
        return False

    def _report(self, address: str, server: _Server, problem: str) -> None:
        if problem and problem != server.problem:
            about = {"namesrv": address, "broker": self._config.broker_name, "problem": problem}
            log.warning("the name server may lack this broker's routes", extra=about)
        server.problem = problem

    def problems(self) -> dict[str, str]:
        """Return the name servers that may lack this replica's routes, each with the reason.

        One that only the file lists may be silent, because the file is not changed when a machine is removed.
        """
        expected = in_force(self._config, self._state).cluster_namesrv or self._servers
        return {
            address: why
            for address, each in self._servers.items()
            if (why := each.problem or (each.failure if address in expected else ""))
        }

    def _version(self) -> DataVersion:
        return data_version(self._state, self._replicator, self._stamp)

    async def _send_table(self, address: str, server: _Server, send: _Send) -> str:
        """Register with the whole table, or as a follower with none. Return the problem that remains, if any."""
        server.topics, version, problem = self._state.topics.changes, self._version(), ""
        if self.broker_id != 0:
            await send(RoutePage(), version, {})
            return ""
        self._advertised = AdvertisedTopics(self._state, in_force(self._config, self._state), is_copy=self.is_copy)
        pages = self._advertised.table()
        first = next(pages)
        if first.through:
            server.pages = "pages" in (await self._query_version(address, version)).ext
        if not first.through:
            await send(first, version, {"full": "true"})
        elif server.pages:
            for page in chain([first], pages):
                await send(page, self._version(), {"page": "table", "after": page.after, "through": page.through})
                await self._send_changes(server, send)
        else:
            try:
                problem = await self._send_unpaged(version, send)
            except (TrimqError, trio.TooSlowError):
                self._report(address, server, "it responds, but not to the large topic table")
                raise
        if self._advertised.get(DEFAULT_TOPIC) is None:
            # Apache's name servers keep topics that are missing from a table, so remove the template explicitly.
            with trio.fail_after(CALL_S):
                await self._client.invoke(address, self._one_topic(DEFAULT_TOPIC, self._version()))
        return problem

    async def _send_unpaged(self, version: DataVersion, send: _Send) -> str:
        """Send a large table to a name server that does not know pages. Return the problem that remains, if any."""
        whole = RoutePage()
        for page in self._advertised.table():
            whole.topics += page.topics
            whole.mappings += page.mappings
            await trio.lowlevel.checkpoint()
            if whole.size > WHOLE_BYTES_MAX:
                break
        else:
            await send(whole, version, {"full": "true"})
            return ""
        for number, page in enumerate(self._advertised.table(), 1):
            # A name server skips a table that has the version of the one before.
            await send(page, structs.replace(version, counter=-number) if page.through else version, {})
        return (
            "the topic table exceeds a frame and was sent in parts, so this name server may keep deleted topics, "
            "or with deleteTopicWithBrokerRegistration only the last part"
        )

    async def _send_changes(self, server: _Server, send: _Send) -> None:
        """Send the changed topics in pages. If too many changed to know which, `_update` asks for the whole table."""
        topics, version = self._state.topics, self._version()
        changes, changed = topics.changes, topics.changed_since(server.topics)
        if changed:
            for page in self._advertised.changes(sorted(changed)):
                await send(page, version, {"page": "changes"})
            server.topics = changes

    async def _update(self, address: str, server: _Server, send: _Send) -> bool:
        """Update a name server incrementally. Return False if it needs the whole table again."""
        topics, version = self._state.topics, self._version()
        changes, changed = topics.changes, topics.changed_since(server.topics)
        if self.broker_id != 0 or changed is None:
            return False
        # The request for a single topic cannot carry a mapping.
        if len(changed) > SINGLY_MAX or not server.singly or any_mapped(self._state, changed):
            if not server.pages:
                return False
            try:
                await self._send_changes(server, send)
            except _Rejected:
                return False
        else:
            for name in sorted(changed):
                with trio.fail_after(CALL_S):
                    response = await self._client.invoke(address, self._one_topic(name, version))
                if response.code != ResponseCode.SUCCESS:
                    server.singly = False
                    return False
            server.topics = changes
        if changed and trio.current_time() - server.alive < self._config.register_period_s:
            return True
        response = await self._query_version(address, version)
        if response.code != ResponseCode.SUCCESS or QueryDataVersionResponse.from_ext(response.ext).changed:
            return False
        server.alive = trio.current_time()
        return True

    async def _query_version(self, address: str, version: DataVersion) -> Command:
        header = QueryDataVersionHeader(
            broker_name=self._config.broker_name,
            broker_addr=self._address,
            cluster_name=self._config.cluster_name,
            broker_id=0,
        )
        ext = {**header.to_ext(), "pages": "true"}
        command = Command(code=RequestCode.QUERY_DATA_VERSION, ext=ext, body=version.to_json())
        with trio.fail_after(CALL_S):
            return await self._invoke(address, command)

    def _one_topic(self, name: str, version: DataVersion) -> Command:
        """Build the request that registers one topic. A deleted topic is registered without queues."""
        shown = self._advertised.get(name)
        queues = QueueData(
            brokerName=self._config.broker_name,
            perm=shown.perm if shown is not None else 0,
            readQueueNums=shown.readQueueNums if shown is not None else 0,
            topicSysFlag=shown.topicSysFlag if shown is not None else 0,
            writeQueueNums=shown.writeQueueNums if shown is not None else 0,
        )
        ext = {"topic": name, "dataVersion": version.to_json().decode()}
        if shown is not None and shown.keyMap:
            ext["keyMap"] = encode_body(shown.keyMap).decode()
            if shown.spreadsBySends:
                ext["spreadsBySends"] = "true"
        return Command(
            code=RequestCode.REGISTER_TOPIC_IN_NAMESRV,
            ext=ext,
            body=TopicRouteData(queueDatas=[queues]).to_json(),
        )

    def _command(self, body: bytes, ext: dict[str, str]) -> Command:
        config = self._config
        header = RegisterBrokerHeader(
            broker_name=config.broker_name,
            broker_addr=self._address,
            cluster_name=config.cluster_name,
            ha_server_addr=self._ha_address,
            broker_id=self.broker_id,
            body_crc32=body_crc32(body),
        )
        ext = header.to_ext() | ext
        if self._has_accounts:
            ext["accounts"] = "true"
        if self._replicator.is_ready and not self.is_copy and (others := self.other_groups()):
            addresses = {name: each.address for name, each in others.items() if each.address}
            ext["otherGroups"] = encode_body(addresses).decode()
            ext["members"] = encode_body([name for name, each in others.items() if not each.is_foreign]).decode()
        me = self._replicator.identity
        ext |= Recovery(lineage=me.lineage, term=me.term, recovered=me.recovered).to_ext()
        return Command(code=RequestCode.REGISTER_BROKER, ext=ext, body=body)

    @property
    def name_servers(self) -> Sequence[str]:
        """The name servers from the configuration, or from the address page once it has been read."""
        return tuple(self._servers)

    async def request(self, command: Command, *, timeout_s: float = CALL_S / 2) -> Command | None:
        """Send a request to the name servers in turn. Return the first response, or None if none responds."""
        for address in sorted(self._servers, key=lambda each: not self._servers[each].reached):
            try:
                with trio.fail_after(timeout_s):
                    return await self._client.invoke(address, command)
            except (TrimqError, trio.TooSlowError) as error:
                log.debug("name server does not respond", extra={"namesrv": address, "error": str(error)})
        return None

    async def send_to_all(self, command: Command) -> None:
        """Send a request to every name server, and wait briefly for the responses, which are ignored."""

        async def send(address: str) -> None:
            with trio.move_on_after(CALL_S / 2), suppress(TrimqError):
                await self._client.invoke(address, command)

        async with trio.open_nursery() as nursery:
            for address in self._servers:
                nursery.start_soon(send, address)

    async def unregister(self, is_empty: Callable[[], Awaitable[bool]]) -> None:
        """Unregister from all name servers before the replica stops. They may first ask whether its group is empty."""
        self._has_left = True
        reached = [address for address, server in self._servers.items() if server.reached]
        if asking := await self._unregister_from(reached, "unchecked"):
            await self._unregister_from(asking, "none" if await is_empty() else "some")

    async def _unregister_from(self, addresses: Sequence[str], work: _Work) -> list[str]:
        """Wait at most a second. Return the name servers that ask for a check instead."""
        asking: list[str] = []

        async def send(address: str) -> None:
            if await self._unregister(address, work):
                asking.append(address)

        with trio.move_on_after(UNREGISTER_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(send, address)
        return asking

    async def _unregister(self, address: str, work: _Work) -> bool:
        """Return whether the name server asks for a check instead."""
        header = UnregisterBrokerHeader(
            broker_name=self._config.broker_name,
            broker_addr=self._address,
            cluster_name=self._config.cluster_name,
            broker_id=self.broker_id,
        )
        command = Command(code=RequestCode.UNREGISTER_BROKER, ext={**header.to_ext(), "work": work})
        try:
            return "checkWork" in (await self._invoke(address, command)).ext
        except TrimqError as error:
            log.debug("cannot unregister from the name server", extra={"namesrv": address, "error": str(error)})
            return False
