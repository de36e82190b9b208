"""Generates `docs/reference/configuration.md` from the code: run `python -m tests.docs.configuration` after a change.

Names, defaults and allowed values come from the code. The descriptions are in this module, in page order. A key without
a description, or a description without a key, is an error.
"""

# What a key does is one row of a table, however long:
# ruff: noqa: E501

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import fields
from enum import Enum
from pathlib import Path
from typing import Any

from broker.config import NO_EFFECT, REFUSED, BrokerConfig
from broker.metadata.settings import ALLOWED
from namesrv import config as namesrv
from trimq.typed_values import Parser

__all__ = ["DOCUMENT", "Key", "broker_keys", "document", "namesrv_keys"]

DOCUMENT = Path(__file__).resolve().parents[2] / "docs/reference/configuration.md"

SECONDS_OF_MS = {"registerNameServerPeriod", "slaveTimeout", "syncFlushTimeout"}
"""Stored in seconds, but configured in milliseconds."""

HEAD = """\
# Configuration

<!-- written by `python -m tests.docs.configuration` -->

A broker reads one file per replica (`trimq-broker -c FILE`), and a name server at most one (`trimq-namesrv -c FILE`). A file has
`key=value` lines as in RocketMQ, or TOML if its name ends in `.toml`. `deploy/conf` has complete examples. Keys in a file are
case-insensitive, and numbers may have a unit: `48h`, `64MiB`, `75%`. A `#` after a value and a space starts a comment, except in a password.
After credentials, or an unquoted `storePathRootDir` or `kvConfigPath`, it is an error.

An invalid value prevents startup, and the error says why. An unknown key is ignored, and logged with any similar
known key. If its name asks for authentication or TLS that the server would not provide, like `aclEnabled` or `useSSL`, it
prevents startup. That check knows only the words ACL, auth, SASL, SSL and TLS, and near misses of known keys.

Changes take effect after a restart, except as marked in the last column:

- *running*: `mqadmin updateBrokerConfig` changes it immediately for the whole replica group, and overrides the file;
- *formed*: it applies when the replica group forms, and must not change afterwards.
"""

EFFECTIVE_DEFAULTS = {"brokerName": "that of the store, or for a new one the host name"}
EFFECTIVE_VALUES = {"brokerId": "0 to 255", "maxMessageSize": "1 to 4MiB"}
"""Where the broker's behaviour differs from the field's default, or from the range that its parser accepts."""

FORMED = {
    *("brokerClusterName", "brokerName"),
    *("mappedFileSizeCommitLog", "timerRollSeconds", "dLegerPeers", "preferredLeaderId"),
    *("clusterTopicEnable", "brokerTopicEnable"),
}

BROKER: Mapping[str, Mapping[str, str]] = {
    "Names and addresses": {
        "brokerClusterName": "the cluster's name; a topic of that name also exists",
        "brokerName": "the replica group's name",
        "brokerId": "master and slaves only: 0 is the master. With Raft, ids are derived from the voters",
        "namesrvAddr": "the name servers. Defaults to the environment variable `NAMESRV_ADDR`; `-n` overrides both",
        "clusterNamesrvAddr": "more name servers, which `trimq machine` keeps current. While it is set, `doctor` does not miss a name server that only `namesrvAddr` lists",
        "fetchNamesrvAddrByAddressServer": "without `namesrvAddr`, fetch the name servers from `http://rmqAddressServerDomain:8080/rocketmq/nsaddr`",
        "rmqAddressServerDomain": "the host in that URL",
        "rmqAddressServerSubGroup": "the last part of its path",
        "nodeProcess": "the files of a node or broker with different numbers run in [separate processes](deployment.md#use-several-cores)",
        "listenPort": "the client port, from which the other ports are derived. 0 picks a free one, and 1 is refused",
        "bindAddress": "the address to listen on",
        "brokerIP1": "the address advertised to clients: a host, or `host:port` if NAT maps the port. Defaults to a specific `bindAddress`, or else the local address from which this host reaches its name server",
        "haListenPort": "master and slaves: the replication port; 0 means `listenPort` + 1",
        "brokerIP2": "the address advertised to other replicas. Defaults to `brokerIP1`",
        "metricsPort": "the port for HTTP `/metrics` and `/health`; 0 means `listenPort` + 8, and -1 disables it",
        "namespaceIsolationEnable": "keep the topics and consumer groups of gRPC [namespaces](grpc.md#namespaces) apart. Use the same value on all brokers and name servers",
        "webSocketEnable": "serve the WebSocket gateway on `listenPort` + 4",
        "webSocketAllowedOrigins": "origins that may connect to the gateway, besides its own address",
        "vipChannelEnable": "also listen on `listenPort` - 2, the [VIP channel](deployment.md#the-vip-channel)",
        "registerNameServerPeriod": "the interval between registrations with the name servers",
        "regionId": "returned to producers, which write it into traces",
    },
    "Replication": {
        "replicationStrategy": "`auto` follows the next two keys; `local` is a Raft group with only this replica. To change it later, see [replication](replication.md)",
        "enableDLegerCommitLog": "replicate through Raft, with automatic failover",
        "brokerRole": "without Raft: a master that waits for its slaves (SYNC_MASTER), one that does not (ASYNC_MASTER), or a slave",
        "flushDiskType": "for master and slaves, and `local`: whether an acknowledgement waits for fsync. With `raft` it does, unless `raftUnsafeAsyncFlush` is set",
        "dLegerPeers": "the initial voters and their replication addresses. Once the group has formed, its log holds the membership",
        "dLegerSelfId": "this replica's id in `dLegerPeers`",
        "dLegerGroup": "accepted for compatibility with RocketMQ; under Raft, it must equal `brokerName`",
        "maintenanceNode": "this replica hands over leadership and gets none back; `trimq machine maintenance` sets it",
        "preferredLeaderId": "leadership returns to this replica once it has caught up and been healthy for 30 to 40 s, at most once a minute. "
        "By default, it is the one with the lowest id",
        "raftBindAddress": "the address on which replication listens, for a machine behind NAT. Defaults to this replica's IP address in `dLegerPeers`, or else `bindAddress`",
        "raftHeartbeatMs": "the leader's heartbeat interval; must be the same in all files of a process",
        "raftElectionMs": "the election timeout; at least four heartbeats, and the same in all files of a process. Raise it on machines that stall",
        "raftUnsafeAsyncFlush": "acknowledge before fsync, so a power loss can lose acknowledged messages. For benchmarks only",
        "inSyncReplicas": "SYNC_MASTER: how many replicas, including the master, must have a message before it is acknowledged",
        "minInSyncReplicas": "master and slaves: reject sends when fewer replicas are in sync. At most `inSyncReplicas`",
        "enableAutoInSyncReplicas": "lower `inSyncReplicas` to the number of replicas in sync, but not below `minInSyncReplicas`",
        "slaveTimeout": "how long a send waits for the slaves before it returns FLUSH_SLAVE_TIMEOUT",
        "syncFlushTimeout": "master and slaves: how long a send waits for fsync before it returns FLUSH_DISK_TIMEOUT",
        "haMaxGapNotInSync": "a slave that lags by more than this is not in sync",
        "slaveReadEnable": "redirect lagging consumers to a follower",
        "accessMessageInMemoryMaxRatio": "the lag at which a consumer is redirected, as a share of the machine's memory",
    },
    "Store": {
        "storePathRootDir": "this replica's data directory, which no other broker may use; `~` and variables are expanded",
        "mappedFileSizeCommitLog": "the segment size, which is the unit of deletion; a multiple of 4096",
        "fileReservedTime": "the [retention](retention.md) time",
        "fileReservedSeconds": "if above 0, overrides `fileReservedTime` and deletes at any hour",
        "deleteWhen": "the hours of the day in which expired segments are deleted",
        "diskMaxUsedSpaceRatio": "above this disk usage, delete expired segments at any hour",
        "diskSpaceCleanForciblyRatio": "above this disk usage, delete the oldest segments even if they have not expired; at least `diskMaxUsedSpaceRatio`",
        "diskReserveBytes": "free space that producers may not use, at most 5 % of the disk; 0 disables it",
        "cleanFileForciblyEnable": "if false, never delete segments that have not expired",
        "tierLocation": "the directory or bucket for [tiered storage](tiering.md); empty disables it",
        "tierLocalBytes": "with a tier: the size of the log and indexes kept on local disk",
        "tierCredentials": "the credentials for the bucket",
        "tierRegion": "the bucket's region. By default the one in an Amazon endpoint's name, or else `us-east-1`",
        "tierAddressing": "`virtual` puts the bucket in the host name, and `path` in the path. `auto` is virtual for Amazon S3, Alibaba OSS and Tencent COS",
    },
    "Topics and consumer groups": {
        "autoCreateTopicEnable": "a send to an unknown topic creates it",
        "autoCreateSubscriptionGroup": "the first member of an unknown consumer group creates it",
        "defaultTopicQueueNums": "the maximum number of queues that such a topic gets in this replica group; clients may request fewer. Lower it with `trimq broker set`",
        "clusterTopicEnable": "if false, the topic named after the cluster is created without read and write permission",
        "brokerTopicEnable": "the same for the topic named after the replica group",
        "brokerPermission": "4 makes the replica group read-only, so consumers can finish before it is removed",
        "adminAllowFrom": "addresses, besides this machine, that may [administer](security.md#administration-without-accounts) the broker",
        "proxyProtocolFrom": "[load balancers](security.md#behind-a-load-balancer) whose connections begin with a PROXY header",
        "strictSubscription": "reject a consumer that subscribes differently from its group, or whose client id is in use",
        "enablePropertyFilter": "accept SQL92 filters",
        "extensions": "the installed [extensions](extensions.md) to enable, in the order in which they are called",
        "notifyConsumerIdsChangedEnable": "notify consumers when members join or leave; otherwise they find out by polling",
        "useServerSideResetOffset": "if false, an offset reset is sent to each member, and fails if there is none",
        "maxFeatureLevel": "the highest [feature level](upgrade.md#feature-levels) to which the replica group rises. 7 lets you roll back to 0.4, and 6 to 0.3",
        "storeReplyMessageEnable": "also store replies, after passing them to the requester",
        "traceTopicEnable": "create the topic that clients write traces to",
        "msgTraceTopicName": "the name of the trace topic",
        "traceOn": "if false, instruct clients not to write traces",
    },
    "Accounts": {
        "aclEnable": "require [authentication](security.md) from the first start. Otherwise it is required once an account exists",
        "authenticationEnabled": "like `aclEnable`, but without `aclFile`",
        "authorizationEnabled": "same as `authenticationEnabled`",
        "initAuthenticationUser": "an admin account that is created if it does not exist: the first account, or a way to regain access",
        "initMonitoringUser": "an account that may read the cluster's state and metrics, created in the same way. It needs a configured admin",
        "innerClientAuthenticationCredentials": "the account for this broker's own requests, created in the same way. It also authenticates [peers](security.md#authentication-between-brokers), and must be the same in all files",
        "peerAuthenticationRequired": "reject peers that lack these credentials",
        "aclFile": "with `aclEnable`: a `plain_acl.yml` to import while there are no accounts, or a directory with that file and `acl`. Defaults to `conf` in `ROCKETMQ_HOME`, or the directory of this file",
    },
    "TLS": {
        "tls.server.mode": "`permissive` accepts TLS and plain text on one port, with a [self-signed certificate](security.md#without-a-certificate) if none is set. `enforcing` accepts only TLS, and needs a certificate",
        "tls.server.certPath": "the server's certificate and intermediate certificates, in PEM; reloaded when the file changes",
        "tls.server.keyPath": "its private key, in PEM",
        "tls.server.keyPassword": "the key's password",
        "tls.server.trustCertPath": "require TLS clients to have a certificate from this CA. Only `enforcing` mode keeps plain text out",
        "tls.client.trustCertPath": "use TLS for the broker's own connections to name servers and brokers, and verify them with this CA. If the broker has a certificate, also between replicas",
    },
    "Delays and transactions": {
        "messageDelayLevel": "the delays for delay levels and retries, starting at level 1; must be the same on all replicas",
        "timerWheelEnable": "accept messages with an arbitrary delivery time (`delay`, `at`), and cron schedules",
        "timerMaxDelaySec": "the longest such delay",
        "timerRollSeconds": "a timer that waits longer is rewritten at this interval, so that old segments can be deleted; must be the same on all replicas",
        "recallMessageEnable": "allow cancelling such a message",
        "rejectTransactionMessage": "reject transactional messages",
        "transactionTimeOut": "the age at which an open transaction is first checked with a producer",
        "transactionCheckInterval": "the interval between further checks",
        "transactionCheckMax": "the number of checks without a decision after which the transaction is abandoned",
        "duplicateWindowSeconds": "the window for [deduplication](guarantees.md#deduplication) by message id, used for RocketMQ's clients; 0 disables it",
    },
    "Limits": {
        "maxMessageSize": "bodies that are larger as sent, after any compression, are rejected. A value above 4 MiB and below 2 GiB is lowered to 4 MiB, with a notice in the log",
        "maxFrameSize": "a connection that sends a larger request is closed",
        "maxConnectionsPerAddress": "further connections are rejected. 0 means half of the [broker's limit](limits.md)",
        "longPollingEnable": "hold a pull from an empty queue until a message arrives, or the client's timeout expires, at most 30 s",
        "shortPollingTimeMills": "how long a pull from an empty queue is held without long polling; the limit of 30 s applies too",
        "maxTransferCountOnMessageInMemory": "the most messages in one pull of a RocketMQ client",
        "maxTransferBytesOnMessageInMemory": "the most bytes in one pull of a RocketMQ client, and in a pop from memory",
        "maxTransferCountOnMessageInDisk": "the most messages in one pull of a RocketMQ client that reads from disk; the limit for memory applies too",
        "maxTransferBytesOnMessageInDisk": "the most bytes in one pop, or pull of a RocketMQ client, that reads from disk; for a pull, the limit for memory applies too",
        "sendThreadPoolQueueCapacity": "how many slow requests may be queued; further ones get SYSTEM_BUSY",
        "pullThreadPoolQueueCapacity": "how many reads may wait in long polling",
        "idempotencyKeysMax": "how many [idempotency keys](idempotency.md) a replica group remembers. One topic may use half",
    },
}

NAMESRV: Mapping[str, str] = {
    "listenPort": "the port for clients and brokers; `-p` overrides it. 0 picks a free one",
    "bindAddress": "the address to listen on",
    "kvConfigPath": "the file of key-value settings, which is all that a name server stores",
    "scanNotActiveBrokerInterval": "the interval between checks for unresponsive brokers",
    "deleteTopicWithBrokerRegistration": "treat every broker's topic list as complete, and delete topics missing from it. trimq's brokers request this themselves",
    "orderMessageEnable": "include `orderTopicConf` from the key-value settings in routes",
    "returnOrderTopicConfigToBroker": "also return it to brokers when they register",
    "enableAllTopicList": "serve requests for the list of all topics",
    "enableTopicList": "serve requests for the topics of a cluster or a unit, and for system topics",
    "adminAllowFrom": "addresses, besides this machine, that may [administer](security.md#administration-without-accounts) the name server",
    "proxyProtocolFrom": "[load balancers](security.md#behind-a-load-balancer) whose connections begin with a PROXY header",
    "addressesByNetwork": "`REGISTERED=ADVERTISED@NETWORK`: [the address of a broker](operations.md#addresses) for clients of that network",
    "namespaceIsolationEnable": "as for a broker",
    "webSocketEnable": "serve the WebSocket gateway on `listenPort` + 4",
    "webSocketAllowedOrigins": "origins that may connect to the gateway, besides its own address",
    "innerClientAuthenticationCredentials": "register only brokers that sign with this account; the same value as in their files",
    "tls.server.mode": "as for a broker",
    "tls.server.certPath": "as for a broker",
    "tls.server.keyPath": "as for a broker, but without a password",
    "tls.server.trustCertPath": "require TLS clients to have a certificate from this CA. Only `enforcing` mode keeps plain text out",
    "tls.client.trustCertPath": "use TLS to relay [gRPC calls](grpc.md#the-endpoint) to brokers, and verify them with this CA. Required if the brokers enforce TLS",
}


class Key:
    """A configuration key, as the code defines it."""

    def __init__(self, name: str, default: Any, parser: Parser, older: tuple[str, ...] = ()) -> None:
        self.name = name
        self.parser = parser
        self.older = older
        self.default = round(default * 1000) if name in SECONDS_OF_MS else default

    @property
    def shown(self) -> str:
        """The default as it would be written in a file; "" when there is none."""
        value = self.default
        if value is None:
            return ""
        if isinstance(value, bool):
            return str(value).lower()
        if isinstance(value, Enum):
            return str(value.value)
        if self.name == "messageDelayLevel":
            return " ".join(map(_duration, value))
        if isinstance(value, tuple):
            return ";".join(f"{each:02}" if isinstance(each, int) else str(each) for each in value)
        if " bytes" in self.parser.allowed:
            return _size(value)
        return str(value)

    @property
    def values(self) -> str:
        """Describe the allowed values, briefly enough for a table."""
        words = self.parser.allowed
        if words == "true or false":
            return ""
        number = re.match(r"a whole number from (-?\d+) to (\d+)(?: (\w+))?", words)
        if number is None:
            return words.partition(" with unique ids")[0].replace("|", "\\|")
        low, high, unit = int(number[1]), int(number[2]), number[3] or ""
        if unit == "bytes":
            return f"{_size(low)} to {_size(high)}"
        return f"{low:,} to {high:,} {unit}".rstrip()


def _duration(ms: int) -> str:
    for size, unit in ((3_600_000, "h"), (60_000, "m"), (1_000, "s")):
        if ms % size == 0:
            return f"{ms // size}{unit}"
    return f"{ms}ms"


def _size(count: int) -> str:
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if count and count % (1 << shift) == 0:
            return f"{count >> shift}{unit}"
    return "2GiB" if count == (1 << 31) - 1 else str(count)


def broker_keys() -> dict[str, Key]:
    """Return every key that has an effect on a broker."""
    found = (Key(each.metadata["key"], each.default, each.metadata["parser"], each.metadata["older"])
             for each in fields(BrokerConfig))  # fmt: skip
    return {key.name: key for key in found}


def namesrv_keys() -> dict[str, Key]:
    """Every key of a name server."""
    plain = namesrv.NamesrvConfig()
    return {name: Key(name, getattr(plain, field), namesrv._PARSERS[field]) for name, field in namesrv.KEYS.items()}


def _table(effects: Mapping[str, str], keys: Mapping[str, Key], *, changes: bool) -> Iterator[str]:
    yield "| key | default | values | effect |" + (" change |" if changes else "")
    yield "|---|---|---|---|" + ("---|" if changes else "")
    for name, effect in effects.items():
        key = keys[name]
        older = f" (also `{'`, `'.join(key.older)}`)" if key.older else ""
        default = EFFECTIVE_DEFAULTS.get(name, f"`{key.shown}`" if key.shown else "")
        cells = [f"`{name}`{older}", default, EFFECTIVE_VALUES.get(name, key.values), effect]
        if changes:
            cells.append("running" if name in ALLOWED else "formed" if name in FORMED else "")
        yield "| " + " | ".join(cells) + " |"


def document() -> str:
    """Return the page. Raises `ValueError` if the keys and their descriptions do not match."""
    described = {name for section in BROKER.values() for name in section}
    for what, declared, there in (("broker", described, broker_keys()), ("name server", set(NAMESRV), namesrv_keys())):
        if differing := declared ^ set(there):
            raise ValueError(
                f"{what}: a key without a line in {__name__}, or the reverse: {', '.join(sorted(differing))}"
            )
    lines = [HEAD]
    for title, effects in BROKER.items():
        lines += [f"## {title}", "", *_table(effects, broker_keys(), changes=True), ""]
    lines += ["## Name server", ""]
    lines += [*_table(NAMESRV, namesrv_keys(), changes=False), ""]
    lines += [
        "## RocketMQ keys that prevent startup",
        "",
        "trimq does not support these settings, and ignoring them would be unsafe. A broker only logs a word such as `yes` in place of\n`true`, as having no effect.",
        "",
    ]
    lines += ["| key | value | reason |", "|---|---|---|"]
    lines += [f"| `{key}` | {', '.join(sorted(values)) or 'any'} | {why} |" for key, (values, why) in REFUSED.items()]
    lines += ["", "## RocketMQ keys without effect", "", "The broker logs those that are set.", ""]
    lines += ["| reason | keys |", "|---|---|"]
    idle: dict[str, list[str]] = {}
    for key, why in NO_EFFECT.items():
        idle.setdefault(why, []).append(f"`{key}`")
    lines += [f"| {why} | {', '.join(keys)} |" for why, keys in idle.items()]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(document(), encoding="utf-8")
