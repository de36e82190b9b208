"""`docs/configuration.md`, written from the code: run `python -m tests.docs.configuration` after a change.

Names, defaults and allowed values are the configuration's own. What a key does is said here, once, in the order of the
page; a key without such a line, and a line without a key, stop the writing (and fail the test).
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

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "configuration.md"

SECONDS_OF_MS = {"registerNameServerPeriod", "slaveTimeout", "syncFlushTimeout"}
"""Kept in seconds, written in milliseconds."""

HEAD = """\
# Configuration

<!-- written by `python -m tests.docs.configuration` -->

A broker reads one file per replica (`trimq-broker -c FILE`, several for several groups), a name server at most one
(`trimq-namesrv -c FILE`): lines of `key=value` as RocketMQ's, or TOML when the name ends in `.toml`. Complete files are in
`deploy/conf`. The letter case of keys does not count, and numbers may name their unit: `48h`, `64MiB`, `75%`.

A value that cannot be used stops the start, with key, value and what is allowed. A key that nobody knows is ignored and
reported once, with the one that was probably meant. A key about access control or TLS that would have no effect stops the
start. A `#` after a value begins a comment, except in a password.

A changed file counts after a restart. The last column has the exceptions:

- *running*: `mqadmin updateBrokerConfig` changes it for the whole replica group at once, and goes before the file;
- *formed*: it counts when the replica group is formed, and must not change after.
"""

FORMED = {"mappedFileSizeCommitLog", "timerRollSeconds", "dLegerPeers"}

BROKER: Mapping[str, Mapping[str, str]] = {
    "Names and addresses": {
        "brokerClusterName": "the cluster that this broker belongs to; also a topic of that name",
        "brokerName": "the replica group. Without this line: the name of the host",
        "brokerId": "master and slaves only: 0 is the master. Under Raft the ids follow from the voters",
        "namesrvAddr": "name servers. Without this line: the environment's `NAMESRV_ADDR`; `-n` goes before both",
        "fetchNamesrvAddrByAddressServer": "without `namesrvAddr`: read the name servers from a page, "
        "`http://rmqAddressServerDomain:8080/rocketmq/nsaddr`",
        "rmqAddressServerDomain": "where that page is",
        "rmqAddressServerSubGroup": "the last part of its path",
        "listenPort": "clients connect here; other ports follow from it. 0 picks a free one",
        "bindAddress": "the address to listen on",
        "brokerIP1": "the address that clients are told: a host, or `host:port` where NAT maps the port. Without it: "
        "the one by which this host reaches its name server",
        "haListenPort": "master and slaves: where replicas reach this one; 0 is `listenPort` + 1",
        "brokerIP2": "the address that other replicas are told. Without it: `brokerIP1`",
        "metricsPort": "HTTP `/metrics` and `/health`; 0 is `listenPort` + 8, -1 none",
        "webSocketEnable": "the WebSocket gateway on `listenPort` + 4",
        "webSocketAllowedOrigins": "web pages that may connect to it, besides those that this address serves",
        "vipChannelEnable": "listen on `listenPort` - 2 as well, for Java clients with their VIP channel on",
        "registerNameServerPeriod": "how often the broker tells the name servers that it is there",
        "regionId": "told to producers, who write it into traces",
    },
    "Replication": {
        "replicationStrategy": "`auto` follows the next two keys; `local` is a Raft group of this replica alone. "
        "Later changes: [operations](operations.md)",
        "enableDLegerCommitLog": "true: the group replicates through Raft, and fails over by itself",
        "brokerRole": "without Raft: master that waits for slaves (SYNC_MASTER) or not (ASYNC_MASTER), or slave",
        "flushDiskType": "without Raft, and for a replica alone: whether an acknowledgement waits for the disk. Raft always does",
        "dLegerPeers": "the voters and where they listen for each other; once the group is formed its log says who belongs to it",
        "dLegerSelfId": "which of them this one is",
        "dLegerGroup": "RocketMQ wants it; here it can only repeat `brokerName`",
        "preferredLeaderId": "leadership is handed to this replica whenever it has caught up",
        "raftHeartbeatMs": "how often a leader reports; equal in all files of a process",
        "raftElectionMs": "silence after which the others elect a new leader; at least four heartbeats. "
        "Raise it on machines that stall",
        "raftUnsafeAsyncFlush": "acknowledge before the disk has it: a power cut then loses acknowledged messages. "
        "For comparisons only",
        "inSyncReplicas": "SYNC_MASTER: replicas, the master included, that hold a message before it is acknowledged",
        "minInSyncReplicas": "with fewer in sync, sends are refused",
        "enableAutoInSyncReplicas": "lower `inSyncReplicas` to the replicas that are in sync, down to `minInSyncReplicas`",
        "slaveTimeout": "how long a send waits for the slaves (answer FLUSH_SLAVE_TIMEOUT)",
        "syncFlushTimeout": "how long it waits for the disk (answer FLUSH_DISK_TIMEOUT)",
        "haMaxGapNotInSync": "a slave that lacks more than this is not in sync",
        "slaveReadEnable": "send consumers that are far behind to a replica that does not lead",
        "accessMessageInMemoryMaxRatio": "far behind: by more than this share of the machine's memory",
    },
    "Store": {
        "storePathRootDir": "the folder of this replica; `~` and variables are replaced. Held alone",
        "mappedFileSizeCommitLog": "size of a segment, the unit in which old messages are deleted; a multiple of 4096",
        "fileReservedTime": "how long messages are kept, at least",
        "fileReservedSeconds": "above 0: in place of `fileReservedTime`, and deleted at any hour",
        "deleteWhen": "hours of the day in which expired segments are deleted",
        "diskMaxUsedSpaceRatio": "a disk fuller than this deletes expired segments at any hour",
        "diskSpaceCleanForciblyRatio": "a disk fuller than this deletes the oldest segments, expired or not",
        "diskReserveBytes": "room that producers may not fill, 5 % of the disk at most; 0: none",
        "cleanFileForciblyEnable": "false: never delete what has not expired",
        "tierLocation": "where old segments [move to](tiering.md); empty: they stay",
        "tierLocalBytes": "with a tier: what log and indexes keep on the local disk",
        "tierCredentials": "the account of the tier's bucket",
        "tierRegion": "the region that requests to the bucket are signed for",
    },
    "Topics and consumer groups": {
        "autoCreateTopicEnable": "the first message to an unknown topic creates it",
        "autoCreateSubscriptionGroup": "the first member of an unknown consumer group creates it",
        "defaultTopicQueueNums": "most queues that such a topic gets in this replica group; clients may ask for fewer",
        "clusterTopicEnable": "the topic named as the cluster may be used",
        "brokerTopicEnable": "the topic named as the replica group may be used",
        "brokerPermission": "4 takes no messages and lets consumers finish: before a group is given up",
        "adminAllowFrom": "who, besides tools on this machine, may change configuration or destroy data by request",
        "strictSubscription": "refuse a consumer that subscribes differently from its group, or whose client id is in use",
        "enablePropertyFilter": "take SQL92 subscriptions",
        "extensions": "installed [extensions](extensions.md) to turn on, in the order in which they are asked",
        "notifyConsumerIdsChangedEnable": "tell members when others come or go; without it they find out by asking",
        "useServerSideResetOffset": "false: a reset of offsets is sent to each member, and refused when there is none",
        "storeReplyMessageEnable": "store replies too, after they were handed to the client that waits",
        "traceTopicEnable": "create the topic that clients write traces to",
        "msgTraceTopicName": "its name",
        "traceOn": "false: tell clients to write no traces",
    },
    "Accounts": {
        "aclEnable": "serve nobody without an account, from the first start on. Without it that begins with the first account: [security](security.md)",
        "authenticationEnabled": "the same",
        "authorizationEnabled": "the same",
        "initAuthenticationUser": "an admin who is made unless he exists: the first account, or a way back in",
        "innerClientAuthenticationCredentials": "the account with which this broker asks others, made likewise; also the key that it proves to its [peers](security.md#authentication-between-brokers). The same in all files",
        "peerAuthenticationRequired": "turn peers away that have no such line, or another one",
        "aclFile": "a `plain_acl.yml` whose accounts are taken over while there are none, or a folder: its `plain_acl.yml` and what is below `acl`; without this line `conf` of `ROCKETMQ_HOME`, or the folder of this file",
    },
    "TLS": {
        "tls.server.mode": "what clients may speak, where there is a certificate: permissive takes TLS and plain text on one port",
        "tls.server.certPath": "the server's certificate in PEM, and those between it and the authority. Read again when it changes",
        "tls.server.keyPath": "its key in PEM",
        "tls.server.keyPassword": "the key's password",
        "tls.server.trustCertPath": "clients have to show a certificate of this authority",
        "tls.client.trustCertPath": "the broker itself speaks TLS to name servers and brokers, and checks them against this authority. With a certificate of its own: to the other replicas, too",
    },
    "Delays and transactions": {
        "messageDelayLevel": "the pauses behind delay levels and retries; level 1 is the first. Equal on all replicas",
        "timerWheelEnable": "take messages with a time of their own (`delay`, `at`)",
        "timerMaxDelaySec": "the furthest such time",
        "timerRollSeconds": "a message that waits longer is written anew this often, so that old segments can go. Equal on all replicas",
        "recallMessageEnable": "such a message may be cancelled",
        "rejectTransactionMessage": "take no transactions",
        "transactionTimeOut": "age at which a producer is first asked what became of its transaction",
        "transactionCheckInterval": "pause before it is asked again",
        "transactionCheckMax": "questions without a decision, then the message is given up",
        "duplicateWindowSeconds": "how long a repeated send by another client is recognised by its message id; 0 never",
    },
    "Limits": {
        "maxMessageSize": "larger messages are refused; 4 MiB is the most",
        "maxFrameSize": "a connection that sends a larger request is closed",
        "maxConnectionsPerAddress": "further ones are refused. 0: half of [all](limits.md) that the broker takes",
        "longPollingEnable": "hold a read of an empty queue until something comes, or the client's time is up",
        "shortPollingTimeMills": "how long it is held otherwise",
        "maxTransferCountOnMessageInMemory": "most messages in one answer",
        "maxTransferBytesOnMessageInMemory": "most bytes in one answer",
        "maxTransferCountOnMessageInDisk": "the same, for messages that have to be read from the disk",
        "maxTransferBytesOnMessageInDisk": "the same, for messages that have to be read from the disk",
        "sendThreadPoolQueueCapacity": "slow requests that may wait in line; more are answered SYSTEM_BUSY",
        "pullThreadPoolQueueCapacity": "reads of empty queues that are held at once",
    },
}

NAMESRV: Mapping[str, str] = {
    "listenPort": "clients and brokers connect here; `-p` goes before it. 0 picks a free one",
    "bindAddress": "the address to listen on",
    "kvConfigPath": "the file of key-value settings, the only thing that a name server keeps",
    "scanNotActiveBrokerInterval": "pause between two looks for brokers that fell silent",
    "deleteTopicWithBrokerRegistration": "take every broker's list of topics as complete, so that a topic that is "
    "missing from it is gone. trimq's brokers say so themselves",
    "orderMessageEnable": "routes carry `orderTopicConf` from the key-value settings",
    "returnOrderTopicConfigToBroker": "brokers get it with the answer to their registration",
    "enableAllTopicList": "answer requests for the list of all topics",
    "enableTopicList": "answer requests for the topics of a cluster or a unit, and for system topics",
    "adminAllowFrom": "who, besides tools on this machine, may change what clients are told",
    "addressesByNetwork": "`REGISTERED=TOLD@NETWORK`: [the address of a broker](operations.md#addresses) for clients of that network",
    "webSocketEnable": "the WebSocket gateway on `listenPort` + 4",
    "webSocketAllowedOrigins": "web pages that may connect to it, besides those that this address serves",
    "innerClientAuthenticationCredentials": "brokers have to sign with this account, or they are not registered; in their files it is the same line",
    "tls.server.mode": "what clients may speak, where there is a certificate",
    "tls.server.certPath": "as a broker's",
    "tls.server.keyPath": "likewise, without a password",
    "tls.server.trustCertPath": "clients have to show a certificate of this authority",
}


class Key:
    """One key as the code has it."""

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
        """What is allowed, short enough for a table."""
        words = self.parser.allowed
        if words == "true or false":
            return ""
        number = re.match(r"a whole number from (-?\d+) to (\d+)(?: (\w+))?", words)
        if number is None:
            return words.partition(" with every id")[0].replace("|", "\\|")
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
    """Every key that sets something in a broker."""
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
        cells = [f"`{name}`{older}", f"`{key.shown}`" if key.shown else "", key.values, effect]
        if changes:
            cells.append("running" if name in ALLOWED else "formed" if name in FORMED else "")
        yield "| " + " | ".join(cells) + " |"


def document() -> str:
    """The whole page. Raises `ValueError` when keys and lines do not match."""
    described = {name for section in BROKER.values() for name in section}
    for what, declared, there in (("broker", described, broker_keys()), ("name server", set(NAMESRV), namesrv_keys())):
        if differing := declared ^ set(there):
            raise ValueError(
                f"{what}: a key without a line in {__name__}, or the reverse: {', '.join(sorted(differing))}"
            )
    lines = [HEAD]
    for title, effects in BROKER.items():
        lines += [f"## {title}", "", *_table(effects, broker_keys(), changes=True), ""]
    lines += ["## Name server", "", "Changed in its file, followed by a restart.", ""]
    lines += [*_table(NAMESRV, namesrv_keys(), changes=False), ""]
    lines += ["## RocketMQ keys that prevent startup", "", "A broker without them would break a promise.", ""]
    lines += ["| key | value | why |", "|---|---|---|"]
    lines += [f"| `{key}` | {', '.join(sorted(values)) or 'any'} | {why} |" for key, (values, why) in REFUSED.items()]
    lines += ["", "## RocketMQ's keys without effect", "", "The log names those that are set.", ""]
    lines += ["| because | keys |", "|---|---|"]
    idle: dict[str, list[str]] = {}
    for key, why in NO_EFFECT.items():
        idle.setdefault(why, []).append(f"`{key}`")
    lines += [f"| {why} | {', '.join(keys)} |" for why, keys in idle.items()]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(document(), encoding="utf-8")
