"""The remoting half of the script. Requests carry the fields that RocketMQ's Java client sends."""

from __future__ import annotations

import hashlib
import itertools
import json
import socket
import time
import zlib
from collections.abc import Callable
from typing import Any

from tests.interop.differential.transcript import Transcript, flatten
from trimq.message import properties
from trimq.message.batch import BatchElement, encode_batch
from trimq.message.record import Record, unpack_records
from trimq.wire.body import fastjson
from trimq.wire.codes import LanguageCode
from trimq.wire.codes import RequestCode as Code
from trimq.wire.command import Command, decode, encode
from trimq.wire.pop import ack_request, hidden, hide_request, read_popped

BROKER = "broker-a"
SETTLE_S = 1.5
"""Apache's queues, indexes and routes follow its log in the background."""
_WITH_RECORDS = (Code.PULL_MESSAGE, Code.LITE_PULL_MESSAGE, Code.POP_MESSAGE, Code.PEEK_MESSAGE, Code.QUERY_MESSAGE)
_RECORD_FIELDS = ("topic", "queue_id", "queue_offset", "flag", "sys_flag", "reconsume_times")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def unique_id(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:32].upper()


class Server:
    """A connection that records each response under the request's name."""

    def __init__(self, address: str, transcript: Transcript) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=40)
        self._input = self._socket.makefile("rb")
        self._opaque = itertools.count(1)
        self._transcript = transcript

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def __call__(
        self, name: str, code: int, body: object = b"", /, *, only: Callable[[Any], object] | None = None, **ext: object
    ) -> Command:
        """Send a request, and record the response if named. `only` selects the deterministic part of its body."""
        fields = {
            key: str(it).lower() if isinstance(it, bool) else str(it) for key, it in ext.items() if it is not None
        }
        raw = body if isinstance(body, bytes) else json.dumps(body).encode()
        request = Command(code=code, opaque=next(self._opaque), language=LanguageCode.JAVA, ext=fields, body=raw)
        self._socket.sendall(encode(request))
        while True:
            response = decode(self._input.read(int.from_bytes(self._input.read(4))))
            if response.is_response and response.opaque == request.opaque:
                break
        if name:
            assert name not in self._transcript, name
            found: dict[str, object] = {"code": response.code, **response.ext}
            if response.body and code in (*_WITH_RECORDS, Code.VIEW_MESSAGE_BY_ID):
                records = sorted(unpack_records(response.body), key=lambda each: (each.queue_id, each.queue_offset))
                found["messages"] = [_message(record) for record in records]
            elif response.body:
                parsed = fastjson.parse(response.body)
                found["body"] = only(parsed) if only else parsed
            self._transcript[name] = dict(flatten(found))
        return response


def _message(record: Record) -> dict[str, object]:
    fields = {name: getattr(record, name) for name in _RECORD_FIELDS}
    body = f"{len(record.body)} bytes, CRC {zlib.crc32(record.body)}"
    return {**fields, "topic": record.topic.decode(), "body": body, **properties.parse(record.properties)}


def _ours(key: str) -> Callable[[Any], object]:
    """Return a function that reduces a list or table of names to those that the script created."""

    def select(body: Any) -> object:
        return sorted(name for name in body[key] if name.startswith("d-"))

    return select


def _by_queue(body: Any) -> object:
    """Normalize a table keyed by queues, which the two servers format differently."""
    queues = {key: json.loads(key) for key in body["offsetTable"]}
    return {f"{mq['topic']}/{mq['queueId']}": body["offsetTable"][key] for key, mq in queues.items()}


class Script:
    def __init__(self, namesrv: Server, broker: Server) -> None:
        self.namesrv, self.broker = namesrv, broker

    def run(self) -> None:
        for part in (
            self.topics, self.groups, self.sends, self.pulls, self.offsets, self.clients, self.queries, self.pops,
            self.transactions, self.timers, self.retries, self.name_server, self.deletions,
        ):  # fmt: skip
            part()

    def topic(self, name: str, topic: str, queues: int = 1, **changes: object) -> None:
        fields = {"readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "topicFilterType": "SINGLE_TAG"}
        fields |= {"defaultTopic": "TBW102", "topicSysFlag": 0, "order": False}
        self.broker(name, Code.UPDATE_AND_CREATE_TOPIC, topic=topic, **{**fields, **changes})

    def group(self, name: str, group: str, **settings: object) -> None:
        self.broker(name, Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {"groupName": group, **settings})

    def send(
        self, name: str, topic: str, body: bytes = b"body", /, code: int = Code.SEND_MESSAGE_V2, **changes: Any
    ) -> Command:
        """Send a message. Lower-case letters as keywords override header fields, and other keywords are properties."""
        own = {key: str(changes.pop(key)) for key in list(changes) if len(key) > 1}
        text = properties.format({"UNIQ_KEY": unique_id(name), "WAIT": "true", **own})
        header = {"a": "d-producers", "b": topic, "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": now_ms(), "h": 0}
        header |= {"i": text, "j": 0, "k": False, "m": code == Code.SEND_BATCH_MESSAGE, "n": BROKER}
        return self.broker(name, code, body, **{**header, **changes})

    def pull(self, name: str, topic: str, offset: int = 0, /, code: int = Code.PULL_MESSAGE, **changes: Any) -> Command:
        header = {"consumerGroup": "d-pull", "topic": topic, "queueId": 0, "queueOffset": offset, "maxMsgNums": 32}
        header |= {"sysFlag": 4, "commitOffset": 0, "suspendTimeoutMillis": 0, "subscription": "*", "subVersion": 0}
        return self.broker(name, code, **{**header, "expressionType": "TAG", **changes})

    def pop(self, name: str, topic: str, /, **changes: Any) -> Command:
        header = {"consumerGroup": "d-pop", "topic": topic, "queueId": 0, "maxMsgNums": 1, "invisibleTime": 600_000}
        header |= {"pollTime": 0, "bornTime": now_ms(), "initMode": 0, "expType": "TAG", "exp": "*", "order": False}
        return self.broker(name, Code.POP_MESSAGE, **{**header, **changes})

    def topics(self) -> None:
        for topic in ("plain", "filter", "pop", "order", "tx", "timer", "retry", "empty", "doomed"):
            self.topic(f"topic/create-{topic}", f"d-{topic}")
        self.topic("topic/create-wide", "d-wide", 4)
        self.topic("topic/create-again", "d-wide", 4)
        self.topic("topic/grow", "d-doomed", 2)
        self.topic("topic/create-read-only", "d-read-only", perm=4)
        self.topic("topic/create-write-only", "d-write-only", perm=2)
        for kind in ("NORMAL", "FIFO", "DELAY", "TRANSACTION"):
            self.topic(f"topic/create-{kind}", f"d-{kind}", attributes=f"+message.type={kind}")
        self.topic("topic/bad-name", "no spaces")
        self.topic("topic/long-name", "x" * 128)
        self.topic("topic/empty-name", "")
        self.topic("topic/system-name", "SCHEDULE_TOPIC_XXXX")
        self.topic("topic/unknown-attribute", "x-attribute", attributes="+colour=red")
        self.topic("topic/bad-type", "x-type", attributes="+message.type=QUICK")
        self.topic("topic/malformed-attribute", "x-malformed", attributes="message.type")
        self.topic("topic/bad-permission", "x-perm", perm=99)
        self.topic("topic/no-queue-count", "x-count", readQueueNums=None)
        for topic in ("wide", "FIFO", "missing"):
            self.broker(f"topic/config-{topic}", Code.GET_TOPIC_CONFIG, topic=f"d-{topic}", lo=True)
        self.broker("topic/all", Code.GET_ALL_TOPIC_CONFIG, only=_ours("topicConfigTable"))

    def groups(self) -> None:
        for group in ("pull", "pop", "order", "push", "retry", "doomed", "grpc"):
            self.group(f"group/create-{group}", f"d-{group}")
        self.group("group/create-disabled", "d-disabled", consumeEnable=False)
        self.group("group/create-fifo", "d-fifo", consumeMessageOrderly=True)
        self.group("group/update", "d-doomed", retryMaxTimes=3)
        self.group("group/bad-name", "no spaces")
        self.group("group/long-name", "x" * 256)
        self.group("group/unknown-attribute", "x-attribute", attributes={"+colour": "red"})
        self.broker("group/config", Code.GET_SUBSCRIPTIONGROUP_CONFIG, group="d-doomed")
        self.broker("group/config-missing", Code.GET_SUBSCRIPTIONGROUP_CONFIG, group="x-missing")
        self.broker("group/all", Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, only=_ours("subscriptionGroupTable"))
        mode = {"topic": "d-pop", "consumerGroup": "d-pop", "mode": "POP", "popShareQueueNum": 0}
        self.broker("group/set-mode", Code.SET_MESSAGE_REQUEST_MODE, mode)
        self.broker("group/set-mode-of-retries", Code.SET_MESSAGE_REQUEST_MODE, {**mode, "topic": "%RETRY%d-pop"})
        self.broker("group/modes", Code.GET_ALL_MESSAGE_REQUEST_MODE)
        self.broker(
            "group/forbid", Code.UPDATE_AND_GET_GROUP_FORBIDDEN, group="d-doomed", topic="d-wide", readable=False
        )

    def sends(self) -> None:
        self.first = self.send("send/plain", "d-plain", KEYS="k1 k2", TAGS="a", colour="rød")
        self.send("send/flag", "d-plain", h=7, KEYS="k1")
        self.send("send/compressed", "d-plain", zlib.compress(bytes(5000)), f=0x301)
        header = {"producerGroup": "d-producers", "topic": "d-plain", "defaultTopic": "TBW102", "queueId": 0}
        header |= {"defaultTopicQueueNums": 4, "sysFlag": 0, "bornTimestamp": now_ms(), "flag": 0}
        self.broker("send/version-1", Code.SEND_MESSAGE, b"body", **header, properties=f"UNIQ_KEY\x01{'1' * 32}\x02")
        batch = encode_batch(
            BatchElement(flag=0, body=b"%d" % n, properties=b"UNIQ_KEY\x01%032d\x02" % n) for n in range(3)
        )
        self.send("send/batch", "d-plain", batch, code=Code.SEND_BATCH_MESSAGE)
        self.send("send/batch-delayed", "d-wide", batch, code=Code.SEND_BATCH_MESSAGE, DELAY=18)
        self.send("send/batch-to-retries", "%RETRY%d-doomed", batch, code=Code.SEND_BATCH_MESSAGE)
        self.send("send/last-queue", "d-wide", e=3)
        self.send("send/last-queue-repeated", "d-wide", e=3, UNIQ_KEY=unique_id("send/last-queue"))
        self.send("send/new-queue", "d-doomed", e=1)
        self.send("send/queue-too-high", "d-wide", e=4)
        self.send("send/large", "d-wide", bytes(1 << 20), e=1)
        self.send("send/too-large", "d-wide", bytes((4 << 20) + 1), e=2)
        self.send("send/empty-body", "d-wide", b"", e=2)
        self.send("send/long-properties", "d-wide", e=2, long="x" * 33_000)
        self.send("send/auto-create", "d-auto")
        self.send("send/no-template", "x-missing", c="x-none")
        self.send("send/bad-name", "no spaces")
        self.send("send/long-name", "x" * 128)
        self.send("send/system-topic", "SCHEDULE_TOPIC_XXXX")
        self.send("send/read-only", "d-read-only")
        self.send("send/write-only", "d-write-only")
        self.send("send/no-topic", "d-wide", b=None)
        self.send("send/queue-not-a-number", "d-wide", e="first")
        for number, tag in enumerate("abca"):
            self.send(f"send/tagged-{number}", "d-filter", TAGS=tag, size=number)
        for number in range(6):
            self.send(f"send/for-pop-{number}", "d-pop", TAGS="ab"[number % 2])
        for number in range(2):
            self.send(f"send/ordered-{number}", "d-order", __SHARDINGKEY="key")
        self.broker("send/unknown-code", 7777)
        time.sleep(SETTLE_S)

    def pulls(self) -> None:
        self.pull("pull/all", "d-plain")
        self.pull("pull/one", "d-plain", 1, maxMsgNums=1)
        self.pull("pull/lite", "d-plain", 6, code=Code.LITE_PULL_MESSAGE)
        self.pull("pull/byte-limit", "d-plain", 5, maxMsgBytes=1)
        self.pull("pull/at-end", "d-plain", 7)
        self.pull("pull/held", "d-plain", 7, sysFlag=6, suspendTimeoutMillis=200)
        self.pull("pull/past-end", "d-plain", 100)
        self.pull("pull/negative-offset", "d-plain", -1)
        self.pull("pull/empty", "d-empty")
        self.pull("pull/empty-past-end", "d-empty", 5)
        self.pull("pull/missing-topic", "x-missing")
        self.pull("pull/queue-too-high", "d-plain", queueId=1)
        self.pull("pull/negative-queue", "d-plain", queueId=-1)
        self.pull("pull/write-only", "d-write-only")
        self.pull("pull/disabled-group", "d-plain", consumerGroup="d-disabled")
        self.pull("pull/new-group", "d-plain", 6, consumerGroup="x-new")
        self.pull("pull/no-subscription", "d-plain", 6, consumerGroup="d-doomed", sysFlag=0)
        self.pull("pull/no-group", "d-plain", consumerGroup=None)
        for name, tags in {"tag": "a", "tags": "b || c", "no-match": "z", "bad-tags": "||"}.items():
            self.pull(f"pull/{name}", "d-filter", subscription=tags)
        for name, sql in {"sql": "size > 1", "sql-tags": "TAGS IN ('b')", "sql-null": "x IS NOT NULL"}.items():
            self.pull(f"pull/{name}", "d-filter", subscription=sql, expressionType="SQL92")
        self.pull("pull/bad-sql", "d-filter", subscription="size >", expressionType="SQL92")
        self.pull("pull/and-commit", "d-filter", 3, sysFlag=5, commitOffset=3)

    def offsets(self) -> None:
        ask, queue = self.broker, {"topic": "d-plain", "queueId": 0}
        mine = {"consumerGroup": "d-pull", **queue}
        ask("offset/uncommitted", Code.QUERY_CONSUMER_OFFSET, **mine)
        ask("offset/uncommitted-strict", Code.QUERY_CONSUMER_OFFSET, **mine, setZeroIfNotFound=False)
        for name, offset in {"commit": 5, "commit-lower": 2, "commit-past-end": 100}.items():
            ask(f"offset/{name}", Code.UPDATE_CONSUMER_OFFSET, **mine, commitOffset=offset)
            ask(f"offset/after-{name}", Code.QUERY_CONSUMER_OFFSET, **mine)
        # A pull does not acknowledge its commit, but the later ones above prove that it is stored.
        ask("offset/from-pull", Code.QUERY_CONSUMER_OFFSET, **{**mine, "topic": "d-filter"})
        ask(
            "offset/commit-missing-topic", Code.UPDATE_CONSUMER_OFFSET, **{**mine, "topic": "x-missing"}, commitOffset=1
        )
        ask("offset/commit-nothing", Code.UPDATE_CONSUMER_OFFSET, **mine)
        for topic in ("d-plain", "d-empty", "x-missing"):
            at = {"topic": topic, "queueId": 0}
            ask(f"offset/max-{topic}", Code.GET_MAX_OFFSET, **at)
            ask(f"offset/min-{topic}", Code.GET_MIN_OFFSET, **at)
            ask(f"offset/earliest-{topic}", Code.GET_EARLIEST_MSG_STORETIME, **at)
            ask(f"offset/search-past-{topic}", Code.SEARCH_OFFSET_BY_TIMESTAMP, **at, timestamp=1)
            ask(f"offset/search-future-{topic}", Code.SEARCH_OFFSET_BY_TIMESTAMP, **at, timestamp=now_ms() * 2)
            ask(f"offset/stats-{topic}", Code.GET_TOPIC_STATS_INFO, topic=topic, only=_by_queue)
        ask("offset/search-upper", Code.SEARCH_OFFSET_BY_TIMESTAMP, **queue, timestamp=now_ms(), boundaryType="UPPER")
        ask("offset/progress", Code.GET_CONSUME_STATS, consumerGroup="d-pull", topic="d-filter", only=_by_queue)
        ask("offset/progress-missing-group", Code.GET_CONSUME_STATS, consumerGroup="x-nobody", only=_by_queue)
        ask("offset/readers", Code.QUERY_TOPIC_CONSUME_BY_WHO, topic="d-filter")
        ask("offset/topics-of-group", Code.QUERY_TOPICS_BY_CONSUMER, group="d-pull", only=_ours("topicList"))
        ask(
            "offset/clone",
            Code.CLONE_GROUP_OFFSET,
            srcGroup="d-pull",
            destGroup="d-doomed",
            topic="d-filter",
            offline=True,
        )
        ask("offset/after-clone", Code.QUERY_CONSUMER_OFFSET, consumerGroup="d-doomed", topic="d-filter", queueId=0)
        reset = {"topic": "d-filter", "group": "d-doomed", "timestamp": 1, "isForce": True, "queueId": -1}
        for name, changes in {
            "reset": {},
            "reset-to-offset": {"queueId": 0, "offset": 2},
            "reset-past-end": {"queueId": 0, "offset": 100},
            "reset-missing-topic": {"topic": "x-missing"},
            "reset-missing-group": {"group": "x-nobody"},
        }.items():
            ask(f"offset/{name}", Code.INVOKE_BROKER_TO_RESET_OFFSET, **{**reset, **changes}, only=_by_queue)

    def clients(self) -> None:
        ask = self.broker
        subscription = {"topic": "d-wide", "subString": "*", "subVersion": 1, "expressionType": "TAG"}
        consumer = {"groupName": "d-push", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING"}
        member = {**consumer, "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET", "subscriptionDataSet": [subscription]}
        beat = {"clientID": "one", "consumerDataSet": [member], "producerDataSet": [{"groupName": "d-producers"}]}
        ask("client/heartbeat", Code.HEART_BEAT, beat)
        for name, group in {"": "d-push", "-of-nobody": "x-nobody"}.items():
            ask(f"client/members{name}", Code.GET_CONSUMER_LIST_BY_GROUP, consumerGroup=group)
            ask(f"client/connections{name}", Code.GET_CONSUMER_CONNECTION_LIST, consumerGroup=group)
        ask("client/producers", Code.GET_PRODUCER_CONNECTION_LIST, producerGroup="d-producers")
        ask("client/producers-of-nobody", Code.GET_PRODUCER_CONNECTION_LIST, producerGroup="x-nobody")
        ask("client/subscription", Code.QUERY_SUBSCRIPTION_BY_CONSUMER, group="d-push", topic="d-wide")
        ask(
            "client/report-of-nobody",
            Code.GET_CONSUMER_RUNNING_INFO,
            consumerGroup="d-push",
            clientId="x",
            jstackEnable=False,
        )
        for name, sql in {"check-sql": "a > 1", "check-bad-sql": "a >"}.items():
            data = {**subscription, "subString": sql, "expressionType": "SQL92"}
            ask(
                f"client/{name}",
                Code.CHECK_CLIENT_CONFIG,
                {"clientId": "one", "group": "d-push", "subscriptionData": data},
            )
        assign = {"topic": "d-pop", "clientId": "one", "strategyName": "AVG", "messageModel": "CLUSTERING"}
        ask("client/assignment", Code.QUERY_ASSIGNMENT, {**assign, "consumerGroup": "d-push"})
        lock = {"consumerGroup": "d-push", "mqSet": [{"topic": "d-wide", "brokerName": BROKER, "queueId": 0}]}
        ask("client/lock", Code.LOCK_BATCH_MQ, {**lock, "clientId": "one"})
        ask("client/lock-again", Code.LOCK_BATCH_MQ, {**lock, "clientId": "one"})
        ask("client/lock-taken", Code.LOCK_BATCH_MQ, {**lock, "clientId": "two"})
        ask("client/unlock", Code.UNLOCK_BATCH_MQ, {**lock, "clientId": "one"})
        ask("client/lock-freed", Code.LOCK_BATCH_MQ, {**lock, "clientId": "two"})
        ask(
            "client/unregister",
            Code.UNREGISTER_CLIENT,
            clientID="one",
            consumerGroup="d-push",
            producerGroup="d-producers",
        )
        ask("client/unregister-unknown", Code.UNREGISTER_CLIENT, clientID="x", producerGroup="x-nobody")

    def queries(self) -> None:
        query = {"topic": "d-plain", "key": "k2", "maxNum": 32, "beginTimestamp": 0, "endTimestamp": now_ms() * 2}
        for name, changes in {
            "key": {},
            "shared-key": {"key": "k1"},
            "limit": {"key": "k1", "maxNum": 1},
            "unique-id": {"key": unique_id("send/flag"), "_UNIQUE_KEY_QUERY": True, "indexType": "U"},
            "missing-key": {"key": "k9"},
            "missing-topic": {"topic": "x-missing"},
            "too-early": {"endTimestamp": 1},
        }.items():
            self.broker(f"query/{name}", Code.QUERY_MESSAGE, **{**query, **changes})
        self.broker("query/position", Code.VIEW_MESSAGE_BY_ID, topic="d-plain", offset=_position(self.first))
        self.broker("query/bad-position", Code.VIEW_MESSAGE_BY_ID, topic="d-plain", offset=1 << 40)

    def pops(self) -> None:
        ask, queue = self.broker, {"consumerGroup": "d-pop", "topic": "d-pop", "queueId": 0}
        ask("pop/peek", Code.PEEK_MESSAGE, **queue, maxMsgNums=1)
        ask("pop/notification", Code.NOTIFICATION, **queue, pollTime=0, bornTime=now_ms())
        ask("pop/polling-info", Code.POLLING_INFO, **queue)
        response = self.pop("pop/two", "d-pop", maxMsgNums=2)
        one, two = (each.handle for each in read_popped(response.ext, response.body, BROKER, "d-pop", "d-pop"))
        ack = ack_request("d-pop", "d-pop", one).ext
        ask("ack/plain", Code.ACK_MESSAGE, **ack)
        ask("ack/again", Code.ACK_MESSAGE, **ack)
        hide = hide_request("d-pop", "d-pop", two, 300_000).ext
        changed = hidden(two, ask("ack/extend", Code.CHANGE_MESSAGE_INVISIBLETIME, **hide).ext)
        ask("ack/old-handle", Code.ACK_MESSAGE, **ack_request("d-pop", "d-pop", two).ext)
        ask("ack/new-handle", Code.ACK_MESSAGE, **ack_request("d-pop", "d-pop", changed).ext)
        for name, changes in {
            "missing-topic": {"topic": "x-missing"},
            "queue-too-high": {"queueId": 9},
            "past-end": {"offset": 100},
            "bad-handle": {"extraInfo": "nonsense"},
        }.items():
            ask(f"ack/{name}", Code.ACK_MESSAGE, **{**ack, **changes})
            ask(f"ack/extend-{name}", Code.CHANGE_MESSAGE_INVISIBLETIME, **{**hide, **changes})
        head = self.pop("pop/any-queue", "d-pop", queueId=-1, maxMsgNums=2).ext
        entry = {"c": "d-pop", "t": "d-pop", "r": "0", "so": 2, "q": 0, "rq": int(head["reviveQid"]), "b": "Aw=="}
        entry |= {"pt": int(head["popTime"]), "it": 600_000}
        ask("ack/batch", Code.BATCH_ACK_MESSAGE, {"brokerName": BROKER, "acks": [entry]})
        ask("ack/empty-batch", Code.BATCH_ACK_MESSAGE, {"brokerName": BROKER, "acks": []})
        self.pop("pop/tag", "d-pop", exp="b", maxMsgNums=32)
        self.pop("pop/drained", "d-pop")
        self.pop("pop/empty", "d-empty")
        self.pop("pop/held", "d-empty", pollTime=300)
        self.pop("pop/too-many", "d-pop", maxMsgNums=33)
        self.pop("pop/missing-topic", "x-missing")
        self.pop("pop/queue-too-high", "d-pop", queueId=9)
        self.pop("pop/write-only", "d-write-only")
        self.pop("pop/disabled-group", "d-pop", consumerGroup="d-disabled")
        self.pop("pop/bad-sql", "d-empty", expType="SQL92", exp="a >")
        self.pop("pop/sql", "d-filter", expType="SQL92", exp="size = 3", maxMsgNums=32)
        ordered = {"consumerGroup": "d-order", "order": True}
        response = self.pop("pop/ordered", "d-order", **ordered, attemptId="1")
        self.pop("pop/ordered-blocked", "d-order", **ordered, attemptId="2")
        (first,) = read_popped(response.ext, response.body, BROKER, "d-order", "d-order")
        ask("ack/ordered", Code.ACK_MESSAGE, **ack_request("d-order", "d-order", first.handle).ext)
        self.pop("pop/ordered-next", "d-order", **ordered, attemptId="3")

    def transactions(self) -> None:
        for name, outcome in {"commit": 8, "rollback": 12}.items():
            half = self.send(f"transaction/half-{name}", "d-tx", f=4, TRAN_MSG="true", PGROUP="d-producers")
            end = {"topic": "d-tx", "producerGroup": "d-producers", "tranStateTableOffset": half.ext["queueOffset"]}
            end |= {"commitLogOffset": _position(half), "commitOrRollback": outcome, "fromTransactionCheck": False}
            end |= {"msgId": unique_id(f"transaction/half-{name}")}
            self.broker(f"transaction/{name}-wrong-group", Code.END_TRANSACTION, **{**end, "producerGroup": "x"})
            self.broker(f"transaction/{name}", Code.END_TRANSACTION, **end)
        end |= {"commitOrRollback": 8, "commitLogOffset": 1 << 40}
        self.broker("transaction/bad-position", Code.END_TRANSACTION, **end)
        time.sleep(SETTLE_S)
        self.pull("transaction/pull", "d-tx")

    def timers(self) -> None:
        self.send("timer/level", "d-timer", DELAY=1)
        self.send("timer/level-too-high", "d-timer", DELAY=99)
        self.send("timer/in-seconds", "d-timer", TIMER_DELAY_SEC=3)
        self.send("timer/in-milliseconds", "d-timer", TIMER_DELAY_MS=600_000)
        later = self.send("timer/at", "d-timer", TIMER_DELIVER_MS=now_ms() + 600_000)
        self.send("timer/in-the-past", "d-wide", TIMER_DELIVER_MS=1000)
        self.send("timer/in-a-month", "d-timer", TIMER_DELAY_SEC=30 * 86_400)
        self.send("timer/not-a-number", "d-timer", TIMER_DELAY_SEC="soon")
        recall = {"producerGroup": "d-producers", "topic": "d-timer", "recallHandle": later.ext.get("recallHandle")}
        self.broker("timer/recall-wrong-topic", Code.RECALL_MESSAGE, **{**recall, "topic": "d-wide"})
        self.broker("timer/recall", Code.RECALL_MESSAGE, **recall)
        self.broker("timer/recall-bad-handle", Code.RECALL_MESSAGE, **{**recall, "recallHandle": "nonsense"})
        self.pull("", "d-timer", 0, sysFlag=6, suspendTimeoutMillis=30_000)
        self.pull("", "d-timer", 1, sysFlag=6, suspendTimeoutMillis=30_000)
        self.pull("timer/pull", "d-timer")

    def retries(self) -> None:
        position = _position(self.send("retry/send", "d-retry"))
        back = {"group": "d-retry", "offset": position, "delayLevel": 1, "originTopic": "d-retry", "unitMode": False}
        back |= {"maxReconsumeTimes": 16}
        for name, changes in {
            "back": {},
            "dead-letter": {"delayLevel": -1},
            "bad-position": {"offset": 1 << 40},
        }.items():
            self.broker(f"retry/{name}", Code.CONSUMER_SEND_MSG_BACK, **{**back, **changes})
        for name, topic in {"pull": "%RETRY%d-retry", "pull-dead-letter": "%DLQ%d-retry"}.items():
            self.pull("", topic, consumerGroup="d-retry", sysFlag=6, suspendTimeoutMillis=30_000)
            self.pull(f"retry/{name}", topic, consumerGroup="d-retry")

    def name_server(self) -> None:
        ask = self.namesrv
        for topic in ("d-wide", "d-read-only", "d-auto", "%RETRY%d-push", "x-missing"):
            ask(f"ns/route-{topic}", Code.GET_ROUTEINFO_BY_TOPIC, topic=topic)
        ask("ns/route-of-nothing", Code.GET_ROUTEINFO_BY_TOPIC)
        ask("ns/cluster", Code.GET_BROKER_CLUSTER_INFO)
        ask("ns/topics", Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER, only=_ours("topicList"))
        for cluster in ("DefaultCluster", "missing"):
            ask(f"ns/topics-of-{cluster}", Code.GET_TOPICS_BY_CLUSTER, cluster=cluster, only=_ours("topicList"))
        ask("ns/unit-topics", Code.GET_UNIT_TOPIC_LIST)
        ask("ns/members", Code.GET_BROKER_MEMBER_GROUP, clusterName="DefaultCluster", brokerName=BROKER)
        key = {"namespace": "d-space", "key": "k"}
        ask("ns/put", Code.PUT_KV_CONFIG, **key, value="v")
        ask("ns/put-nothing", Code.PUT_KV_CONFIG, namespace="d-space")
        ask("ns/get", Code.GET_KV_CONFIG, **key)
        ask("ns/list", Code.GET_KVLIST_BY_NAMESPACE, namespace="d-space")
        ask("ns/list-missing", Code.GET_KVLIST_BY_NAMESPACE, namespace="x-missing")
        ask("ns/delete", Code.DELETE_KV_CONFIG, **key)
        ask("ns/get-deleted", Code.GET_KV_CONFIG, **key)
        ask("ns/wipe-missing", Code.WIPE_WRITE_PERM_OF_BROKER, brokerName="missing")
        ask("ns/unknown-code", 7777)

    def deletions(self) -> None:
        for topic in ("d-doomed", "x-missing", "SCHEDULE_TOPIC_XXXX"):
            self.broker(f"delete/topic-{topic}", Code.DELETE_TOPIC_IN_BROKER, topic=topic)
        self.namesrv("delete/route", Code.DELETE_TOPIC_IN_NAMESRV, topic="d-doomed")
        self.namesrv("delete/route-after", Code.GET_ROUTEINFO_BY_TOPIC, topic="d-doomed")
        self.pull("delete/pull-after", "d-doomed")
        for group in ("d-doomed", "x-nobody"):
            self.broker(f"delete/group-{group}", Code.DELETE_SUBSCRIPTIONGROUP, groupName=group, cleanOffset=True)
        queue = {"consumerGroup": "d-doomed", "topic": "d-filter", "queueId": 0, "setZeroIfNotFound": False}
        self.broker("delete/offset-after", Code.QUERY_CONSUMER_OFFSET, **queue)


def _position(sent: Command) -> int:
    """Return the message's log position, which is the last part of its offset id."""
    return int(sent.ext["msgId"][-16:], 16)
