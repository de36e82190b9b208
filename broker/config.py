"""The configuration of one replica, as a frozen dataclass that is set with RocketMQ's keys.

Each `-c` file configures one replica of one replica group; `trimq.typed_text` describes the file formats. Each field
declares its key, the key's older spellings, a parser and the allowed values. An invalid value fails startup with an
error that gives the key, the value and the allowed range. An unknown key is logged once and ignored, unless it asks for
protection that the broker would lack (`trimq.security_keys`).

Defaults are RocketMQ's unless the field documents otherwise. trimq adds some keys of its own, such as
`replicationStrategy`, `raftHeartbeatMs`, `raftElectionMs`, `raftUnsafeAsyncFlush`, `duplicateWindowSeconds`,
`fileReservedSeconds`, `metricsPort`, `maxFrameSize`, `adminAllowFrom`, `webSocketEnable`, `webSocketAllowedOrigins`,
`vipChannelEnable`, `timerRollSeconds` and `peerAuthenticationRequired`.

Existing RocketMQ configurations often tune Java's thread pools, page cache and file layout. Such files work unchanged:
these keys are logged once at startup, with the reason why they have no effect (`NO_EFFECT`). A few settings give the
operator a guarantee, such as TLS only or controller mode. Ignoring one would be worse than not starting, so they fail
startup (`REFUSED`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import InitVar, dataclass, field, fields, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

from broker.auth.plain_acl import plain_files
from broker.metadata.ops import LEVEL_8
from broker.store.identity import stored_group
from broker.store.retention import RetentionConfig
from trimq import typed_values as values
from trimq.remoting.address_page import page_of
from trimq.remoting.self_signed import SelfSignedTls
from trimq.remoting.tls import ServerTls
from trimq.security_keys import TLS_DISABLED, TLS_OPTIONAL, Protection, check_ignored, check_tls, is_off
from trimq.typed_text import Settings, read_settings, real_path
from trimq.typed_values import ConfigError, InvalidValue, Parser, address, known_key, milliseconds, nearest, parts
from trimq.wire.signature import Credentials, account

__all__ = [
    "DEFAULT_DELAY_LEVELS",
    "NO_EFFECT",
    "REFUSED",
    "VIP_OFFSET",
    "BrokerConfig",
    "BrokerRole",
    "ConfigError",
    "FlushDiskType",
    "Loaded",
    "Parser",
    "Peer",
    "Strategy",
    "load_config",
    "parse_settings",
    "peers_parser",
]

VIP_OFFSET = -2
"""The VIP port, relative to listenPort. It is fixed because clients derive the port from a route."""

_POOL = "trimq has no thread pools"
_LAYOUT = "the layout under storePathRootDir is fixed"
_FLUSH = "group commit decides when to flush"
_QUEUE = "consume queues share one index"
_MEMORY = "files are not memory-mapped"
_LATER = "not implemented"
_LINKS = "replication connections are tuned automatically"

NO_EFFECT: Mapping[str, str] = {
    "enableAcl": "not a RocketMQ key either; use aclEnable for access control",
    "isolateLogEnable": "one log per process",
    "sendHeartbeatTimeoutMillis": "registration serves as the heartbeat",
    "brokerHeartbeatTimeoutMillis": "registration serves as the heartbeat",
    "controllerAddr": "there is no controller",
    "rocketmqHome": "no installation directory is needed",
    "storePathCommitLog": _LAYOUT,
    "storePathDLedgerCommitLog": _LAYOUT,
    "storePathConsumeQueue": _LAYOUT,
    "storePathIndex": _LAYOUT,
    "storePathEpochFile": _LAYOUT,
    "storeCheckpoint": _LAYOUT,
    "abortFile": _LAYOUT,
    "mappedFileSizeConsumeQueue": _QUEUE,
    "enableConsumeQueueExt": _QUEUE,
    "mappedFileSizeConsumeQueueExt": _QUEUE,
    "bitMapLengthConsumeQueueExt": _QUEUE,
    "flushIntervalCommitLog": _FLUSH,
    "flushIntervalConsumeQueue": _FLUSH,
    "flushCommitLogLeastPages": _FLUSH,
    "flushConsumeQueueLeastPages": _FLUSH,
    "flushLeastPagesWhenWarmMapedFile": _FLUSH,
    "flushCommitLogThoroughInterval": _FLUSH,
    "flushConsumeQueueThoroughInterval": _FLUSH,
    "flushCommitLogTimed": _FLUSH,
    "commitIntervalCommitLog": _FLUSH,
    "commitCommitLogLeastPages": _FLUSH,
    "commitCommitLogThoroughInterval": _FLUSH,
    "flushConsumerOffsetInterval": "offsets are stored in the log",
    "flushConsumerOffsetHistoryInterval": "offsets are stored in the log",
    "flushDelayOffsetInterval": "delay progress is stored in the log",
    "transientStorePoolEnable": _MEMORY,
    "transientStorePoolSize": _MEMORY,
    "fastFailIfNoBufferInStorePool": _MEMORY,
    "warmMapedFileEnable": _MEMORY,
    "destroyMapedFileIntervalForcibly": _MEMORY,
    "redeleteHangedFileInterval": _MEMORY,
    "deleteCommitLogFilesInterval": _MEMORY,
    "deleteConsumeQueueFilesInterval": _MEMORY,
    "osPageCacheBusyTimeOutMills": _MEMORY,
    "useReentrantLockWhenPutMessage": "a single writer appends, without a lock",
    "putThreadPoolQueueCapacity": _POOL,
    "sendMessageThreadPoolNums": _POOL,
    "putMessageFutureThreadPoolNums": _POOL,
    "pullMessageThreadPoolNums": _POOL,
    "litePullMessageThreadPoolNums": _POOL,
    "ackMessageThreadPoolNums": _POOL,
    "queryMessageThreadPoolNums": _POOL,
    "processReplyMessageThreadPoolNums": _POOL,
    "adminBrokerThreadPoolNums": _POOL,
    "clientManageThreadPoolNums": _POOL,
    "consumerManageThreadPoolNums": _POOL,
    "heartbeatThreadPoolNums": _POOL,
    "endTransactionThreadPoolNums": _POOL,
    "serverWorkerThreads": _POOL,
    "serverCallbackExecutorThreads": _POOL,
    "serverSelectorThreads": _POOL,
    "serverOnewaySemaphoreValue": _POOL,
    "serverAsyncSemaphoreValue": _POOL,
    "serverSocketSndBufSize": "the operating system sizes socket buffers",
    "serverSocketRcvBufSize": "the operating system sizes socket buffers",
    "serverPooledByteBufAllocatorEnable": _POOL,
    "useEpollNativeSelector": _POOL,
    "brokerFastFailureEnable": "requests are handled as soon as they are read",
    "waitTimeMillsInSendQueue": "requests are handled as soon as they are read",
    "waitTimeMillsInPullQueue": "requests are handled as soon as they are read",
    "checkTransactionMessageEnable": "half messages are always checked",
    "timerPrecisionMs": "timers always have millisecond precision",
    "timerInterceptDelayLevel": "delay levels are delivered by a separate service",
    "filterSupportRetry": "retried messages are redelivered regardless of the current filter",
    "enableCalcFilterBitMap": "filters are evaluated at read time",
    "expectConsumerNumUseFilter": "filters are evaluated at read time",
    "maxErrorRateOfBloomFilter": "filters are evaluated at read time",
    "filterServerNums": "class filters are not supported",
    "filterDataCleanTimeSpan": "filters are evaluated at read time",
    "fetchNamesrvAddrByDnsLookup": "set namesrvAddr",
    "fetchNameSrvAddrByDnsLookup": "set namesrvAddr",
    "useStaticNameserverAddr": "set namesrvAddr",
    "forceRegister": "a registration is always sent",
    "compressedRegister": "registrations are not compressed",
    "registerBrokerTimeoutMills": "the registration timeout is fixed at 3 s",
    "brokerHeartbeatInterval": "registration serves as the heartbeat",
    "brokerNotActiveTimeoutMillis": "registration serves as the heartbeat",
    "enableSlaveActingMaster": "a slave always serves reads and stores offsets; a Raft group elects its leader",
    "enableRemoteEscape": "a slave never writes messages, so there is nothing to escape",
    "haMasterAddress": "a slave gets its master's address from the name server",
    "haMasterAddr": "a slave gets its master's address from the name server",
    "haSendHeartbeatInterval": _LINKS,
    "haHousekeepingInterval": _LINKS,
    "haTransferBatchSize": _LINKS,
    "haFlowControlEnable": _LINKS,
    "maxHaTransferByteInSecond": _LINKS,
    "totalReplicas": "the set of replicas is stored in the log",
    "allAckInSyncStateSet": "consumers see what all in-sync replicas have; inSyncReplicas applies to sends",
    "syncFromLastFile": "a slave copies the whole log",
    "enableBatchPush": "entries are always sent in batches",
    "disableConsumeIfConsumerReadSlowly": _LATER,
    "consumerFallbehindThreshold": _LATER,
    "messageIndexEnable": "the key index is always on, because deduplication uses it",
    "diskSpaceWarningLevelRatio": "diskReserveBytes controls when sends are rejected",
    "maxHashSlotNum": "the key index is sized automatically",
    "maxIndexNum": "the key index is sized automatically",
    "maxMsgsNumBatch": "a query returns the requested number of messages, up to 64",
    "metricsExporterType": "metrics are served on listenPort+8",
    "metricsPromExporterPort": "metrics are served on listenPort+8",
    "metricsPromExporterHost": "metrics are served on bindAddress",
    "configBlackList": "updateBrokerConfig can change only a few safe settings",
    "brokerConfigPath": "changes made by updateBrokerConfig are stored in the log, for all replicas",
    "startAcceptSendRequestTimeStamp": "sends are accepted as soon as the replica is ready",
    "duplicationEnable": "every log entry is verified",
    "offsetCheckInSlave": "only the leader corrects offsets",
    "cleanResourceInterval": _MEMORY,
    "checkCRCOnRecover": "always on",
}
"""Maps each ignored key, in its newest spelling, to the reason why it has no effect."""

REFUSED: Mapping[str, tuple[frozenset[str], str]] = {
    "brokerConfigPaths": (
        frozenset(),
        "a broker container file is not needed: pass each of these files to one process with -c",
    ),
    "messageStorePlugIn": (
        frozenset(),
        "store plug-ins are not supported; set tierLocation for tiered storage",
    ),
    "enableControllerMode": (
        frozenset({"true"}),
        "controller mode is not supported; use enableDLegerCommitLog for failover",
    ),
    "useTLS": (
        frozenset({"true"}),
        "to require TLS, set tls.server.certPath, tls.server.keyPath and tls.server.mode=enforcing instead",
    ),
}
"""Maps a key to the values that fail startup (empty means any value) and the reason. Other values have no effect."""


DEFAULT_DELAY_LEVELS = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"
"""RocketMQ's default `messageDelayLevel`. Levels are numbered from 1."""


@dataclass(frozen=True, slots=True)
class Peer:
    """One entry of `dLegerPeers`: a replica's id and the address of its Raft listener."""

    id: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


def permission_parser() -> Parser:
    """Return a parser for a broker permission: 2 (write only), 4 (read only) or 6 (both)."""

    def read(value: str) -> int:
        number = int(value)
        if number not in (2, 4, 6):
            raise ValueError(value)
        return number

    return Parser(read, "2 (write only), 4 (read only) or 6 (both)")


def peers_parser() -> Parser:
    """Return a parser for `n0-host:40911;n1-host:40911`.

    The id ends at the first hyphen, so host names may contain hyphens.
    """

    def read(value: str) -> tuple[Peer, ...]:
        found: dict[str, Peer] = {}
        for part in parts(value):
            name, hyphen, where = part.partition("-")
            if not hyphen or not name:
                raise InvalidValue(f"{part!r} has no id before its first hyphen")
            if name in found:
                raise InvalidValue(f"duplicate id {name!r}")
            found[name] = Peer(name, *address(where))
        return tuple(found.values())

    return Parser(
        read, "id-host:port;id-host:port;... with unique ids, for example n0-10.0.0.1:40911;n1-10.0.0.2:40911"
    )


def tier_parser() -> Parser:
    """Return a parser for a directory or bucket URL. Errors omit the value, because a URL may contain a secret."""

    def read(value: str) -> str:
        bucket = r"https?://([\w.-]+|\[[\da-f:]+\])(:\d{1,5})?/[a-z\d][a-z\d.-]{1,61}[a-z\d](/\w[\w.-]*)*/?"
        if not re.fullmatch(rf"|/[^\x00-\x1f]*|{bucket}", value, re.ASCII):
            raise ValueError("neither")
        return value

    return Parser(read, "an absolute directory path, or http[s]://host[:port]/bucket[/prefix]", secret=True)


def delay_levels_parser() -> Parser:
    """Return a parser that turns `1s 5s 1m ...` into milliseconds per level. Index 0 is level 1."""

    def read(value: str) -> tuple[int, ...]:
        levels = tuple(map(milliseconds, parts(value)))
        if not 1 <= len(levels) <= 64:
            raise InvalidValue(f"{len(levels)} levels")
        return levels

    return Parser(read, "1 to 64 delays such as 1s 5s 1m 2h, separated by spaces")


# `_key` wraps `dataclasses.field`, and its defaults are immutable:
# ruff: noqa: RUF009


class BrokerRole(StrEnum):
    ASYNC_MASTER = "ASYNC_MASTER"
    SYNC_MASTER = "SYNC_MASTER"
    SLAVE = "SLAVE"


class FlushDiskType(StrEnum):
    SYNC_FLUSH = "SYNC_FLUSH"
    ASYNC_FLUSH = "ASYNC_FLUSH"


class TlsMode(StrEnum):
    DISABLED = "disabled"
    PERMISSIVE = "permissive"
    ENFORCING = "enforcing"


class Strategy(StrEnum):
    """The replication strategy of the log. `auto` derives it from enableDLegerCommitLog and brokerRole."""

    AUTO = "auto"
    RAFT = "raft"
    SYNC = "sync"
    ASYNC = "async"
    LOCAL = "local"


_BROKER_ID_MAX = 255
"""The broker id is the low byte of the epochs that a replica may open."""
_MESSAGE_BYTES_MAX = 4 << 20
"""A log entry fits one message of this size plus its properties. Clients also reject larger messages."""
_MIB = 1 << 20
_GIB = 1 << 30
_AMAZON_ENDPOINT = re.compile(
    r"https?://[^/]*?[.-]([a-z]{2}(?:-[a-z]+)+-\d+)(?:\.vpce)?\.amazonaws\.com(?:\.cn)?[:/]", re.IGNORECASE
)


def _key(name: str, parser: Parser, default: Any, *older: str) -> Any:
    """Declare a field that is set by the key `name`, or by its `older` spellings.

    Returns Any, like `dataclasses.field`.
    """
    metadata = {"key": name, "parser": parser, "older": older}
    return field(default=default, metadata=metadata, repr=not parser.secret)


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerConfig:
    """The settings of one replica. Create it with `parse_settings`, or with keyword arguments."""

    # --- identity
    cluster_name: str = _key(
        "brokerClusterName",
        values.text(r"[\w.%-]{1,127}", "a name of up to 127 letters, digits, . _ -"),
        "DefaultCluster",
    )
    broker_name: str = _key(
        "brokerName", values.text(r"[\w.%-]{1,127}", "a name of up to 127 letters, digits, . _ -"), "broker-a"
    )
    broker_id: int = _key("brokerId", values.integer(0, 1 << 31), 0)
    """Used only by master-slave groups, where 0 is the master. Under Raft, ids follow from the sorted voters."""
    broker_role: BrokerRole = _key("brokerRole", values.choice(BrokerRole), BrokerRole.ASYNC_MASTER)
    flush_disk_type: FlushDiskType = _key("flushDiskType", values.choice(FlushDiskType), FlushDiskType.ASYNC_FLUSH)

    # --- listeners and advertised addresses
    namesrv: tuple[str, ...] = _key("namesrvAddr", values.address_list(), ())
    cluster_namesrv: tuple[str, ...] = _key("clusterNamesrvAddr", values.address_list(), ())
    """The name servers since the last change of machines. The broker registers with these and with `namesrv`."""
    fetch_namesrv: bool = _key("fetchNamesrvAddrByAddressServer", values.boolean(), False)
    """If namesrvAddr is unset, fetch the name servers from http://rmqAddressServerDomain:8080/rocketmq/nsaddr."""
    address_server: str = _key("rmqAddressServerDomain", values.text(r"[\w.:-]*", "a host, or host:port"), "")
    address_group: str = _key("rmqAddressServerSubGroup", values.text(r"[\w.-]{1,64}", "a name"), "nsaddr")
    listen_port: int = _key("listenPort", values.integer(0, 65535), 10911)
    """0 selects a free port (for tests and standalone mode)."""
    bind_address: str = _key("bindAddress", values.text(r"[\w.:%-]*", "an address to listen on"), "0.0.0.0")  # noqa: S104 (a server)
    broker_ip: str = _key("brokerIP1", values.text(r"[\w.:%\[\]-]*", "an address that clients can reach"), "")
    """The address advertised to clients: a host, or host:port if they must use a port other than listenPort.

    If empty, it is the local address through which this host reaches its name server.
    """
    ha_listen_port: int = _key("haListenPort", values.integer(0, 65535), 0)
    """The replication port of a master or slave. 0 means listenPort + 1."""
    ha_ip: str = _key("brokerIP2", values.text(r"[\w.:%-]*", "an address that the other replicas can reach"), "")
    """The address advertised to the other replicas. Defaults to brokerIP1."""
    metrics_port: int = _key("metricsPort", values.integer(-1, 65535), 0)
    """The HTTP port for /health and /metrics. 0 means listenPort + 8, and -1 disables it."""
    isolate_namespaces: bool = _key("namespaceIsolationEnable", values.boolean(), False)
    """Store the topics and consumer groups of a gRPC client's namespace as `NAMESPACE%NAME`."""
    web_socket: bool = _key("webSocketEnable", values.boolean(), True)
    """Open the WebSocket gateway on listenPort + 4. The offset is fixed because clients derive the port from a route.
    """
    web_socket_origins: tuple[str, ...] = _key("webSocketAllowedOrigins", values.origins(), ())
    """The origins of web pages that may connect, in addition to the gateway's own."""
    vip_channel: bool = _key("vipChannelEnable", values.boolean(), True)
    """Also listen on listenPort - 2, unless another listener needs that port (`broker.vip`)."""
    register_period_s: float = _key("registerNameServerPeriod", values.integer(10_000, 60_000, unit="ms"), 30.0)

    # --- storage
    store_dir: str = _key("storePathRootDir", values.folder("~/store"), "~/store")
    segment_bytes: int = _key(
        "mappedFileSizeCommitLog",
        values.integer(8 * _MIB, 4 * _GIB, unit="bytes"),
        _GIB,
        "mapedFileSizeCommitLog",
    )
    """Applied only when the replica group is created."""
    reserved_hours: int = _key("fileReservedTime", values.integer(1, 24 * 366 * 10, unit="hours"), 72)
    reserved_s: int = _key("fileReservedSeconds", values.integer(0, 366 * 86_400, unit="seconds"), 0)
    """If positive, the retention time, enforced at any hour. Overrides fileReservedTime and deleteWhen."""
    delete_when: tuple[int, ...] = _key("deleteWhen", values.hours(), (4,))
    disk_used_ratio: int = _key("diskMaxUsedSpaceRatio", values.integer(10, 95, unit="percent"), 75)
    disk_clean_ratio: int = _key("diskSpaceCleanForciblyRatio", values.integer(30, 99, unit="percent"), 85)
    clean_forcibly: bool = _key("cleanFileForciblyEnable", values.boolean(), True)
    disk_reserve: int = _key("diskReserveBytes", values.integer(0, 1 << 40, unit="bytes"), 256 * _MIB)
    tier: str = _key("tierLocation", tier_parser(), "")
    tier_local_bytes: int = _key("tierLocalBytes", values.integer(0, 1 << 50, unit="bytes"), 16 * _GIB)
    tier_account: Credentials | None = _key("tierCredentials", account("accessKey", "secretKey"), None)
    tier_region: str = _key("tierRegion", values.text(r"[\w-]{1,63}", "a region name"), "")
    """If empty, see `bucket_region`."""
    tier_addressing: str = _key("tierAddressing", values.text("auto|path|virtual", "auto, path or virtual"), "auto")
    node_process: int = _key("nodeProcess", values.integer(1, 1_024), 1)
    """Configurations with different numbers run in different processes (`broker.processes`)."""

    # --- topics and consumer groups
    default_topic_queues: int = _key("defaultTopicQueueNums", values.integer(1, 65_536), 8)
    auto_create_topic: bool = _key("autoCreateTopicEnable", values.boolean(), True)
    auto_create_group: bool = _key("autoCreateSubscriptionGroup", values.boolean(), True)
    cluster_topic: bool = _key("clusterTopicEnable", values.boolean(), True)
    broker_topic: bool = _key("brokerTopicEnable", values.boolean(), True)
    trace_topic: bool = _key("traceTopicEnable", values.boolean(), False, "autoTraceBrokerEnable")
    trace_on: bool = _key("traceOn", values.boolean(), True)
    """If false, send responses instruct clients not to write traces."""
    trace_topic_name: str = _key(
        "msgTraceTopicName", values.text(r"[%|\w-]{1,127}", "a topic name"), "RMQ_SYS_TRACE_TOPIC"
    )
    permission: int = _key("brokerPermission", permission_parser(), 6)
    admin_allow: tuple[str, ...] = _key("adminAllowFrom", values.networks(), ())
    """Hosts and networks, other than this machine, that may send requests that change configuration or destroy data."""
    proxy_from: tuple[str, ...] = _key("proxyProtocolFrom", values.networks(), ())
    """The load balancers whose connections start with a PROXY protocol header."""
    acl: bool = _key("aclEnable", values.boolean(), False)
    """Require authentication from the first start. It is always required once an account exists."""
    authentication: bool = _key("authenticationEnabled", values.boolean(), False)
    authorization: bool = _key("authorizationEnabled", values.boolean(), False)
    """aclEnable, authenticationEnabled and authorizationEnabled are equivalent: each turns on both checks."""
    first_account: Credentials | None = _key("initAuthenticationUser", account("username", "password"), None)
    """An admin account, created unless it exists. It also lets a locked-out operator regain access."""
    monitoring_account: Credentials | None = _key("initMonitoringUser", account("username", "password"), None)
    """An account that may read the cluster's state and metrics, created unless it exists."""
    inner_account: Credentials | None = _key(
        "innerClientAuthenticationCredentials", account("accessKey", "secretKey"), None
    )
    """The account that signs this broker's own requests and authenticates it to peers. Created like `first_account`."""
    peers_proven: bool = _key("peerAuthenticationRequired", values.boolean(), False)
    """Reject peers that cannot authenticate with the inner account."""
    acl_file: str = _key("aclFile", values.text(r".*", "the path of a plain_acl.yml or of a directory"), "")
    """With aclEnable, accounts are imported from this path while none exist. Defaults to ROCKETMQ_HOME/conf."""
    tls_mode: TlsMode = _key("tls.server.mode", values.choice(TlsMode), TlsMode.PERMISSIVE)
    tls_certificate: str = _key("tls.server.certPath", values.text(".*", "the path of a PEM file"), "")
    tls_key: str = _key("tls.server.keyPath", values.text(".*", "the path of a PEM file"), "")
    tls_password: str = _key("tls.server.keyPassword", values.hidden(), "")
    tls_authority: str = _key("tls.server.trustCertPath", values.text(".*", "the path of a PEM file"), "")
    """Require clients to present a certificate signed by this CA."""
    tls_trusted: str = _key("tls.client.trustCertPath", values.text(".*", "the path of a PEM file"), "")
    """Use TLS to connect to name servers and other brokers, and verify them against this CA.

    Replicas each have a certificate, and verify each other.
    """
    region_id: str = _key(
        "regionId", values.text(r"[\w.-]{1,64}", "a name of up to 64 letters, digits, . _ -"), "DefaultRegion"
    )
    delay_levels_ms: tuple[int, ...] = _key(
        "messageDelayLevel",
        delay_levels_parser(),
        delay_levels_parser().parse("messageDelayLevel", DEFAULT_DELAY_LEVELS),
    )
    """Index 0 is level 1."""
    strict_subscription: bool = _key("strictSubscription", values.boolean(), False)
    """Reject a consumer whose subscription differs from the rest of its group, or whose client id is in use."""
    server_side_reset: bool = _key("useServerSideResetOffset", values.boolean(), True)
    """If false, an offset reset is sent to every member of the consumer group (220), and fails if there is none."""
    max_feature_level: int = _key("maxFeatureLevel", values.integer(6, LEVEL_8), LEVEL_8)
    """The highest feature level that this replica announces or raises its group to. 7 allows a rollback to 0.4."""
    store_reply: bool = _key("storeReplyMessageEnable", values.boolean(), True)
    """Whether a reply is also stored after it is delivered to the waiting client."""
    property_filter: bool = _key("enablePropertyFilter", values.boolean(), True)
    """Whether SQL92 subscriptions are accepted. On by default, unlike in RocketMQ, because trimq bounds their cost."""
    notify_ids_changed: bool = _key("notifyConsumerIdsChangedEnable", values.boolean(), True)
    extensions: tuple[str, ...] = _key(
        "extensions", Parser(lambda text: tuple(parts(text)), "a comma-separated list of names"), ()
    )

    # --- transactions
    reject_transactions: bool = _key("rejectTransactionMessage", values.boolean(), False)
    transaction_timeout_ms: int = _key("transactionTimeOut", values.integer(100, 86_400_000, unit="ms"), 6_000)
    """The age of a half message at which its transaction is first checked with the producer."""
    transaction_check_interval_ms: int = _key(
        "transactionCheckInterval", values.integer(100, 86_400_000, unit="ms"), 30_000
    )
    transaction_check_max: int = _key("transactionCheckMax", values.integer(1, 10_000), 15)
    """The number of inconclusive checks after which a half message is discarded."""

    # --- timer messages
    timers: bool = _key("timerWheelEnable", values.boolean(), True)
    timer_max_delay_s: int = _key(
        "timerMaxDelaySec", values.integer(1, 100 * 366 * 86_400, unit="seconds"), 157_680_000
    )
    """Five years by default. RocketMQ's default is three days."""
    timer_roll_s: int = _key("timerRollSeconds", values.integer(1, 150_000, unit="seconds"), 129_600)
    """A timer message due further ahead than this is appended again at this interval. Applies for the log's lifetime.
    """
    recall: bool = _key("recallMessageEnable", values.boolean(), True)

    # --- limits
    max_message_bytes: int = _key("maxMessageSize", values.integer(1, (1 << 31) - 1, unit="bytes"), _MESSAGE_BYTES_MAX)
    long_polling: bool = _key("longPollingEnable", values.boolean(), True)
    short_polling_ms: int = _key("shortPollingTimeMills", values.integer(1, 60_000, unit="ms"), 1_000)
    hot_bytes: int = _key("maxTransferBytesOnMessageInMemory", values.integer(1024, 8 * _MIB, unit="bytes"), 256 << 10)
    hot_count: int = _key("maxTransferCountOnMessageInMemory", values.integer(1, 1024), 32)
    cold_bytes: int = _key("maxTransferBytesOnMessageInDisk", values.integer(1024, 8 * _MIB, unit="bytes"), 256 << 10)
    cold_count: int = _key("maxTransferCountOnMessageInDisk", values.integer(1, 1024), 32)
    """RocketMQ's defaults (64 KiB and 8) suit spinning disks. In trimq, a read fetches a whole entry anyway."""
    pool_queue: int = _key("sendThreadPoolQueueCapacity", values.integer(16, 1_000_000), 10_000)
    """The number of requests that may wait in one worker pool before new ones get SYSTEM_BUSY."""
    held_pulls_max: int = _key("pullThreadPoolQueueCapacity", values.integer(16, 10_000_000), 100_000)
    idempotency_keys_max: int = _key("idempotencyKeysMax", values.integer(2, 100_000_000), 400_000)
    connections_per_address: int = _key("maxConnectionsPerAddress", values.integer(0, 1_000_000), 0)
    max_frame_bytes: int = _key("maxFrameSize", values.integer(1 << 16, 16 * _MIB, unit="bytes"), 16 * _MIB)

    # --- master-slave
    in_sync_replicas: int = _key("inSyncReplicas", values.integer(1, 255), 2)
    """For SYNC_MASTER, the number of replicas, including the master, that must have a message before it is
    acknowledged.

    RocketMQ 5.x defaults to 1, with which SYNC_MASTER waits for no slave. 4.9 lacks the key and waits for one slave.
    """
    min_in_sync_replicas: int = _key("minInSyncReplicas", values.integer(1, 255), 1)
    auto_in_sync: bool = _key("enableAutoInSyncReplicas", values.boolean(), False)
    slave_timeout_s: float = _key("slaveTimeout", values.integer(1, 600_000, unit="ms"), 3.0)
    flush_timeout_s: float = _key("syncFlushTimeout", values.integer(1, 600_000, unit="ms"), 5.0)
    gap_bytes: int = _key(
        "haMaxGapNotInSync",
        values.integer(1024, 64 * _GIB, unit="bytes"),
        256 * _MIB,
        "haSlaveFallbehindMax",
    )

    slave_read: bool = _key("slaveReadEnable", values.boolean(), False)
    """Redirect consumers with a large lag to a follower."""
    memory_ratio: int = _key("accessMessageInMemoryMaxRatio", values.integer(1, 100, unit="percent"), 40)
    """A lag counts as large when it exceeds this percentage of the machine's memory."""

    # --- replication
    strategy: Strategy = _key("replicationStrategy", values.choice(Strategy), Strategy.AUTO)
    dleger: bool = _key("enableDLegerCommitLog", values.boolean(), False, "enableDLedgerCommitLog")
    peers: tuple[Peer, ...] = _key("dLegerPeers", peers_parser(), (), "dLedgerPeers")
    self_id: str = _key("dLegerSelfId", values.text(r"[\w.]*", "one of the ids in dLegerPeers"), "", "dLedgerSelfId")
    dleger_group: str = _key("dLegerGroup", values.text(r"[\w.%-]{0,127}", "the brokerName"), "", "dLedgerGroup")
    preferred_leader: str = _key(
        "preferredLeaderId", values.text(r"[\w.]*", "one of the ids in dLegerPeers"), "", "preferredLeaderIds"
    )
    maintenance_node: str = _key("maintenanceNode", values.text(r"[\w.]*", "one of the ids in dLegerPeers"), "")
    raft_bind_address: str = _key("raftBindAddress", values.text(r"[\w.:%-]*", "an address to listen on"), "")
    """Never a fallback: binding to its own address in dLegerPeers keeps a copy of a replica from starting elsewhere."""
    heartbeat_ms: int = _key("raftHeartbeatMs", values.integer(10, 10_000, unit="ms"), 100)
    election_ms: int = _key("raftElectionMs", values.integer(40, 60_000, unit="ms"), 400)
    unsafe_async_flush: bool = _key("raftUnsafeAsyncFlush", values.boolean(), False)
    """Let Raft acknowledge before fsync. A power failure then loses acknowledged messages. For benchmarks only."""
    duplicate_window_s: int = _key("duplicateWindowSeconds", values.integer(0, 3600, unit="seconds"), 30)
    """The deduplication window for the message ids of RocketMQ's clients. 0 disables it."""

    lane_queue: InitVar[int | None] = None
    """The name of `pool_queue` up to version 0.2. Tests and simulations set fields by name, so it is still accepted."""

    def __post_init__(self, lane_queue: int | None) -> None:
        if lane_queue is not None:
            object.__setattr__(self, "pool_queue", lane_queue)

    @property
    def account_for_other_groups(self) -> Credentials | None:
        """The admin with which this broker logs in to other replica groups."""
        return self.inner_account or self.first_account

    @property
    def replication(self) -> Strategy:
        """The effective replication strategy, never `auto`."""
        if self.strategy is not Strategy.AUTO:
            return self.strategy
        if self.dleger:
            return Strategy.RAFT
        return Strategy.SYNC if self.broker_role is BrokerRole.SYNC_MASTER else Strategy.ASYNC

    @property
    def master_slave(self) -> bool:
        """Whether a replica group created with this configuration has a master and zero or more slaves."""
        return self.replication in (Strategy.SYNC, Strategy.ASYNC)

    @property
    def sync_flush(self) -> bool:
        """Whether an acknowledgement waits for this replica's own fsync."""
        if self.replication is Strategy.RAFT:
            return not self.unsafe_async_flush
        return self.flush_disk_type is FlushDiskType.SYNC_FLUSH

    @property
    def tls(self) -> ServerTls | None:
        """The TLS settings with the configured certificate, or None if there is none or TLS is disabled."""
        if not self.tls_certificate or self.tls_mode is TlsMode.DISABLED:
            return None
        return ServerTls(
            self.tls_certificate,
            self.tls_key,
            self.tls_password,
            self.tls_authority,
            self.tls_mode is TlsMode.ENFORCING,
        )

    @property
    def client_port_tls(self) -> ServerTls | None:
        """The TLS settings of the client port. A self-signed certificate is used if none is configured."""
        return None if self.tls_mode is TlsMode.DISABLED else self.tls or SelfSignedTls()

    @property
    def peer_tls(self) -> ServerTls | None:
        """The TLS settings between replicas, which reuse the client port's certificates and share one CA."""
        tls = self.tls
        return replace(tls, authority=self.tls_trusted) if tls is not None and self.tls_trusted else None

    @property
    def accounts_required(self) -> bool:
        """Whether authentication is required even while no account exists."""
        return self.acl or self.authentication or self.authorization

    @property
    def endpoint_region(self) -> str:
        """The region in the host name of an Amazon endpoint in tierLocation, or ""."""
        found = _AMAZON_ENDPOINT.match(self.tier)
        return found[1].lower() if found else ""

    @property
    def bucket_region(self) -> str:
        """The region for which requests to the tier's bucket are addressed and signed."""
        return self.tier_region or self.endpoint_region or "us-east-1"

    @property
    def retention(self) -> RetentionConfig:
        """The retention policy of the log."""
        return RetentionConfig(
            reserved_ms=self.reserved_s * 1000 or self.reserved_hours * 3_600_000,
            delete_hours=frozenset(range(24) if self.reserved_s else self.delete_when),
            disk_share_max=self.disk_used_ratio / 100,
            disk_share_force=self.disk_clean_ratio / 100 if self.clean_forcibly else 1.0,
            reserve_bytes=self.disk_reserve,
        )

    @property
    def listens_everywhere(self) -> bool:
        """Whether the broker binds to all addresses of this host, and so must choose one to advertise."""
        return self.bind_address.strip("0.:") == ""

    @property
    def own_peer(self) -> Peer | None:
        return next((peer for peer in self.peers if peer.id == self.self_id), None)

    @property
    def node_id(self) -> str:
        """The name of this replica within its replica group."""
        return self.self_id or f"n{self.broker_id}"

    @property
    def address_page(self) -> str:
        """The URL that lists the name servers. Empty if namesrvAddr is set or fetching is disabled."""
        return page_of(self.address_server, self.address_group) if self.fetch_namesrv and not self.namesrv else ""

    def check(self) -> Self:
        """Validate the configuration and return it. Raises `ConfigError` if settings conflict."""
        if self.replication is Strategy.RAFT:
            self._check_raft()
        if self.master_slave:
            self._check_master_slave()
        if self.disk_clean_ratio < self.disk_used_ratio:
            raise ConfigError(
                f"diskSpaceCleanForciblyRatio = {self.disk_clean_ratio}: must be at least diskMaxUsedSpaceRatio "
                f"({self.disk_used_ratio})"
            )
        if self.tier.startswith("http") != (self.tier_account is not None):
            raise ConfigError("tierCredentials and a bucket URL in tierLocation must be set together")
        if self.tier_addressing != "auto" and self.tier_account is None:
            raise ConfigError("tierAddressing requires a bucket URL in tierLocation")
        if self.segment_bytes % 4096:
            raise ConfigError(f"mappedFileSizeCommitLog = {self.segment_bytes}: must be a multiple of 4096")
        if self.fetch_namesrv and not self.namesrv and not self.address_server:
            raise ConfigError(
                "fetchNamesrvAddrByAddressServer = 'true': requires rmqAddressServerDomain (or namesrvAddr)"
            )
        check_tls(self.tls_mode, self.tls_certificate, self.tls_key, self.tls_authority)
        admins = [each.user for each in (self.first_account, self.inner_account) if each is not None]
        if self.monitoring_account is not None and (not admins or self.monitoring_account.user in admins):
            raise ConfigError("initMonitoringUser requires an admin with a different name in initAuthenticationUser")
        if self.peers_proven and self.inner_account is None:
            raise ConfigError("peerAuthenticationRequired = 'true': requires innerClientAuthenticationCredentials")
        if self.listen_port == 1:
            raise ConfigError("listenPort = 1: must be 0, or at least 2")
        return self

    def _check_master_slave(self) -> None:
        if self.broker_role is BrokerRole.SLAVE and self.broker_id == 0:
            raise ConfigError("brokerRole = 'SLAVE': requires a brokerId greater than 0")
        if self.broker_role is not BrokerRole.SLAVE and self.broker_id:
            raise ConfigError(
                f"brokerId = {self.broker_id}: must be 0 for brokerRole {self.broker_role.value}; only a SLAVE "
                "has a higher id"
            )
        if self.broker_id > _BROKER_ID_MAX:
            raise ConfigError(f"brokerId = {self.broker_id}: must be an integer from 0 to {_BROKER_ID_MAX}")
        if self.min_in_sync_replicas > self.in_sync_replicas:
            raise ConfigError(
                f"minInSyncReplicas = {self.min_in_sync_replicas}: must be at most inSyncReplicas "
                f"({self.in_sync_replicas})"
            )

    def _check_raft(self) -> None:
        ids = [peer.id for peer in self.peers]
        if not ids:
            raise ConfigError("dLegerPeers is required for Raft, for example n0-10.0.0.1:40911;n1-10.0.0.2:40911;...")
        if self.self_id not in ids:
            raise ConfigError(
                f"dLegerSelfId = {self.self_id!r}: must be one of the ids in dLegerPeers: {', '.join(ids)}"
            )
        if self.preferred_leader and self.preferred_leader not in ids:
            raise ConfigError(
                f"preferredLeaderId = {self.preferred_leader!r}: must be one of the ids in dLegerPeers: "
                f"{', '.join(ids)}"
            )
        if self.dleger_group and self.dleger_group != self.broker_name:
            raise ConfigError(f"dLegerGroup = {self.dleger_group!r}: must equal brokerName ({self.broker_name!r})")
        if self.heartbeat_ms * 4 > self.election_ms:
            raise ConfigError(
                f"raftHeartbeatMs = {self.heartbeat_ms}: must be at most a quarter of raftElectionMs "
                f"({self.election_ms})"
            )


@dataclass(frozen=True, slots=True)
class Loaded:
    """A configuration, and the notices to log once for the operator."""

    config: BrokerConfig
    notices: tuple[str, ...] = ()


def _spellings() -> dict[str, tuple[str, Parser, str]]:
    table: dict[str, tuple[str, Parser, str]] = {}
    for each in fields(BrokerConfig):
        for spelling in (each.metadata["key"], *each.metadata["older"]):
            table[spelling] = (each.name, each.metadata["parser"], each.metadata["key"])
    return table


_SPELLINGS = _spellings()
_OLDER = {
    "mapedFile": "mappedFile",
    "isEnableBatchPush": "enableBatchPush",
}
_KNOWN = (*_SPELLINGS, *REFUSED, *NO_EFFECT)


def parse_settings(settings: Mapping[str, str], *, defaults: Mapping[str, str] | None = None) -> Loaded:
    """Parse and validate settings. Keys are case-insensitive.

    `defaults` apply only to keys that `settings` omits. The caller derives them from the host name and the environment,
    which this module never reads. Raises `ConfigError` for the first invalid value.
    """
    found: dict[str, Any] = {}  # Any: values of every field type
    unknown: list[str] = []
    idle: dict[str, list[str]] = {}
    # Check unsupported settings first, because they explain any other errors in such a file.
    for key, value in settings.items():
        stopping, why = REFUSED.get(_spelled(key), (frozenset[str](), ""))
        wanted = values.plain(value)
        if why and wanted and (wanted.lower() in stopping or not stopping):
            raise ConfigError(f"{key} = {value!r}: {why}")
    given = set(map(_spelled, settings))
    unset = [(key, value) for key, value in (defaults or {}).items() if key not in given]
    for key, value in [*unset, *settings.items()]:
        known = _spelled(key)
        if known in _SPELLINGS:
            name, parser, _ = _SPELLINGS[known]
            found[name] = parser.parse(key, value)
        elif known in REFUSED:
            if not is_off(value):  # such as "yes", which earlier releases accepted
                idle.setdefault(REFUSED[known][1], []).append(key)
        elif (reason := NO_EFFECT.get(known)) is not None:
            idle.setdefault(reason, []).append(key)
        else:
            unknown.append(key)
    for name in ("register_period_s", "slave_timeout_s", "flush_timeout_s"):
        if name in found:
            found[name] = found[name] / 1000
    # If only this ratio is set, raise the forced-cleanup ratio to match. RocketMQ does not compare the two.
    if "disk_used_ratio" in found:
        found.setdefault("disk_clean_ratio", max(BrokerConfig().disk_clean_ratio, found["disk_used_ratio"]))
    notices = [f"unknown setting, ignored: {key}{nearest(key, _SPELLINGS)}" for key in unknown]
    notices += [f"no effect: {', '.join(keys)} ({reason})" for reason, keys in idle.items()]
    if (wanted_bytes := found.get("max_message_bytes", 0)) > _MESSAGE_BYTES_MAX:
        found["max_message_bytes"] = _MESSAGE_BYTES_MAX
        notices.append(
            f"maxMessageSize = {wanted_bytes}: capped at {_MESSAGE_BYTES_MAX} bytes; larger messages are rejected"
        )
    config = replace(BrokerConfig(), **found).check()
    if config.endpoint_region not in ("", config.bucket_region):
        notices.append(
            f"no effect: the region {config.endpoint_region} in tierLocation (tierRegion is {config.tier_region})"
        )
    provided = Protection(
        tls=config.tls,
        tls_disabled=config.tls_mode is TlsMode.DISABLED,
        authenticates=config.accounts_required or bool(config.first_account or config.inner_account),
        keys=given,
        imports_accounts=config.acl,
        verifies_servers=bool(config.tls_trusted),
    )
    for key in unknown:
        check_ignored(key, settings.get(key, ""), _SPELLINGS, provided)
    return Loaded(config, (*notices, *_overridden(config, provided)))


def _overridden(config: BrokerConfig, provided: Protection) -> list[str]:
    """Return a notice for each security setting that another overrides. Raises `ConfigError` if one was needed."""
    notices = []
    if config.acl_file and not config.acl:
        if not provided.authenticates and "aclEnable" not in provided.keys:
            raise ConfigError("aclFile requires aclEnable=true")
        notices.append("no effect: aclFile (it requires aclEnable=true)")
    if provided.tls_disabled and (config.tls_certificate or config.tls_key or config.tls_authority):
        notices.append(TLS_DISABLED)
    if provided.can_avoid_certificate:
        notices.append(TLS_OPTIONAL)
    first, inner = config.first_account, config.inner_account
    if first is not None and inner is not None and first.user == inner.user and first != inner:
        notices.append(
            f"no effect: initAuthenticationUser (innerClientAuthenticationCredentials gives {first.user} another "
            "secret: use different names or the same secret)"
        )
    return notices


def _spelled(key: str) -> str:
    """Return the canonical spelling of a key, or the key unchanged if it is unknown."""
    if (known := known_key(key, _KNOWN)) is not None:
        return known
    for old, new in _OLDER.items():
        if key.lower().startswith(old.lower()):
            return known_key(new + key[len(old) :], _KNOWN) or key
    return key


def load_config(
    path: Path, *, defaults: Mapping[str, str] | None = None, environment: Mapping[str, str] | None = None
) -> Loaded:
    """Read, parse and validate one file. Raises `ConfigError` with a message that starts with the path.

    If `environment` is given, `~` and variables in storePathRootDir are expanded.
    """
    settings = Settings()
    try:
        settings = read_settings(path)
        if environment is not None and not settings.text("brokerName"):
            defaults = {**(defaults or {}), **_stored_name(settings, environment)}
        loaded = parse_settings(settings, defaults=defaults)
        if environment is not None:
            given = settings.text("storePathRootDir")
            store = real_path("storePathRootDir", loaded.config.store_dir, environment, given=given)
            config = replace(loaded.config, store_dir=store)
            if config.acl and not config.acl_file:
                config = replace(config, acl_file=_plain_acl(path, environment))
            loaded = replace(loaded, config=config)
    except ConfigError as error:
        key = str(error).partition(" ")[0]
        elsewhere = " (from the environment; the file does not set it)" if key in (defaults or {}) else ""
        raise ConfigError(f"{path}: {settings.placed(error)}{'' if settings.text(key) else elsewhere}") from None
    return replace(loaded, notices=(*settings.notices, *loaded.notices))


def _stored_name(settings: Settings, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the store's own name as a default. A host name changes, for example with every new container."""
    given = settings.text("storePathRootDir")
    store_dir = real_path("storePathRootDir", given or BrokerConfig().store_dir, environment, given=given)
    name = stored_group(Path(store_dir))
    return {"brokerName": name} if name else {}


def _plain_acl(path: Path, environment: Mapping[str, str]) -> str:
    """Return the first of ROCKETMQ_HOME/conf and the configuration's directory that has ACL files, or ""."""
    owners = [Path(home) / "conf" for home in (environment.get("ROCKETMQ_HOME"),) if home]
    return next((str(folder) for folder in (*owners, path.parent) if plain_files(folder)), "")
