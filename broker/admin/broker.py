"""Administrative requests about the broker itself.

`BrokerAdmin` serves runtime statistics, the configuration and the status of the replica group.

`CleanupAdmin` serves cleanup requests. RocketMQ's brokers need them for indexes and unused topics, because their queue
files outlive the messages and topics. In trimq the index follows the log and a topic's queues are deleted with it, so
there is nothing to clean up. The request to delete the expired log runs retention immediately, regardless of
`deleteWhen`.

`Inspection` shows the internals of one replica: index units, statistics, replication and terms.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import TYPE_CHECKING

import trio

from broker.admin.consumer_lag import ConsumerLag
from broker.admin.failovers import recent_failovers
from broker.admin.store_metrics import StoreMetrics
from broker.auth.rights import INSPECT, SEE_TOPIC
from broker.cluster.live_config import LiveConfig, check, in_force
from broker.cluster.registration import create_system_topics, resized_template
from broker.cluster.wire_forms import data_version
from broker.config import BrokerConfig, BrokerRole, ConfigError, FlushDiskType, Strategy
from broker.consuming.long_poll import HoldTable
from broker.consuming.members.groups import GroupMembers
from broker.crashes import Crashes
from broker.deferred.delay import DelayLevels
from broker.histogram import Timings
from broker.hooks import Component
from broker.log.admission import Admission
from broker.metadata.clients import ClientTable
from broker.metadata.ops import ConfigPut, Op, key_of
from broker.metadata.settings import check_setting
from broker.metadata.state import GroupState
from broker.peers import Peers
from broker.replication.base import FollowerStatus, ReplicaRole, Replicator, StorageHealth
from broker.server.access import Access
from broker.server.metrics import Counters, Rates
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.server.statistics import Statistics
from broker.server.worker_pool import WorkerPool
from broker.store.errors import StoreError
from broker.store.queue_index import UNIT_WORDS
from trimq.message.tags import FilterError, TagFilter, parse_tags
from trimq.remoting.tls import ServerTls
from trimq.remoting.validity import Expiry, authority_expiry
from trimq.typed_text import decode, read_properties
from trimq.wire.body.base import encode_body
from trimq.wire.body.group import DirectoryStatus, GroupStatus, ReplicaStatus, RoleChangeRow
from trimq.wire.body.route import KVTable
from trimq.wire.body.stats import (
    ConnectionRuntime,
    EpochEntry,
    EpochEntryCache,
    HARuntimeInfo,
    IndexUnit,
    QueryConsumeQueue,
)
from trimq.wire.codes import VERSION, RequestCode, ResponseCode
from trimq.wire.headers.admin import GroupStatusHeader, QueryConsumeQueueHeader, StatsDataHeader
from trimq.wire.reasons import Reason
from trimq.wire.signature import Credentials

if TYPE_CHECKING:
    from broker.replication.replicator import RaftReplicator
    from broker.store.fs import FileSystem
    from broker.store.message_store import MessageStore
    from trimq.env import Clock

__all__ = ["BrokerAdmin", "CleanupAdmin", "Inspection", "Parts", "group_status", "shared_settings"]

log = logging.getLogger(__name__)


VERSION_NAME = "V5_3_3"
"""RocketMQ's name for the version that trimq reports (`trimq.wire.codes.VERSION`)."""


NO_POOL = (1 << 31) - 1
"""The number of free buffers that a RocketMQ broker reports when it has no buffer pool."""

PROBE_S = 1.0
REFUSALS_MAX = 20
"""The number of exceeded quotas that the runtime statistics name."""

SHARED_KEYS = (
    *("fileReservedTime", "fileReservedSeconds", "cleanFileForciblyEnable", "raftUnsafeAsyncFlush"),
    *("autoCreateTopicEnable", "autoCreateSubscriptionGroup", "defaultTopicQueueNums", "brokerPermission"),
    *("namespaceIsolationEnable", "strictSubscription", "enablePropertyFilter", "extensions", "maxMessageSize"),
    *("messageDelayLevel", "timerWheelEnable", "timerMaxDelaySec", "timerRollSeconds", "recallMessageEnable"),
    *("rejectTransactionMessage", "transactionCheckMax", "duplicateWindowSeconds", "idempotencyKeysMax"),
)
"""The settings by which clients would notice which replica leads, if they differed."""
_SHARED = {each.metadata["key"]: each.name for each in fields(BrokerConfig) if each.metadata["key"] in SHARED_KEYS}
FACTS = {"filterServerNums": "0", "useTLS": "false"}
"""Keys that are not trimq settings, but that tools such as exportConfigs assume to be present."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The parts of a replica that status and metrics are read from."""

    config: BrokerConfig
    state: GroupState
    store: MessageStore
    fs: FileSystem
    replicator: Replicator
    clock: Clock
    counters: Counters
    rates: Rates
    timings: Timings
    lag: ConsumerLag
    stored: StoreMetrics
    holds: HoldTable
    members: GroupMembers
    clients: ClientTable
    access: Access
    schedule: DelayLevels
    pools: Mapping[str, WorkerPool]
    address: Callable[[], str]
    """Returns the `ip:port` that is advertised to clients."""
    broker_id: Callable[[], int]
    """Returns the id under which this replica is registered. The leader's is 0."""
    logical_topics: Callable[[], int]
    registration_problems: Callable[[], Mapping[str, str]]
    directory: Callable[[], DirectoryStatus | None]
    crashes: Crashes
    tls: ServerTls | None
    """The TLS settings that the client port uses."""
    connections: Callable[[], int]
    resident_bytes: Callable[[], int | None]
    pid: int
    started_ms: int
    version: str

    def expiries(self) -> dict[str, Expiry]:
        """Return when the configured "certificate" and its "authority" expire."""
        if self.tls is None or (own := self.tls.expiry()) is None:
            return {}
        paths = {self.config.tls_trusted, self.config.tls_authority} - {""}
        signers = sorted(filter(None, (authority_expiry(path, own.path) for path in paths)), key=attrgetter("at_ms"))
        return {"certificate": own} | ({"authority": signers[0]} if signers else {})

    def distrusting_file(self) -> str:
        """Return the CA file for verifying other replicas if it would not accept this one's certificate, or ""."""
        own, trusted = None if self.tls is None else self.tls.expiry(), self.config.tls_trusted
        if own is None or not trusted or len(self.config.peers) < 2:
            return ""
        return trusted if authority_expiry(trusted, own.path) is None else ""


class BrokerAdmin(Component):
    """Serves the runtime statistics, configuration and status of one replica."""

    def __init__(self, parts: Parts, live: LiveConfig, admission: Admission, peers: Peers) -> None:
        self._parts = parts
        self._peers = peers
        self._live = live
        self._admission = admission

    @route(RequestCode.GET_BROKER_RUNTIME_INFO, needs=Needs.NOTHING, right=INSPECT)
    async def runtime(self, request: Request) -> bytes:
        """Return runtime statistics under the keys that mqadmin and the dashboard read."""
        hellos = await self._peers.hellos(PROBE_S) if "probe" in request.ext else {}
        figures = await self._figures()
        if silent := [node for node, response in hellos.items() if response is None]:
            figures["silentPeers"] = " ".join(silent)
        return request.success(body=KVTable(table=figures).to_json())

    @route(RequestCode.GET_BROKER_CONFIG, needs=Needs.NOTHING, right=INSPECT)
    async def configuration(self, request: Request) -> bytes:
        """Return every setting with its effective value, in Java properties format."""
        config = self._live.now
        shown = {**FACTS, **{each.metadata["key"]: _setting_text(config, each.name) for each in fields(config)}}
        shown["tls.server.keyPassword"] = ""
        shown["tierRegion"] = config.bucket_region
        lines = [f"{key}={value}" for key, value in (shown | self._in_effect()).items()]
        version = data_version(self._parts.state, self._parts.replicator)
        body = ("\n".join(sorted(lines)) + "\n").encode()
        return request.success({"version": version.to_json().decode()}, body=body)

    def _in_effect(self) -> dict[str, str]:
        """Return the settings whose effective value follows from the replica group's state, and not from the file."""
        config, replicator = self._parts.config, self._parts.replicator
        found = dict.fromkeys(
            ("aclEnable", "authenticationEnabled", "authorizationEnabled"), _text(self._parts.access.on)
        )
        found["mappedFileSizeCommitLog"] = str(replicator.detail.segment_bytes)
        if config.replication is Strategy.LOCAL and len(replicator.replicas.voters) <= 1:
            return found
        strategy, broker_id = Strategy(replicator.strategy), self._parts.broker_id()
        master = BrokerRole.ASYNC_MASTER if strategy is Strategy.ASYNC else BrokerRole.SYNC_MASTER
        found |= {
            "replicationStrategy": strategy,
            "enableDLegerCommitLog": _text(strategy is Strategy.RAFT),
            "brokerId": str(broker_id),
            "brokerRole": BrokerRole.SLAVE if broker_id else master,
        }
        syncs = not config.unsafe_async_flush if strategy is Strategy.RAFT else replicator.detail.flush_sync
        found["flushDiskType"] = FlushDiskType.SYNC_FLUSH if syncs else FlushDiskType.ASYNC_FLUSH
        if strategy is Strategy.SYNC and not config.auto_in_sync:
            found["inSyncReplicas"] = str(replicator.detail.required)
        return found

    @route(RequestCode.UPDATE_BROKER_CONFIG, destructive=True)
    async def update_configuration(self, request: Request) -> bytes:
        """Atomically change allowlisted settings for the whole replica group, through the log.

        An empty value removes the group-wide setting, so that each replica's configuration file applies again. The
        response contains the effective values, because a follower that forwarded the request may not have applied them
        yet.
        """
        try:
            wanted = read_properties(decode(request.command.body))
        except ValueError as problem:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"configuration not changed: {problem}") from None
        if not wanted:
            raise Refused(ResponseCode.SYSTEM_ERROR, "the request body contains no key=value setting")
        config, changes = self._parts.config, list[Op]()
        for key, typed in wanted.items():
            try:
                parsed = check(key, typed) if typed else None
                wanted[key] = value = _text(parsed) if isinstance(parsed, int) else typed  # the log has no units
                check_setting(key, value)
            except (ConfigError, ValueError) as problem:
                raise Refused(ResponseCode.NO_PERMISSION, f"configuration not changed: {problem}") from None
            changes.append(ConfigPut(key, value, request.reply.peer))
        self._check_maintenance(wanted.get("maintenanceNode", ""))
        if (queues := wanted.get("defaultTopicQueueNums")) is not None:
            changes += resized_template(self._admission, int(queues or config.default_topic_queues))
        await self._admission.apply(changes)
        await create_system_topics(config, self._admission)
        summary = " ".join(f"{key}={value}" for key, value in wanted.items())
        log.info("replica group settings changed", extra={"by": request.reply.peer, "settings": summary})
        return request.success({key: _text(self._live.value(key)) for key in wanted})

    def _check_maintenance(self, node: str) -> None:
        """Raise `Refused` if another voter is in maintenance, so that only one of two concurrent commands succeeds."""
        other = self._admission.view.tables.settings.get("maintenanceNode")
        if node and other != node and other in dict(self._parts.replicator.replicas.voters):
            raise Refused(ResponseCode.ILLEGAL_OPERATION, f"configuration not changed: {other} is in maintenance")

    @route(RequestCode.GROUP_STATUS, needs=Needs.NOTHING, right=INSPECT)
    async def status(self, request: Request) -> bytes:
        """Return this replica's view of its replica group."""
        parts = self._parts
        group = GroupStatusHeader.from_ext(request.ext).group
        if group not in ("", parts.config.broker_name):
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"replica group {group} is not served here: this address serves {parts.config.broker_name}",
            )
        return request.success(body=encode_body(group_status(parts)))

    async def _figures(self) -> dict[str, str]:
        parts = self._parts
        status, rates, counters, queues = parts.replicator.status(), parts.rates, parts.counters, parts.store.log
        free, total = await parts.fs.space()
        now = parts.clock.wall_ms()
        times = self._admission.leader_term.statistics.put_times
        used = f"{1 - free / total:.4f}" if total else "0"
        disk_s = parts.timings.disk.median()
        figures = {
            "trimqVersion": parts.version,
            "accountsOn": str(parts.access.on).lower(),
            "innerAccount": str(parts.config.inner_account is not None).lower(),
            "keysWithoutAccount": str(parts.counters.keys_without_account),
            "logicalTopics": str(parts.logical_topics()),
            "registrationProblems": "; ".join(f"{at}: {why}" for at, why in parts.registration_problems().items()),
            "quotaRefusals": json.dumps(parts.access.throttle.recently_refused()[:REFUSALS_MAX]),
            "unlinkedVoters": " ".join(parts.replicator.unlinked_voters),
            "lastRefusal": counters.last_refusal if rates.lasts("put_refused") else "",
            "recentCrashes": str(parts.crashes.recent()),
            "divergedMessages": str(sum(count for _, count in status.diverged)),
            "divergedFiles": " ".join(path for path, _ in status.diverged),
            "readFailuresPerMinute": str(round(60 * rates.rate("read_failures", 6))),
            "taskFailuresPerMinute": str(round(60 * rates.rate("task_failures", 6))),
            "clockMovedMs": str(parts.store.ages.moved_ms()),
            "brokerVersionDesc": VERSION_NAME,
            "brokerVersion": str(VERSION),
            "brokerActive": str(status.health is StorageHealth.OK).lower(),
            "putTps": rates.tps3("put_messages"),
            "getTotalTps": rates.tps3("get_requests_found", "get_requests_missed"),
            "getFoundTps": rates.tps3("get_requests_found"),
            "getMissTps": rates.tps3("get_requests_missed"),
            "getTransferredTps": rates.tps3("get_messages"),
            "getTransferedTps": rates.tps3("get_messages"),
            "msgPutTotalYesterdayMorning": str(rates.yesterday_morning.put_messages),
            "msgPutTotalTodayMorning": str(rates.this_morning.put_messages),
            "msgPutTotalTodayNow": str(counters.put_messages),
            "msgGetTotalYesterdayMorning": str(rates.yesterday_morning.get_messages),
            "msgGetTotalTodayMorning": str(rates.this_morning.get_messages),
            "msgGetTotalTodayNow": str(counters.get_messages),
            "pageCacheLockTimeMills": "0",
            "earliestMessageTimeStamp": str(await parts.store.earliest_time()),
            "commitLogDiskRatio": used,
            "consumeQueueDiskRatio": used,
            "commitLogDirCapacity": f"Total : {total / 2**30:.1f} GiB, Free : {free / 2**30:.1f} GiB.",
            "keptBytes": str(parts.store.kept.size),
            "keptFor": parts.store.kept.holder,
            "commitLogMinOffset": str(queues.first_position),
            "commitLogMaxOffset": str(queues.last.end),
            "bootTimestamp": str(parts.started_ms),
            "runtime": _duration(now - parts.started_ms),
            "putMessageTimesTotal": str(counters.put_messages),
            "putMessageFailedTimes": str(counters.put_refused),
            "putMessageDistributeTime": " ".join(f"[{name}]:{n}" for name, n in times.last_minute(now).items()),
            "putMessageEntireTimeMax": str(times.longest_ms),
            "getMessageEntireTimeMax": str(parts.store.longest_read_ms),
            "putMessageSizeTotal": str(counters.put_bytes),
            "putMessageAverageSize": f"{counters.put_bytes / max(1, counters.put_messages):.1f}",
            "dispatchBehindBytes": str(max(0, queues.last.end - status.visible)),
            "dispatchMaxBuffer": "0",
            "remainHowManyDataToFlush": "0 B",
            "remainTransientStoreBufferNumbs": str(NO_POOL),
            "startAcceptSendRequestTimeStamp": "0",
            "connections": str(parts.connections()),
            "heldPulls": str(len(parts.holds)),
            "role": status.role.value,
            "term": str(status.term),
            "ready": str(status.ready).lower(),
        }
        for kind, expiry in parts.expiries().items():
            figures |= {f"{kind}File": expiry.path, f"{kind}ExpiresMs": str(expiry.at_ms)}
        if parts.tls is not None and parts.tls.problem:
            figures["certificateProblem"] = parts.tls.problem
        if distrusting := parts.distrusting_file():
            figures["certificateUntrustedBy"] = distrusting
        if (tier := parts.store.tier) is not None:
            damaged = tier.damaged
            figures["tierUnavailable"] = tier.unavailable
            figures["tierWriteError"] = min(tier.write_errors.values(), default="")
            figures["tierDamagedObjects"] = str(len(damaged))
            figures["tierDamage"] = " ".join(min(damaged.items(), default=()))
        if (resident := parts.resident_bytes()) is not None:
            figures["residentBytes"] = str(resident)
        if disk_s is not None:
            figures["diskWriteMs"] = f"{disk_s * 1000:g}"
        if (late_s := parts.timings.late.median()) is not None:
            figures["loopLagMs"] = f"{late_s * 1000:g}"
        for name in ("send", "pull", "ack", "query"):
            pool = parts.pools.get(name)
            figures[f"{name}ThreadPoolQueueSize"] = str(pool.queued if pool is not None else 0)
            figures[f"{name}ThreadPoolQueueHeadWaitTimeMills"] = "0"
            figures[f"{name}ThreadPoolQueueCapacity"] = str(parts.config.pool_queue)
        for level, (delivered, end) in parts.schedule.waiting().items():
            figures[f"scheduleMessageOffset_{level}"] = f"{delivered},{end}"
        figures["clockMs"] = str(parts.clock.wall_ms())  # after the reads, which may be slow
        return dict(sorted(figures.items()))


def shared_settings(parts: Parts) -> dict[str, str]:
    config = in_force(parts.config, parts.state)
    found = {key: _setting_text(config, name) for key, name in _SHARED.items()}
    return found | {"tierLocation": "set" if config.tier else ""}  # each replica may have its own


def _setting_text(config: BrokerConfig, name: str) -> str:
    value = getattr(config, name)
    if name == "delay_levels_ms":
        return " ".join(map(_level, value))
    return str(round(value * 1000)) if isinstance(value, float) else _text(value)  # such a setting is in milliseconds


def group_status(parts: Parts) -> dict[str, object]:
    """Return the GROUP_STATUS body: `GroupStatus` with a few more fields. Only this replica's row is complete."""
    status = parts.replicator.status()
    role = status.role.value if status.health in (StorageHealth.OK, StorageHealth.SUSPECT) else status.health.value
    own = ReplicaStatus(
        addr=parts.address(),
        awaitsAccounts=parts.access.locked,
        commit=status.commit,
        dispatched=status.dispatched,
        failovers=len(recent_failovers(parts.state.rows, parts.clock.wall_ms())),
        last=status.last,
        pid=parts.pid,
        ready=status.ready,
        role=role,
        term=status.term,
        learner=status.role is ReplicaRole.LEARNER,
        peer=status.peer_address,
        uuid=status.store_uuid,
        version=parts.version,
        rank=status.rank,
        overridden=sorted(parts.state.settings.all()),
        settings=shared_settings(parts),
        suspect=status.health is StorageHealth.SUSPECT,
        took=parts.counters.put_messages,
        gave=parts.counters.get_messages,
        roles=[
            RoleChangeRow(
                ago=round((trio.current_time() - past.at) * 1000),
                leader=past.event.leader.leader_id,
                ready=past.event.ready,
                role=past.event.role.value,
                silent=past.silent_ms,
                term=past.event.term,
            )
            for past in status.history
        ],
    )
    replicas: dict[str, dict[str, object]] = {}
    members = parts.replicator.replicas
    for node, address in (*members.voters, *members.learners):
        replicas[node] = {"addr": address, "role": "leader" if node == status.leader.leader_id else "unknown"}
    for node, _address in members.learners:
        replicas[node]["learner"] = True
    for peer in status.peers:
        replicas.setdefault(peer.node_id, {}).update(
            {"connected": peer.connected, "lag_bytes": peer.lag_bytes, "match": peer.match, "state": peer.state}
        )
    log = parts.store.log
    replicas[status.node_id] = {
        **{key: getattr(own, key) for key in own.__struct_fields__},
        "detail": status.detail,
        "first": status.first,
        "durable": status.durable,
        "lastPosition": log.last.end,
        "lastTerm": log.last.term,
        "incomplete": log.lacks_start,
        "onReserve": parts.store.on_reserve,
        "visible": status.visible,
        "inSync": list(parts.replicator.replicas.in_sync),
    }
    group = GroupStatus(
        cluster=parts.config.cluster_name,
        directory=parts.directory(),
        group=parts.config.broker_name,
        leader=status.leader.leader_id or None,
        answeredBy=status.node_id,
        configured=len(parts.config.peers),
        lineage=f"{lineage:x}" if (lineage := parts.replicator.identity.lineage) else "",
        maintenance=parts.replicator.avoided,
        strategy=status.strategy,
        term=status.term,
    )
    return {**{key: getattr(group, key) for key in group.__struct_fields__}, "replicas": replicas}


def _text(value: object) -> str:
    if value is None:
        return ""
    if isinstance(value, Credentials):
        return value.user  # never expose the secret
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ";".join(f"{each.id}-{each.address}" if hasattr(each, "address") else str(each) for each in value)
    return str(value)


def _level(milliseconds: int) -> str:
    """Format a delay in the style of `messageDelayLevel`: 30s, 10m, 2h."""
    seconds = milliseconds // 1000
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds and seconds % size == 0:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def _duration(milliseconds: int) -> str:
    seconds = max(0, milliseconds) // 1000
    minutes, hours, days = seconds // 60 % 60, seconds // 3600 % 24, seconds // 86400
    return f"[ {days} days, {hours} hours, {minutes} minutes, {seconds % 60} seconds ]"


class CleanupAdmin(Component):
    """Serves cleanup requests for one replica."""

    def __init__(self, store: MessageStore) -> None:
        self._store = store

    @route(RequestCode.DELETE_EXPIRED_COMMITLOG, needs=Needs.NOTHING, destructive=True)
    async def expired_log(self, request: Request) -> bytes:
        """Delete expired log segments now, regardless of `deleteWhen`."""
        try:
            removed = await self._store.retain(any_hour=True)
        except (StoreError, OSError) as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"retention failed: {error}") from None
        return request.success(remark=f"segments removed: {removed}")

    @route(RequestCode.CLEAN_UNUSED_TOPIC, needs=Needs.NOTHING, destructive=True)
    async def unused_topics(self, request: Request) -> bytes:
        """Report that there are no unused topics to clean up."""
        return request.success(remark="nothing to do: queues are deleted together with their topic")


UNITS_MAX = 1_024
"""The maximum number of index units in one response."""


class Inspection(Component):
    """Reports the internals of the replica that receives the request."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        replicator: RaftReplicator,
        clients: ClientTable,
        statistics: Statistics,
    ) -> None:
        self._config = config
        self._state = state
        self._store = store
        self._replicator = replicator
        self._clients = clients
        self._statistics = statistics

    @route(RequestCode.QUERY_CONSUME_QUEUE, needs=Needs.NOTHING, right=SEE_TOPIC)
    async def index_units(self, request: Request) -> bytes:
        """Return units of a queue's index and, given a consumer group, whether each matches its filter."""
        header = QueryConsumeQueueHeader.from_ext(request.ext)
        info = self._state.topics.get(header.topic.encode())
        if info is None:
            raise Refused(ResponseCode.TOPIC_NOT_EXIST, f"No topic in this broker. topic: {header.topic}")
        if not 0 <= header.queue_id < max(info.read_queues, info.write_queues):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"topic {header.topic} has no queue {header.queue_id}")
        key = key_of(info.tid, header.queue_id)
        low, end = self._store.queues.first_offset(key), self._store.queues.next_offset(key)
        at = max(self._store.queues.first_unit(key), header.index)
        words = None
        if at < end:
            try:
                words = await self._store.queues.units(key, at, min(max(1, header.count), UNITS_MAX))
            except (LookupError, StoreError, OSError) as error:
                raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the index at offset {at}: {error}") from None
        wanted = self._filter(header)
        units = [
            IndexUnit(
                physicOffset=words[place],
                physicSize=words[place + 1],
                tagsCode=words[place + 2],
                eval=wanted is None or wanted.codes is None or words[place + 2] in wanted.codes,
            )
            for place in range(0, len(words or ()), UNIT_WORDS)
            if words is not None
        ]
        body = QueryConsumeQueue(maxQueueIndex=end, minQueueIndex=low, queueData=units)
        return request.success(body=body.to_json())

    def _filter(self, header: QueryConsumeQueueHeader) -> TagFilter | None:
        live = self._clients.consumer_group(header.consumer_group) if header.consumer_group else None
        held = live.subscriptions().get(header.topic) if live is not None else None
        if held is None:
            return None
        try:
            return parse_tags(held.expression, held.expression_type)
        except FilterError:
            return None

    @route(RequestCode.VIEW_BROKER_STATS_DATA, needs=Needs.NOTHING, right=INSPECT)
    async def statistics(self, request: Request) -> bytes:
        """Return one statistic, such as `TOPIC_PUT_NUMS` of a topic or `GROUP_GET_NUMS` of `topic@group`."""
        header = StatsDataHeader.from_ext(request.ext)
        found = self._statistics.data(header.stats_name, header.stats_key)
        if found is None:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"The stats <{header.stats_name}> <{header.stats_key}> not exist: nothing was counted under this name",
                Reason.NOT_FOUND.ext,
            )
        return request.success(body=found.to_json())

    @route(RequestCode.GET_BROKER_HA_STATUS, needs=Needs.NOTHING, right=INSPECT)
    async def replication(self, request: Request) -> bytes:
        """Return the replication status: the followers' progress on a leader, or its own on a follower."""
        status = self._replicator.status()
        addresses = dict((*self._replicator.replicas.voters, *self._replicator.replicas.learners))
        end = self._store.log.last.end
        rows = [self._row(peer, addresses.get(peer.node_id, peer.node_id), end) for peer in status.peers]
        leading = status.role is ReplicaRole.LEADER
        body = HARuntimeInfo(
            master=leading,
            masterCommitLogMaxOffset=end if leading else 0,
            haConnectionInfo=rows if leading else [],
            inSyncSlaveNums=sum(row.inSync for row in rows) if leading else 0,
            haClientRuntimeInfo={}
            if leading
            else {"masterAddr": status.leader.addr, "maxOffset": end, "activated": bool(status.leader.addr)},
        )
        return request.success(body=body.to_json())

    def _row(self, peer: FollowerStatus, address: str, end: int) -> ConnectionRuntime:
        return ConnectionRuntime(
            addr=address,
            diff=peer.lag_bytes,
            inSync=peer.connected and peer.lag_bytes < self._config.gap_bytes,
            slaveAckOffset=max(0, end - peer.lag_bytes),
            transferFromWhere=max(0, end - peer.lag_bytes),
        )

    @route(RequestCode.GET_BROKER_EPOCH_CACHE, needs=Needs.NOTHING, right=INSPECT)
    async def epochs(self, request: Request) -> bytes:
        """Return the terms of this log, each with its range of log positions."""
        starts = self._store.log.terms.starts()
        end = self._store.log.last.end
        ends = [*(start.first_position for start in starts[1:]), end]
        body = EpochEntryCache(
            brokerName=self._config.broker_name,
            clusterName=self._config.cluster_name,
            brokerId=0 if self._replicator.role.role is ReplicaRole.LEADER else self._rank() + 1,
            epochList=[
                EpochEntry.of(start.term, start.first_position, until)
                for start, until in zip(starts, ends, strict=True)
            ],
            maxOffset=end,
        )
        return request.success(body=body.to_json())

    def _rank(self) -> int:
        return self._replicator.replicas.rank(self._replicator.node_id)
