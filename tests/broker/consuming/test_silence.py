"""A silent client gets one grace period, however often the leader changes, and a live one never loses its lock."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.lite import members
from broker.consuming.members.groups import INHERIT_S, Leases
from broker.consuming.members.silence import STEP_S
from broker.metadata.locks import GONE_S, LEASE_S
from broker.metadata.ops import key_of
from broker.metadata.row_kinds import LOCK_SILENCE
from tests.broker.machines import Cluster, open_cluster
from tests.broker.support import User, open_user
from trimq.wire.body.heartbeat import MQ, ConsumerIdList, LockRequest, LockResponse
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.headers.client import ConsumerListHeader

pytestmark = pytest.mark.trio

GROUP = "g"
TERM_S = 10.0


@asynccontextmanager
async def at_leader(cluster: Cluster) -> AsyncIterator[User]:
    async with open_user(cluster.world, (await cluster.ready()).replica().address) as user:
        yield user


async def lock(cluster: Cluster, client: str) -> bool:
    body = LockRequest(consumerGroup=GROUP, clientId=client, mqSet=[MQ(topic="T", brokerName="", queueId=0)])
    async with at_leader(cluster) as user:
        response = await user.request(RequestCode.LOCK_BATCH_MQ, body=body.to_json())
    return bool(LockResponse.from_json(response.body).lockOKMQSet)


async def listed(cluster: Cluster) -> list[str]:
    async with at_leader(cluster) as user:
        header = ConsumerListHeader(consumer_group=GROUP)
        response = await user.request(RequestCode.GET_CONSUMER_LIST_BY_GROUP, header.to_ext())
    return ConsumerIdList.from_json(response.body).consumerIdList if response.code == ResponseCode.SUCCESS else []


async def change_leader(cluster: Cluster) -> None:
    leader = await cluster.ready()
    await leader.kill()
    await cluster.ready()
    await leader.start()


async def pass_terms(cluster: Cluster, count: int) -> None:
    for _ in range(count):
        await trio.sleep(TERM_S)
        await change_leader(cluster)


async def silence_rows(cluster: Cluster) -> list[object]:
    return [key for key in (await cluster.ready()).replica().state.progress.values if "silence" in key[0]]


@asynccontextmanager
async def inherited_owner(**changes: object) -> AsyncIterator[Cluster]:
    """A new leader that has inherited the member `owner` with its lock, and has no connection to it."""
    async with open_cluster(**changes) as cluster:
        async with at_leader(cluster) as user:
            await user.send("T", b"x")
            await user.heartbeat("owner", GROUP, {"T": "*"})
            assert await lock(cluster, "owner")
            await trio.sleep(2)
            await change_leader(cluster)
        yield cluster


async def test_a_dead_member_and_its_lock_get_one_grace_period(autojump_clock: MockClock) -> None:
    async with inherited_owner() as cluster:
        await pass_terms(cluster, 3)
        assert await listed(cluster) == ["owner"]
        assert not await lock(cluster, "heir")
        await trio.sleep(max(INHERIT_S, GONE_S) - 3 * (TERM_S - STEP_S))
        assert await listed(cluster) == []
        assert await lock(cluster, "heir")
        await trio.sleep(2 * STEP_S)
        assert await silence_rows(cluster) == []


async def test_a_lock_that_nobody_wants_is_freed_and_nothing_more_is_logged(autojump_clock: MockClock) -> None:
    async with inherited_owner() as cluster:
        await trio.sleep(LEASE_S + 3 * STEP_S)
        state = (await cluster.ready()).replica().state
        assert not state.locks.owners
        assert await silence_rows(cluster) == []
        index = state.applied_index
        await trio.sleep(3 * STEP_S)
        assert state.applied_index == index


async def test_time_without_a_leader_does_not_count(autojump_clock: MockClock) -> None:
    async with inherited_owner() as cluster:
        await trio.sleep(TERM_S)
        for node in cluster.nodes:
            await node.kill()
        await trio.sleep(2 * LEASE_S)
        for node in cluster.nodes:
            await node.start()
        await cluster.ready()
        await trio.sleep(2 * TERM_S)
        assert await listed(cluster) == ["owner"]
        assert not await lock(cluster, "heir")


async def test_a_renewal_is_answered_only_when_no_leader_can_count_the_earlier_silence(
    autojump_clock: MockClock,
) -> None:
    async with inherited_owner() as cluster:
        await pass_terms(cluster, 3)
        assert await silence_rows(cluster)
        assert await lock(cluster, "owner")
        await change_leader(cluster)
        await trio.sleep(GONE_S - 2)
        assert not await lock(cluster, "heir")


async def test_a_lock_that_arrives_with_a_moved_queue_ends_its_owners_silence(autojump_clock: MockClock) -> None:
    """The owner has renewed that lock in another replica group."""
    async with inherited_owner() as cluster:
        await trio.sleep(TERM_S)
        replica = (await cluster.ready()).replica()
        [(gid, owner)] = replica.state.rows.all(LOCK_SILENCE)
        leases = Leases(replica.admission, members=None)
        leases.begin_term()
        await replica.admission.apply(leases.inherit(gid, key_of(replica.state.topics.get(b"T").tid, 1), owner))
        assert not replica.state.rows.all(LOCK_SILENCE)


async def test_a_heartbeat_ends_a_members_silence(autojump_clock: MockClock) -> None:
    async with inherited_owner() as cluster:
        await pass_terms(cluster, 3)
        async with at_leader(cluster) as user:
            await user.heartbeat("owner", GROUP, {"T": "*"})
            await trio.sleep(2)
            await change_leader(cluster)
        await trio.sleep(INHERIT_S - 2)
        assert await listed(cluster) == ["owner"]


async def test_no_silence_is_logged_while_an_earlier_release_may_lead(autojump_clock: MockClock) -> None:
    async with inherited_owner(max_feature_level=6) as cluster:
        await pass_terms(cluster, 1)
        assert await silence_rows(cluster) == []
        await trio.sleep(2 * INHERIT_S + 2)  # leadership returns to the preferred node meanwhile
        assert await listed(cluster) == []
        assert await lock(cluster, "heir")


async def test_a_dead_lite_client_gets_one_grace_period(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def subscribed() -> bool:
        rows = (await cluster.ready()).replica().state.progress.values
        return any(kind == "lite subscription" for kind, _ in rows)

    monkeypatch.setattr(members, "SILENT_MS", 30_000)
    async with open_cluster() as cluster:
        async with at_leader(cluster) as user:
            parent = CreateTopicHeader(
                topic="chats", read_queue_nums=1, write_queue_nums=1, perm=6, attributes="+message.type=LITE"
            )
            await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, parent.to_ext())
            change = LiteSubscription(
                action="PARTIAL_ADD", clientId="c", group=GROUP, topic="chats", liteTopicSet=["a"]
            )
            body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
            assert (await user.request(RequestCode.LITE_SUBSCRIPTION_CTL, body=body)).code == ResponseCode.SUCCESS
        await change_leader(cluster)
        await pass_terms(cluster, 2)
        assert await subscribed()
        await pass_terms(cluster, 5)
        assert not await subscribed()
        assert await silence_rows(cluster) == []
