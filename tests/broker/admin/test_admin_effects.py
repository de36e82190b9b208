"""No admin request succeeds without taking effect. Each code is sent, and the state is compared before and after."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import cbor2
import pytest
import trio
from trio.testing import MockClock

from broker.metadata.ops import key_of
from broker.replica import Replica
from broker.server.dispatcher import REFUSALS
from broker.store.retention import RetentionConfig
from tests.broker.routes import DECLARED
from tests.broker.support import User, open_local
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.offset import UpdateOffsetHeader


class Word(NamedTuple):
    """A request, and the tables that it changes."""

    changes: frozenset[str]
    ext: Mapping[str, object] = {}
    body: object = None


def changing(*tables: str, body: object = None, **ext: object) -> Word:
    return Word(frozenset(tables), ext, body)


def topic(name: str, queues: int = 4) -> dict[str, object]:
    return {"topic": name, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6}


STRICT_T = {key: str(value) for key, value in topic("T").items()} | {"attributes": "+order.strict=true"}
CHANGES: Mapping[int, Word] = {
    Code.UPDATE_AND_CREATE_TOPIC: changing("topics", "new_topics", **topic("New")),
    Code.UPDATE_AND_CREATE_TOPIC_LIST: changing(
        "topics", "new_topics", body={"topicConfigList": [{"topicName": "New"}]}
    ),
    Code.DELETE_TOPIC_IN_BROKER: changing("topics", "new_topics", "offsets", "progress", topic="T"),
    Code.PAUSE_KEYS: changing("progress", topic="T", pauseMs=1000),
    Code.PURGE_TOPIC: changing("progress", topic="T"),  # the trim marks; test_topic_retention checks the queues
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: changing("groups", body={"groupName": "g", "retryMaxTimes": 3}),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: changing(
        "groups", "topics", body={"groupConfigList": [{"groupName": "g", "retryQueueNums": 4}]}
    ),
    Code.DELETE_SUBSCRIPTIONGROUP: changing("groups", "offsets", "progress", groupName="g", cleanOffset="true"),
    Code.INVOKE_BROKER_TO_RESET_OFFSET: changing(
        "offsets", "progress", topic="T", group="g", timestamp=0, isForce="true", offset=1, queueId=0
    ),
    Code.CLONE_GROUP_OFFSET: changing("offsets", "progress", srcGroup="g", destGroup="h", topic="T"),
    Code.UPDATE_BROKER_CONFIG: changing("settings", body="fileReservedTime=48\n"),
    Code.SET_MESSAGE_REQUEST_MODE: changing("pop", body={"topic": "T", "consumerGroup": "g", "mode": "POP"}),
}

REFUSED_HERE: Mapping[int, Mapping[str, object]] = {
    Code.CHANGE_GROUP_MEMBERS: {"group": "broker-a", "action": "add-learner", "node": "n9", "peerAddr": "10.0.0.9:1"},
    Code.TRANSFER_GROUP_LEADER: {"group": "broker-a", "node": "n9"},
    Code.REMOVE_GROUP: {"group": "b"},
    Code.CREATE_GROUP: {"group": "b", "node": "n0", "peers": "n0-10.0.0.1:1", "cluster": "C"},
    Code.JOIN_GROUP: {
        "cluster": "DefaultCluster",
        "group": "broker-a",
        "node": "n9",
        "rank": 1,
        "peerAddr": "10.0.0.9:1",
        "clientAddr": "10.0.0.9:2",
        "storeUuid": "u",
    },
    Code.SET_GROUP_STRATEGY: {"group": "broker-a", "strategy": "raft"},
    Code.PROMOTE_MASTER: {"group": "broker-a", "node": "n0"},
    Code.TRUST_LOG: {"group": "broker-a", "node": "n0"},
}
"""Requests that a group of one replica cannot perform.

Their effects in larger groups are tested in `tests/broker/test_raft_brokers.py`, `test_master_slave_brokers.py` and the
drills.
"""

OF_LOGICAL_QUEUES = {
    Code.UPDATE_AND_CREATE_STATIC_TOPIC, Code.MOVE_QUEUES, Code.HAND_OVER_QUEUES, Code.RELEASE_ITEMS,
    Code.GET_QUEUE_CHAINS, Code.SHORTEN_ITEMS,
    Code.LIST_LEFTOVERS,
}  # fmt: skip
"""Requests that need several replica groups. See `test_logical_queues.py`."""

OF_LITE_TOPICS = {
    Code.GET_BROKER_LITE_INFO, Code.GET_PARENT_TOPIC_INFO, Code.GET_LITE_TOPIC_INFO, Code.GET_LITE_CLIENT_INFO,
    Code.GET_LITE_GROUP_INFO, Code.TRIGGER_LITE_DISPATCH,
}  # fmt: skip
"""Requests that change no table. See `tests/spec/test_lite_topics.py`."""

ALREADY_SO = {Code.CLEAN_EXPIRED_CONSUMEQUEUE, Code.CLEAN_UNUSED_TOPIC}
"""Requests for cleanup that is never needed, which the response says."""

LOOKS = {
    Code.GET_ALL_TOPIC_CONFIG, Code.GET_TOPIC_CONFIG, Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER, Code.GET_TOPIC_STATS_INFO,
    Code.QUERY_TOPIC_CONSUME_BY_WHO, Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, Code.GET_SUBSCRIPTIONGROUP_CONFIG,
    Code.GET_CONSUME_STATS, Code.GET_BROKER_CONSUME_STATS, Code.QUERY_CONSUME_TIME_SPAN, Code.QUERY_CORRECTION_OFFSET,
    Code.QUERY_TOPICS_BY_CONSUMER, Code.QUERY_SUBSCRIPTION_BY_CONSUMER, Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
    Code.GET_CONSUMER_CONNECTION_LIST, Code.GET_PRODUCER_CONNECTION_LIST, Code.GET_ALL_PRODUCER_INFO,
    Code.GET_CONSUMER_RUNNING_INFO, Code.CONSUME_MESSAGE_DIRECTLY, Code.GET_BROKER_RUNTIME_INFO, Code.GET_BROKER_CONFIG,
    Code.GROUP_STATUS, Code.VIEW_BROKER_STATS_DATA, Code.QUERY_CONSUME_QUEUE, Code.GET_BROKER_HA_STATUS,
    Code.GET_BROKER_EPOCH_CACHE, Code.LIST_TOPIC_TOTALS, Code.LIST_DELETED_GROUPS,
}  # fmt: skip
"""Requests that only read, or that are forwarded to a consumer. See `test_admin_codes.py`."""


def tables(replica: Replica) -> dict[str, Any]:
    """Return the replica group's whole state as plain data, by table."""
    kept: dict[str, Any] = cbor2.loads(replica.state.snapshot()())
    return {
        name: table for name, table in kept.items() if isinstance(table, dict) and name not in ("ids", "change_times")
    }


async def prepare(user: User) -> None:
    """Create a topic with messages and two consumer groups, of which g has read two messages."""
    for _ in range(3):
        await user.send("T", b"x")
    assert (await user.request(Code.UPDATE_AND_CREATE_TOPIC, STRICT_T)).code == 0
    for group in ("g", "h"):
        data = json.dumps({"groupName": group}).encode()
        assert (await user.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, data)).code == 0
    header = UpdateOffsetHeader(consumer_group="g", topic="T", queue_id=0, commit_offset=2)
    assert (await user.request(Code.UPDATE_CONSUMER_OFFSET, header.to_ext())).code == 0


@pytest.mark.trio
@pytest.mark.parametrize("code", CHANGES, ids=lambda code: Code(code).name)
async def test_a_successful_admin_request_takes_effect(code: int, autojump_clock: MockClock) -> None:
    word = CHANGES[code]
    async with open_local(admin_allow=("10.0.9.0/24",)) as (replica, user, _world):
        await prepare(user)
        before = tables(replica)
        body = word.body if isinstance(word.body, str) else json.dumps(word.body)
        response = await user.request(code, {key: str(value) for key, value in word.ext.items()}, body.encode())
        assert (response.code, response.remark) == (ResponseCode.SUCCESS, "")
        after = tables(replica)
        assert {name for name in after if after[name] != before.get(name, after[name])} == word.changes


@pytest.mark.trio
@pytest.mark.parametrize("code", REFUSED_HERE, ids=lambda code: Code(code).name)
async def test_operations_that_a_single_replica_cannot_do_are_refused_with_the_reason(
    code: int, autojump_clock: MockClock
) -> None:
    async with open_local(admin_allow=("10.0.9.0/24",)) as (replica, user, _world):
        before = tables(replica)
        response = await user.request(code, {key: str(value) for key, value in REFUSED_HERE[code].items()})
        refusals = (ResponseCode.ILLEGAL_OPERATION, ResponseCode.INVALID_PARAMETER, ResponseCode.SYSTEM_ERROR)
        assert response.code in refusals, response
        assert len(response.remark) > 20
        assert tables(replica) == before


@pytest.mark.trio
async def test_a_deleted_topics_queues_are_removed_without_a_cleanup_request(autojump_clock: MockClock) -> None:
    async with open_local(admin_allow=("10.0.9.0/24",)) as (replica, user, _world):
        await prepare(user)
        info = replica.state.topics.get(b"T")
        assert info is not None
        assert replica.store.queues.next_offset(key_of(info.tid, 0)) == 3
        assert (await user.request(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == ResponseCode.SUCCESS
        assert replica.store.queues.next_offset(key_of(info.tid, 0)) == 0
        for code in ALREADY_SO:
            response = await user.request(code)
            assert (response.code, "nothing to do" in response.remark) == (ResponseCode.SUCCESS, True)


@pytest.mark.trio
async def test_expired_segments_are_deleted_on_request_at_any_hour(autojump_clock: MockClock) -> None:
    async with open_local(admin_allow=("10.0.9.0/24",), segment_bytes=1 << 20) as (replica, user, _world):
        for _ in range(8):
            await user.send("T", b"x" * 700_000)
            await replica.store.snapshot()
        never = RetentionConfig(reserved_ms=1_000, delete_hours=frozenset())
        replica.store.config = replace(replica.store.config, retention=never)
        await trio.sleep(2)
        first = replica.store.log.first_index
        assert await replica.store.retain() == 0, "deleteWhen is never"
        response = await user.request(Code.DELETE_EXPIRED_COMMITLOG)
        assert response.code == ResponseCode.SUCCESS
        assert replica.store.log.first_index > first, response.remark


@pytest.mark.trio
@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ({"attributes": {"+priority.factor": "101"}}, "priority.factor"),
        ({"attributes": {"+lite.sub.client.max.event.cnt": "9"}}, "lite.sub.client.max.event.cnt"),
        ({"groupRetryPolicy": {"type": "LINEAR"}}, "retry policy"),
        ({"retryQueueNums": 70_000}, "retryQueueNums"),
    ],
)
async def test_settings_of_consumer_groups_without_an_effect_are_refused_by_name(
    setting: dict[str, object], named: str, autojump_clock: MockClock
) -> None:
    async with open_local() as (_, user, _world):
        config = {"groupName": "g", **setting}
        for code, body in (
            (Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, config),
            (Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {"groupConfigList": [config]}),
        ):
            refused = await user.request(code, {}, json.dumps(body).encode())
            assert refused.code == ResponseCode.INVALID_PARAMETER
            assert named in refused.remark
        config = {"groupName": "g", "attributes": {}, "groupRetryPolicy": {"type": "CUSTOMIZED"}}
        made = await user.request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, json.dumps(config).encode())
        assert made.code == ResponseCode.SUCCESS, "as mqadmin sends it"


ACCOUNTS = {*range(3001, 3011), *range(50, 54), Code.LIST_AUDIT}
"""Tested in `tests/auth/test_access.py`."""
CATALOG = {
    Code.GET_CATALOG,
    Code.MERGE_CATALOG,
    Code.GET_CATALOG_PROBLEMS,
    Code.POLL_DIRECTORY,
    Code.BECOME_HOME,
    Code.FORGET_GROUP,
}
"""Tested in `tests/broker/cluster/` and `tests/directory/`."""


OF_OPERATORS = (
    *(f"broker.admin.{name}" for name in ("accounts", "broker", "groups", "lite", "progress", "replication", "topics")),
    "broker.admin.leftovers",
    "broker.logical.moves",
    "broker.logical.ownership",
    "broker.admin.catalog",
    "broker.directory",
    "broker.topics.retention",
)


def test_every_admin_request_code_is_listed_here() -> None:
    served = {code for code, (owner, _) in DECLARED.items() if owner.__module__.startswith(OF_OPERATORS)}
    served.add(Code.SET_MESSAGE_REQUEST_MODE)
    assert served == {
        *CHANGES,
        *REFUSED_HERE,
        *ALREADY_SO,
        *OF_LOGICAL_QUEUES,
        *OF_LITE_TOPICS,
        *LOOKS,
        *ACCOUNTS,
        *CATALOG,
        Code.DELETE_EXPIRED_COMMITLOG,
    }


def test_every_known_code_is_served_or_has_a_reason() -> None:
    served = set(DECLARED)
    assert {Code(code).name for code in set(Code) - served - set(REFUSALS)} == set()
    assert served.isdisjoint(REFUSALS)
