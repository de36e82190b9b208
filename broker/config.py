"""The configuration of one replica: RocketMQ's own keys in a frozen dataclass.

One `-c` file is one replica of one group. Fields are snake case; each names the key that sets it, its older spellings,
how its text is read and what is allowed. A bad value stops the start with key, value and allowed range; a key we do not
have is reported once, by name, unless it is about security (`trimq.security_keys`); keys of RocketMQ's that
mean nothing here are accepted with a reason (`NO_EFFECT`).
What a file may hold: `trimq.typed_text`.

Defaults are RocketMQ's unless the field says otherwise. Our own keys are few: `replicationStrategy`,
`raftHeartbeatMs`, `raftElectionMs`, `raftUnsafeAsyncFlush`, `duplicateWindowSeconds`, `fileReservedSeconds`,
`metricsPort`, `maxFrameSize`, `adminAllowFrom`, `webSocketEnable`, `webSocketAllowedOrigins`, `vipChannelEnable`,
`timerRollSeconds`, `peerAuthenticationRequired`.

Sample files and ten years of posts set keys that tune Java's thread pools, page cache and file layout. They start
unchanged: such a key is named once at start with the reason. A few promise something to the operator (TLS only,
controller mode): starting without it would be worse than not starting, so those values stop the start.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

from broker.auth.plain_acl import plain_files
from broker.store.retention import RetentionConfig
from trimq import typed_values as values
from trimq.remoting.address_page import page_of
from trimq.remoting.self_signed import SelfSignedTls
from trimq.remoting.tls import ServerTls
from trimq.security_keys import Protection, check_ignored, check_tls
from trimq.typed_text import Settings, read_settings, real_path
from trimq.typed_values import ConfigError, Parser, Unclear, address, known_key, milliseconds, nearest, parts
from trimq.wire.signature import Credentials, account

__all__ = [
    "DEFAULT_DELAY_LEVELS",
    "NO_EFFECT",
    "REFUSED",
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

_POOL = "no thread pools here"
_LAYOUT = "the layout below storePathRootDir is fixed"
_FLUSH = "group commit decides when to flush"
_QUEUE = "consume queues share one index"
_MEMORY = "nothing is mapped into memory"
_LATER = "not built yet"
_LINKS = "the links between replicas tune themselves"

NO_EFFECT: Mapping[str, str] = {
    "enableAcl": "RocketMQ has no such key either; access control is aclEnable",
    "isolateLogEnable": "one log per process",
    "sendHeartbeatTimeoutMillis": "the registration is the heartbeat",
    "brokerHeartbeatTimeoutMillis": "the registration is the heartbeat",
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
    "flushConsumerOffsetInterval": "offsets are in the log",
    "flushConsumerOffsetHistoryInterval": "offsets are in the log",
    "flushDelayOffsetInterval": "delay progress is in the log",
    "transientStorePoolEnable": _MEMORY,
    "transientStorePoolSize": _MEMORY,
    "fastFailIfNoBufferInStorePool": _MEMORY,
    "warmMapedFileEnable": _MEMORY,
    "destroyMapedFileIntervalForcibly": _MEMORY,
    "redeleteHangedFileInterval": _MEMORY,
    "deleteCommitLogFilesInterval": _MEMORY,
    "deleteConsumeQueueFilesInterval": _MEMORY,
    "osPageCacheBusyTimeOutMills": _MEMORY,
    "useReentrantLockWhenPutMessage": "one appender, no lock",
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
    "serverSocketSndBufSize": "the system sizes socket buffers",
    "serverSocketRcvBufSize": "the system sizes socket buffers",
    "serverPooledByteBufAllocatorEnable": _POOL,
    "useEpollNativeSelector": _POOL,
    "brokerFastFailureEnable": "requests are answered in the pass that reads them",
    "waitTimeMillsInSendQueue": "requests are answered in the pass that reads them",
    "waitTimeMillsInPullQueue": "requests are answered in the pass that reads them",
    "checkTransactionMessageEnable": "half messages are always checked",
    "timerPrecisionMs": "due times are kept to the millisecond",
    "timerInterceptDelayLevel": "delay levels are delivered by their own service",
    "filterSupportRetry": "a message that failed comes back whatever its filter says now",
    "enableCalcFilterBitMap": "conditions are evaluated when a consumer reads",
    "expectConsumerNumUseFilter": "conditions are evaluated when a consumer reads",
    "maxErrorRateOfBloomFilter": "conditions are evaluated when a consumer reads",
    "filterServerNums": "class filters are not supported",
    "filterDataCleanTimeSpan": "conditions are evaluated when a consumer reads",
    "fetchNamesrvAddrByDnsLookup": "set namesrvAddr",
    "fetchNameSrvAddrByDnsLookup": "set namesrvAddr",
    "useStaticNameserverAddr": "set namesrvAddr",
    "forceRegister": "a registration is always sent",
    "compressedRegister": "registrations are sent plain",
    "registerBrokerTimeoutMills": "a registration has 3 s",
    "brokerHeartbeatInterval": "the registration is the heartbeat",
    "brokerNotActiveTimeoutMillis": "the registration is the heartbeat",
    "enableSlaveActingMaster": "a slave serves reads and keeps offsets by itself; a Raft group elects its leader",
    "enableRemoteEscape": "a slave writes nothing that could escape",
    "haMasterAddress": "the name server tells a slave who its master is",
    "haMasterAddr": "the name server tells a slave who its master is",
    "haSendHeartbeatInterval": _LINKS,
    "haHousekeepingInterval": _LINKS,
    "haTransferBatchSize": _LINKS,
    "haFlowControlEnable": _LINKS,
    "maxHaTransferByteInSecond": _LINKS,
    "totalReplicas": "the log lists the replicas",
    "allAckInSyncStateSet": "consumers see what all replicas in sync hold; producers are told by inSyncReplicas",
    "syncFromLastFile": "a slave copies the whole log",
    "enableBatchPush": "entries are always sent in batches",
    "disableConsumeIfConsumerReadSlowly": _LATER,
    "consumerFallbehindThreshold": _LATER,
    "messageIndexEnable": "the key index is always kept: repeated sends are looked up in it",
    "diskSpaceWarningLevelRatio": "diskReserveBytes says when sends are refused",
    "maxHashSlotNum": "the key index sizes itself",
    "maxIndexNum": "the key index sizes itself",
    "maxMsgsNumBatch": "a query returns what was asked for, at most 64",
    "metricsExporterType": "metrics are served on listenPort+8",
    "metricsPromExporterPort": "metrics are served on listenPort+8",
    "metricsPromExporterHost": "metrics are served on bindAddress",
    "configBlackList": "updateBrokerConfig changes a few harmless settings only",
    "brokerConfigPath": "what updateBrokerConfig changes is kept in the log, for all replicas",
    "startAcceptSendRequestTimeStamp": "admission opens when the replica is ready",
    "duplicationEnable": "the log is checked entry by entry",
    "offsetCheckInSlave": "a replica that does not lead never corrects offsets",
    "cleanResourceInterval": _MEMORY,
    "checkCRCOnRecover": "always on",
}
"""Key (in its newest spelling) → why it changes nothing."""

REFUSED: Mapping[str, tuple[frozenset[str], str]] = {
    "brokerConfigPaths": (
        frozenset(),
        "a container file is not needed: give each of these files to one process with -c",
    ),
    "messageStorePlugIn": (
        frozenset(),
        "store plug-ins are not supported: tiered storage is turned on by tierLocation",
    ),
    "enableControllerMode": (
        frozenset({"true"}),
        "controller mode is not supported; use enableDLegerCommitLog for failover",
    ),
    "useTLS": (
        frozenset({"true"}),
        "TLS needs a certificate: tls.server.certPath and tls.server.keyPath (and tls.server.mode=enforcing)",
    ),
}
"""Key → (values that stop the start, none: every value; why). Other values of the key have no effect."""


DEFAULT_DELAY_LEVELS = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"
"""`messageDelayLevel` as RocketMQ ships it; level 1 is the first."""


@dataclass(frozen=True, slots=True)
class Peer:
    """One entry of `dLegerPeers`: where a replica's Raft listener is."""

    id: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


def permission_parser() -> Parser:
    """A broker's permission: 2 write only, 4 read only, 6 both."""

    def read(value: str) -> int:
        number = int(value)
        if number not in (2, 4, 6):
            raise ValueError(value)
        return number

    return Parser(read, "2 (write only), 4 (read only) or 6 (both)")


def peers_parser() -> Parser:
    """`n0-host:40911;n1-host:40911`: the id ends at the first hyphen, so host names may contain hyphens."""

    def read(value: str) -> tuple[Peer, ...]:
        found: dict[str, Peer] = {}
        for part in parts(value):
            name, hyphen, where = part.partition("-")
            if not hyphen or not name:
                raise Unclear(f"{part!r} has no id before its first hyphen")
            if name in found:
                raise Unclear(f"id {name!r} occurs twice")
            found[name] = Peer(name, *address(where))
        return tuple(found.values())

    return Parser(
        read, "id-host:port;id-host:port;... with every id once, for example n0-10.0.0.1:40911;n1-10.0.0.2:40911"
    )


def tier_parser() -> Parser:
    """A folder or a bucket. What is neither is not repeated: a URL may have a secret in it."""

    def read(value: str) -> str:
        bucket = r"https?://([\w.-]+|\[[\da-f:]+\])(:\d{1,5})?/[a-z\d][a-z\d.-]{1,61}[a-z\d](/\w[\w.-]*)*/?"
        if not re.fullmatch(rf"|/[^\x00-\x1f]*|{bucket}", value, re.ASCII):
            raise ValueError("neither")
        return value

    return Parser(read, "a folder's absolute path, or http[s]://host[:port]/bucket[/prefix]", secret=True)


def delay_levels_parser() -> Parser:
    """`1s 5s 1m ...` → milliseconds per level; index 0 is level 1."""

    def read(value: str) -> tuple[int, ...]:
        levels = tuple(map(milliseconds, parts(value)))
        if not 1 <= len(levels) <= 64:
            raise Unclear(f"{len(levels)} levels")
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
    """How the log is replicated. `auto` follows enableDLegerCommitLog and brokerRole."""

    AUTO = "auto"
    RAFT = "raft"
    SYNC = "sync"
    ASYNC = "async"
    LOCAL = "local"


_BROKER_ID_MAX = 255
"""It is the low byte of the epochs that a replica may open."""
_MESSAGE_BYTES_MAX = 4 << 20
"""An entry of the log holds one message of this size with room for its properties; clients refuse larger ones, too."""
_MIB = 1 << 20
_GIB = 1 << 30


def _key(name: str, parser: Parser, default: Any, *older: str) -> Any:
    """A field set by the key `name`; `older` are other spellings in the wild. (Any: as `dataclasses.field` does.)"""
    metadata = {"key": name, "parser": parser, "older": older}
    return field(default=default, metadata=metadata, repr=not parser.secret)


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerConfig:
    """Everything one replica needs to know. Build it with `parse_settings` or, in code, by keyword."""

    # --- who this is
    cluster_name: str = _key(
        "brokerClusterName",
        values.text(r"[\w.%-]{1,127}", "a name of up to 127 letters, digits, . _ -"),
        "DefaultCluster",
    )
    broker_name: str = _key(
        "brokerName", values.text(r"[\w.%-]{1,127}", "a name of up to 127 letters, digits, . _ -"), "broker-a"
    )
    broker_id: int = _key("brokerId", values.integer(0, 1 << 31), 0)
    """Master-slave only: 0 is the master. Under Raft ids follow from the sorted voters."""
    broker_role: BrokerRole = _key("brokerRole", values.choice(BrokerRole), BrokerRole.ASYNC_MASTER)
    flush_disk_type: FlushDiskType = _key("flushDiskType", values.choice(FlushDiskType), FlushDiskType.ASYNC_FLUSH)

    # --- where it listens and what it tells others
    namesrv: tuple[str, ...] = _key("namesrvAddr", values.address_list(), ())
    fetch_namesrv: bool = _key("fetchNamesrvAddrByAddressServer", values.boolean(), False)
    """Without namesrvAddr: name servers come from the page http://rmqAddressServerDomain:8080/rocketmq/nsaddr."""
    address_server: str = _key("rmqAddressServerDomain", values.text(r"[\w.:-]*", "a host, or host:port"), "")
    address_group: str = _key("rmqAddressServerSubGroup", values.text(r"[\w.-]{1,64}", "a name"), "nsaddr")
    listen_port: int = _key("listenPort", values.integer(0, 65535), 10911)
    """0 picks a free port (tests, standalone)."""
    bind_address: str = _key("bindAddress", values.text(r"[\w.:%-]*", "an address to listen on"), "0.0.0.0")  # noqa: S104 (a server)
    broker_ip: str = _key("brokerIP1", values.text(r"[\w.:%\[\]-]*", "an address that clients can reach"), "")
    """What clients are told: a host, or host:port where they need another port than listenPort. Empty: the address by
    which this host reaches its name server."""
    ha_listen_port: int = _key("haListenPort", values.integer(0, 65535), 0)
    """Where the replicas of a master-slave group reach this one. 0: listenPort + 1."""
    ha_ip: str = _key("brokerIP2", values.text(r"[\w.:%-]*", "an address that the other replicas can reach"), "")
    """What the other replicas are told. Empty: brokerIP1."""
    metrics_port: int = _key("metricsPort", values.integer(-1, 65535), 0)
    """HTTP /health and /metrics. 0: listenPort + 8; -1: none."""
    isolate_namespaces: bool = _key("namespaceIsolationEnable", values.boolean(), False)
    """Store the topics and consumer groups of a gRPC client's namespace as `NAMESPACE%NAME`."""
    web_socket: bool = _key("webSocketEnable", values.boolean(), True)
    """The WebSocket gateway on listenPort + 4: a fixed distance, since clients find it from the address in a route."""
    web_socket_origins: tuple[str, ...] = _key("webSocketAllowedOrigins", values.origins(), ())
    """Web pages that may connect, besides those that this very address serves."""
    vip_channel: bool = _key("vipChannelEnable", values.boolean(), False)
    """Also listen on listenPort - 2, where Java clients with their VIP channel on send everything but pulls."""
    register_period_s: float = _key("registerNameServerPeriod", values.integer(10_000, 60_000, unit="ms"), 30.0)

    # --- the store
    store_dir: str = _key("storePathRootDir", values.folder("~/store"), "~/store")
    segment_bytes: int = _key(
        "mappedFileSizeCommitLog",
        values.integer(8 * _MIB, 4 * _GIB, unit="bytes"),
        _GIB,
        "mapedFileSizeCommitLog",
    )
    """Counts when the group is formed, never after."""
    reserved_hours: int = _key("fileReservedTime", values.integer(1, 24 * 366 * 10, unit="hours"), 72)
    reserved_s: int = _key("fileReservedSeconds", values.integer(0, 366 * 86_400, unit="seconds"), 0)
    """Above 0: messages are kept so long and go at any hour, whatever fileReservedTime and deleteWhen say."""
    delete_when: tuple[int, ...] = _key("deleteWhen", values.hours(), (4,))
    disk_used_ratio: int = _key("diskMaxUsedSpaceRatio", values.integer(10, 95, unit="percent"), 75)
    disk_clean_ratio: int = _key("diskSpaceCleanForciblyRatio", values.integer(30, 99, unit="percent"), 85)
    clean_forcibly: bool = _key("cleanFileForciblyEnable", values.boolean(), True)
    disk_reserve: int = _key("diskReserveBytes", values.integer(0, 1 << 40, unit="bytes"), 256 * _MIB)
    tier: str = _key("tierLocation", tier_parser(), "")
    tier_local_bytes: int = _key("tierLocalBytes", values.integer(0, 1 << 50, unit="bytes"), 16 * _GIB)
    tier_account: Credentials | None = _key("tierCredentials", account("accessKey", "secretKey"), None)
    tier_region: str = _key("tierRegion", values.text(r"[\w-]{1,63}", "the name of a region"), "us-east-1")
    tier_addressing: str = _key("tierAddressing", values.text("auto|path|virtual", "auto, path or virtual"), "auto")

    # --- topics and consumer groups
    default_topic_queues: int = _key("defaultTopicQueueNums", values.integer(1, 65_536), 8)
    auto_create_topic: bool = _key("autoCreateTopicEnable", values.boolean(), True)
    auto_create_group: bool = _key("autoCreateSubscriptionGroup", values.boolean(), True)
    cluster_topic: bool = _key("clusterTopicEnable", values.boolean(), True)
    broker_topic: bool = _key("brokerTopicEnable", values.boolean(), True)
    trace_topic: bool = _key("traceTopicEnable", values.boolean(), False, "autoTraceBrokerEnable")
    trace_on: bool = _key("traceOn", values.boolean(), True)
    """False: the answers to sends tell clients to write no traces."""
    trace_topic_name: str = _key(
        "msgTraceTopicName", values.text(r"[%|\w-]{1,127}", "a topic name"), "RMQ_SYS_TRACE_TOPIC"
    )
    permission: int = _key("brokerPermission", permission_parser(), 6)
    admin_allow: tuple[str, ...] = _key("adminAllowFrom", values.networks(), ())
    """Hosts and networks, besides this machine, that may change configuration or destroy data by request."""
    proxy_from: tuple[str, ...] = _key("proxyProtocolFrom", values.networks(), ())
    """Load balancers, whose connections begin with a PROXY header."""
    acl: bool = _key("aclEnable", values.boolean(), False)
    """Accounts are needed from the first start on. They are on in any case as soon as there is one."""
    authentication: bool = _key("authenticationEnabled", values.boolean(), False)
    authorization: bool = _key("authorizationEnabled", values.boolean(), False)
    """The three mean the same here: whoever logs in has rights, and whoever has rights must log in."""
    first_account: Credentials | None = _key("initAuthenticationUser", account("username", "password"), None)
    """An admin that is made unless it exists. Also the way back in for those who locked themselves out."""
    monitoring_account: Credentials | None = _key("initMonitoringUser", account("username", "password"), None)
    """An account that may read the cluster's state and metrics, created unless it exists."""
    inner_account: Credentials | None = _key(
        "innerClientAuthenticationCredentials", account("accessKey", "secretKey"), None
    )
    """What this broker signs with when it asks others, and proves to its peers. Made like the first account."""
    peers_proven: bool = _key("peerAuthenticationRequired", values.boolean(), False)
    """Peers that do not know the inner account are turned away."""
    acl_file: str = _key("aclFile", values.text(r".*", "the path of a plain_acl.yml, or of a folder"), "")
    """With aclEnable its accounts are taken over while there are none. Empty: that of ROCKETMQ_HOME/conf."""
    tls_mode: TlsMode = _key("tls.server.mode", values.choice(TlsMode), TlsMode.PERMISSIVE)
    tls_certificate: str = _key("tls.server.certPath", values.text(".*", "the path of a PEM file"), "")
    tls_key: str = _key("tls.server.keyPath", values.text(".*", "the path of a PEM file"), "")
    tls_password: str = _key("tls.server.keyPassword", values.hidden(), "")
    tls_authority: str = _key("tls.server.trustCertPath", values.text(".*", "the path of a PEM file"), "")
    """Clients need a certificate that this authority signed."""
    tls_trusted: str = _key("tls.client.trustCertPath", values.text(".*", "the path of a PEM file"), "")
    """This broker speaks TLS to name servers and other brokers, and checks them against this authority. Replicas, which
    have a certificate each, check each other."""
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
    """Refuse a consumer that subscribes differently than the rest of its group, or whose client id is in use."""
    server_side_reset: bool = _key("useServerSideResetOffset", values.boolean(), True)
    """False: every member of a consumer group is told of a reset (220), and one that has no member is refused."""
    store_reply: bool = _key("storeReplyMessageEnable", values.boolean(), True)
    """Whether a reply is stored after it was handed to the client that waits for it."""
    property_filter: bool = _key("enablePropertyFilter", values.boolean(), True)
    """Whether SQL92 subscriptions are taken. On, unlike in RocketMQ: what one may cost is bounded here."""
    notify_ids_changed: bool = _key("notifyConsumerIdsChangedEnable", values.boolean(), True)
    extensions: tuple[str, ...] = _key("extensions", Parser(lambda text: tuple(parts(text)), "names, with commas"), ())

    # --- transactions
    reject_transactions: bool = _key("rejectTransactionMessage", values.boolean(), False)
    transaction_timeout_ms: int = _key("transactionTimeOut", values.integer(100, 86_400_000, unit="ms"), 6_000)
    """Age at which the producer of a half message is asked for the first time."""
    transaction_check_interval_ms: int = _key(
        "transactionCheckInterval", values.integer(100, 86_400_000, unit="ms"), 30_000
    )
    transaction_check_max: int = _key("transactionCheckMax", values.integer(1, 10_000), 15)
    """Checks without an answer that decides, then the half message is given up."""

    # --- any-time delay
    timers: bool = _key("timerWheelEnable", values.boolean(), True)
    timer_max_delay_s: int = _key(
        "timerMaxDelaySec", values.integer(1, 100 * 366 * 86_400, unit="seconds"), 157_680_000
    )
    """Five years. (RocketMQ: three days.)"""
    timer_roll_s: int = _key("timerRollSeconds", values.integer(1, 150_000, unit="seconds"), 129_600)
    """A message that is due later than this is appended anew so often. Counts for the life of the group's log."""
    recall: bool = _key("recallMessageEnable", values.boolean(), True)

    # --- limits
    max_message_bytes: int = _key("maxMessageSize", values.integer(1, (1 << 31) - 1, unit="bytes"), _MESSAGE_BYTES_MAX)
    long_polling: bool = _key("longPollingEnable", values.boolean(), True)
    short_polling_ms: int = _key("shortPollingTimeMills", values.integer(1, 60_000, unit="ms"), 1_000)
    hot_bytes: int = _key("maxTransferBytesOnMessageInMemory", values.integer(1024, 8 * _MIB, unit="bytes"), 256 << 10)
    hot_count: int = _key("maxTransferCountOnMessageInMemory", values.integer(1, 1024), 32)
    cold_bytes: int = _key("maxTransferBytesOnMessageInDisk", values.integer(1024, 8 * _MIB, unit="bytes"), 256 << 10)
    cold_count: int = _key("maxTransferCountOnMessageInDisk", values.integer(1, 1024), 32)
    """RocketMQ's 64 KiB and 8 are of the time of turning disks; here a read brings a whole entry in any case."""
    pool_queue: int = _key("sendThreadPoolQueueCapacity", values.integer(16, 1_000_000), 10_000)
    """Requests that may wait in one slow pool before SYSTEM_BUSY."""
    held_pulls_max: int = _key("pullThreadPoolQueueCapacity", values.integer(16, 10_000_000), 100_000)
    connections_per_address: int = _key("maxConnectionsPerAddress", values.integer(0, 1_000_000), 0)
    max_frame_bytes: int = _key("maxFrameSize", values.integer(1 << 16, 16 * _MIB, unit="bytes"), 16 * _MIB)

    # --- master-slave
    in_sync_replicas: int = _key("inSyncReplicas", values.integer(1, 255), 2)
    """SYNC_MASTER: replicas, the master included, that hold a message before it is acknowledged. (5.x ships 1, with
    which SYNC_MASTER would wait for nobody; 4.9 knows no such key and waits for one slave.)"""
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
    """Consumers that are far behind are sent to a replica that does not lead."""
    memory_ratio: int = _key("accessMessageInMemoryMaxRatio", values.integer(1, 100, unit="percent"), 40)
    """What counts as far behind: more than this share of the machine's memory."""

    # --- replication
    strategy: Strategy = _key("replicationStrategy", values.choice(Strategy), Strategy.AUTO)
    dleger: bool = _key("enableDLegerCommitLog", values.boolean(), False, "enableDLedgerCommitLog")
    peers: tuple[Peer, ...] = _key("dLegerPeers", peers_parser(), (), "dLedgerPeers")
    self_id: str = _key("dLegerSelfId", values.text(r"[\w.]*", "one of the ids in dLegerPeers"), "", "dLedgerSelfId")
    dleger_group: str = _key("dLegerGroup", values.text(r"[\w.%-]{0,127}", "the brokerName"), "", "dLedgerGroup")
    preferred_leader: str = _key(
        "preferredLeaderId", values.text(r"[\w.]*", "one of the ids in dLegerPeers"), "", "preferredLeaderIds"
    )
    heartbeat_ms: int = _key("raftHeartbeatMs", values.integer(10, 10_000, unit="ms"), 100)
    election_ms: int = _key("raftElectionMs", values.integer(40, 60_000, unit="ms"), 400)
    unsafe_async_flush: bool = _key("raftUnsafeAsyncFlush", values.boolean(), False)
    """Raft acknowledges before the disk has it: loses acknowledged messages when power fails. For comparison only."""
    duplicate_window_s: int = _key("duplicateWindowSeconds", values.integer(0, 3600, unit="seconds"), 30)
    """How long a foreign client's message id is remembered; 0 turns the check off."""

    @property
    def replication(self) -> Strategy:
        """The strategy that the keys ask for: never `auto`."""
        if self.strategy is not Strategy.AUTO:
            return self.strategy
        if self.dleger:
            return Strategy.RAFT
        return Strategy.SYNC if self.broker_role is BrokerRole.SYNC_MASTER else Strategy.ASYNC

    @property
    def master_slave(self) -> bool:
        """Is a group that is formed here replicated from a master to slaves (of which there may be none)?"""
        return self.replication in (Strategy.SYNC, Strategy.ASYNC)

    @property
    def sync_flush(self) -> bool:
        """Whether an acknowledgement waits for this replica's own disk."""
        if self.replication is Strategy.RAFT:
            return not self.unsafe_async_flush
        return self.flush_disk_type is FlushDiskType.SYNC_FLUSH

    @property
    def tls(self) -> ServerTls | None:
        """TLS with the configured certificate, if there is one."""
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
        """TLS for clients: without a configured certificate, with a generated one."""
        return None if self.tls_mode is TlsMode.DISABLED else self.tls or SelfSignedTls()

    @property
    def peer_tls(self) -> ServerTls | None:
        """How replicas speak TLS with each other: with the certificates for clients, and one authority for all."""
        tls = self.tls
        return replace(tls, authority=self.tls_trusted) if tls is not None and self.tls_trusted else None

    @property
    def accounts_required(self) -> bool:
        """Whether requests are checked even while there is no account."""
        return self.acl or self.authentication or self.authorization

    @property
    def retention(self) -> RetentionConfig:
        """When old messages go."""
        return RetentionConfig(
            reserved_ms=self.reserved_s * 1000 or self.reserved_hours * 3_600_000,
            delete_hours=frozenset(range(24) if self.reserved_s else self.delete_when),
            disk_share_max=self.disk_used_ratio / 100,
            disk_share_force=self.disk_clean_ratio / 100 if self.clean_forcibly else 1.0,
            reserve_bytes=self.disk_reserve,
        )

    @property
    def listens_everywhere(self) -> bool:
        """On every address of this host, so that clients must be told one."""
        return self.bind_address.strip("0.:") == ""

    @property
    def own_peer(self) -> Peer | None:
        return next((peer for peer in self.peers if peer.id == self.self_id), None)

    @property
    def node_id(self) -> str:
        """The name of this replica within its group."""
        return self.self_id or f"n{self.broker_id}"

    @property
    def address_page(self) -> str:
        """The page that names the name servers; empty when they are configured, or nobody is to be asked."""
        return page_of(self.address_server, self.address_group) if self.fetch_namesrv and not self.namesrv else ""

    def check(self) -> Self:
        """Return self, or raise `ConfigError` where two settings contradict each other."""
        if self.replication is Strategy.RAFT:
            self._check_raft()
        if self.master_slave:
            self._check_master_slave()
        if self.disk_clean_ratio < self.disk_used_ratio:
            raise ConfigError(
                f"diskSpaceCleanForciblyRatio = {self.disk_clean_ratio}: allowed is diskMaxUsedSpaceRatio"
                f" ({self.disk_used_ratio}) or more"
            )
        if self.tier.startswith("http") != (self.tier_account is not None):
            raise ConfigError("tierCredentials and a bucket's URL in tierLocation: both are needed, or none")
        if self.tier_addressing != "auto" and self.tier_account is None:
            raise ConfigError("tierAddressing needs a bucket's URL in tierLocation")
        if self.segment_bytes % 4096:
            raise ConfigError(f"mappedFileSizeCommitLog = {self.segment_bytes}: allowed is a multiple of 4096")
        if self.fetch_namesrv and not self.namesrv and not self.address_server:
            raise ConfigError("fetchNamesrvAddrByAddressServer = 'true': needs rmqAddressServerDomain (or namesrvAddr)")
        check_tls(self.tls_mode, self.tls_certificate, self.tls_key, self.tls_authority)
        if self.acl_file and not self.acl:
            raise ConfigError("aclFile is read only with aclEnable=true")
        first, inner = self.first_account, self.inner_account
        if first is not None and inner is not None and first.user == inner.user and first != inner:
            raise ConfigError(
                f"initAuthenticationUser and innerClientAuthenticationCredentials give {first.user} different secrets:"
                " use two names, or one secret"
            )
        admins = [each.user for each in (first, inner) if each is not None]
        if self.monitoring_account is not None and (not admins or self.monitoring_account.user in admins):
            raise ConfigError("initMonitoringUser needs an admin with another name in initAuthenticationUser")
        if self.peers_proven and self.inner_account is None:
            raise ConfigError("peerAuthenticationRequired = 'true': needs innerClientAuthenticationCredentials")
        if self.listen_port == 1:
            raise ConfigError("listenPort = 1: allowed is 0, or a port from 3")
        return self

    def _check_master_slave(self) -> None:
        if self.broker_role is BrokerRole.SLAVE and self.broker_id == 0:
            raise ConfigError("brokerRole = 'SLAVE': needs brokerId above 0")
        if self.broker_role is not BrokerRole.SLAVE and self.broker_id:
            raise ConfigError(
                f"brokerId = {self.broker_id}: allowed is 0 for brokerRole {self.broker_role.value}; above 0 is a SLAVE"
            )
        if self.broker_id > _BROKER_ID_MAX:
            raise ConfigError(f"brokerId = {self.broker_id}: allowed is a whole number from 0 to {_BROKER_ID_MAX}")
        if self.min_in_sync_replicas > self.in_sync_replicas:
            raise ConfigError(
                f"minInSyncReplicas = {self.min_in_sync_replicas}: allowed is at most inSyncReplicas"
                f" ({self.in_sync_replicas})"
            )

    def _check_raft(self) -> None:
        ids = [peer.id for peer in self.peers]
        if not ids:
            raise ConfigError(
                "dLegerPeers is missing: Raft needs it, for example n0-10.0.0.1:40911;n1-10.0.0.2:40911;..."
            )
        if self.self_id not in ids:
            raise ConfigError(
                f"dLegerSelfId = {self.self_id!r}: allowed is one of the ids in dLegerPeers: {', '.join(ids)}"
            )
        if self.preferred_leader and self.preferred_leader not in ids:
            raise ConfigError(
                f"preferredLeaderId = {self.preferred_leader!r}: allowed is one of the ids in dLegerPeers:"
                f" {', '.join(ids)}"
            )
        if self.dleger_group and self.dleger_group != self.broker_name:
            raise ConfigError(f"dLegerGroup = {self.dleger_group!r}: allowed is the brokerName, {self.broker_name!r}")
        if self.heartbeat_ms * 4 > self.election_ms:
            raise ConfigError(
                f"raftHeartbeatMs = {self.heartbeat_ms}: allowed is at most a quarter of raftElectionMs"
                f" ({self.election_ms})"
            )


@dataclass(frozen=True, slots=True)
class Loaded:
    """A configuration and what its operator should be told once."""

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
    """Turn keys and texts into a checked configuration; the letter case of keys does not count.

    `defaults` are keys that count only when `settings` leaves them out (the process knows host name and environment;
    nothing here reads them). Raises `ConfigError` for the first bad value.
    """
    found: dict[str, Any] = {}  # Any: values of every field type
    unknown: list[str] = []
    idle: dict[str, list[str]] = {}
    for key, value in settings.items():  # first of all: what must not be ignored explains the rest of such a file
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
            continue
        elif (reason := NO_EFFECT.get(known)) is not None:
            idle.setdefault(reason, []).append(key)
        else:
            unknown.append(key)
    for name in ("register_period_s", "slave_timeout_s", "flush_timeout_s"):
        if name in found:
            found[name] = found[name] / 1000
    if "disk_used_ratio" in found:  # alone in a file it moves the limit above it along, which RocketMQ does not compare
        found.setdefault("disk_clean_ratio", max(BrokerConfig().disk_clean_ratio, found["disk_used_ratio"]))
    notices = [f"unknown setting, ignored: {key}{nearest(key, _SPELLINGS)}" for key in unknown]
    notices += [f"no effect: {', '.join(keys)} ({reason})" for reason, keys in idle.items()]
    if (wanted_bytes := found.get("max_message_bytes", 0)) > _MESSAGE_BYTES_MAX:
        found["max_message_bytes"] = _MESSAGE_BYTES_MAX
        notices.append(
            f"maxMessageSize = {wanted_bytes}: {_MESSAGE_BYTES_MAX} bytes is the most here; larger messages are refused"
        )
    config = replace(BrokerConfig(), **found).check()
    provided = Protection(config.tls, config.acl, bool(config.tls_trusted))
    for key in unknown:
        check_ignored(key, settings.get(key, ""), _SPELLINGS, provided)
    return Loaded(config, tuple(notices))


def _spelled(key: str) -> str:
    """The key as this module and `broker.config` spell it; itself when they do not have it."""
    if (known := known_key(key, _KNOWN)) is not None:
        return known
    for old, new in _OLDER.items():
        if key.lower().startswith(old.lower()):
            return known_key(new + key[len(old) :], _KNOWN) or key
    return key


def load_config(
    path: Path, *, defaults: Mapping[str, str] | None = None, environment: Mapping[str, str] | None = None
) -> Loaded:
    """Read, parse and check one file. Raises `ConfigError` that begins with the file's name.

    With an `environment`, storePathRootDir is the folder itself: `~` and variables are replaced.
    """
    settings = Settings()
    try:
        settings = read_settings(path)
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
        elsewhere = " (from the environment: the file does not set it)" if key in (defaults or {}) else ""
        raise ConfigError(f"{path}: {settings.placed(error)}{'' if settings.text(key) else elsewhere}") from None
    return replace(loaded, notices=(*settings.notices, *loaded.notices))


def _plain_acl(path: Path, environment: Mapping[str, str]) -> str:
    """The folder where RocketMQ would look for files of accounts, or that of the configuration; "": there are none."""
    owners = [Path(home) / "conf" for home in (environment.get("ROCKETMQ_HOME"),) if home]
    return next((str(folder) for folder in (*owners, path.parent) if plain_files(folder)), "")
