"""Large changes of lite subscriptions run in slices, and other requests may come between those."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from broker.consuming.lite import requests
from broker.metadata.lite import LiteSettings
from broker.metadata.row_kinds import LITE_SUBSCRIPTIONS
from tests.broker.machines import open_cluster
from tests.broker.support import open_user
from tests.support.calls import longest_stall
from trimq.wire.body.consumer_group import SubscriptionGroupConfig
from trimq.wire.body.lite import EARLIEST, LATEST, LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader

pytestmark = pytest.mark.trio


class Chats:
    """An exclusive group of the parent topic `chats`."""

    def __init__(self, cluster, leader, user):
        self.cluster, self.leader, self.user = cluster, leader, user
        self.replica = leader.replica()

    async def create(self, quota="-1"):
        attributes = {"+lite.sub.client.quota": quota, "+lite.sub.model": "Exclusive", "+lite.bind.topic": "chats"}
        body = SubscriptionGroupConfig(groupName="g", attributes=attributes).to_json()
        assert (await self.user.request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=body)).code == 0

    async def delete(self):
        assert (await self.user.request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})).code == 0

    async def change(self, action, client, count, **fields):
        names = [f"chat-{number}" for number in range(count)]
        change = LiteSubscription(
            action=action, clientId=client, group="g", topic="chats", liteTopicSet=names, **fields
        )
        body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
        async with open_user(self.cluster.world, self.replica.address) as user:
            return (await user.request(RequestCode.LITE_SUBSCRIPTION_CTL, body=body)).code

    def stored(self):
        return Counter(client for _, _, client in self.replica.state.rows.keys(LITE_SUBSCRIPTIONS))

    async def first_slice(self):
        applied = trio.Event()
        self.replica.state.on_row_changed[LITE_SUBSCRIPTIONS.name] = [lambda _: applied.set()]
        await applied.wait()


@asynccontextmanager
async def open_chats():
    async with open_cluster(admin_allow=("10.0.9.1/32",)) as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            parent = CreateTopicHeader(
                topic="chats", read_queue_nums=2, write_queue_nums=2, perm=6, attributes="+message.type=LITE"
            )
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, parent.to_ext())).code == 0
            chats = Chats(cluster, leader, user)
            await chats.create()
            yield chats


async def stalls(count):
    found = []
    async with open_chats() as chats:
        for action, client, fields, expected in [
            ("COMPLETE_ADD", "a", {}, {"a": count}),
            ("PARTIAL_ADD", "b", {}, {"b": count}),
            ("PARTIAL_ADD", "a", {"offsetOption": LATEST}, {"a": count}),
            ("PARTIAL_REMOVE", "a", {}, {}),
            ("PARTIAL_ADD", "a", {"offsetOption": EARLIEST}, {"a": count}),
            ("COMPLETE_REMOVE", "a", {}, {}),
        ]:
            with longest_stall() as stall:
                assert await chats.change(action, client, count, **fields) == 0
                await trio.sleep(0.5)
            assert chats.stored() == expected
            found.append(stall.calls)
    return found


@pytest.mark.long
async def test_the_longest_stall_does_not_grow_with_a_change(autojump_clock, monkeypatch):
    monkeypatch.setattr("broker.consuming.lite.group.SLICE", 64, raising=False)
    for small, large in zip(await stalls(140), await stalls(560), strict=True):
        assert large < 1.5 * small


async def test_a_takeover_that_arrives_during_another_gets_every_lite_topic(autojump_clock):
    async with open_chats() as chats:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(chats.change, "PARTIAL_ADD", "a", 5_000)
            await chats.first_slice()
            assert chats.stored()["a"] < 5_000
            assert await chats.change("PARTIAL_ADD", "b", 5_000) == 0
        assert chats.stored() == {"b": 5_000}


async def test_a_change_ends_when_its_group_is_deleted(autojump_clock):
    async def subscribe():
        assert await chats.change("PARTIAL_ADD", "a", 10_000) == ResponseCode.SYSTEM_BUSY

    async with open_chats() as chats:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(subscribe)
            await chats.first_slice()
            await chats.delete()
        await trio.sleep(1)
        assert not chats.stored()


async def test_a_request_with_too_many_names_is_refused(autojump_clock, monkeypatch):
    monkeypatch.setattr(requests, "NAMES_MAX", 2)
    async with open_chats() as chats:
        assert await chats.change("PARTIAL_REMOVE", "a", 3) == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED


async def test_a_lower_quota_refuses_only_growth(autojump_clock):
    async with open_chats() as chats:
        assert await chats.change("COMPLETE_ADD", "a", 3) == 0
        await chats.create(quota="2")
        assert await chats.change("COMPLETE_ADD", "a", 3) == 0
        assert await chats.change("PARTIAL_ADD", "a", 4) == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED


@pytest.mark.parametrize(("text", "is_on"), [("true", True), ("*", True), ("false", False), ("False", False)])
async def test_false_turns_the_wildcard_off_in_any_case(text, is_on):
    assert LiteSettings.of({"lite.sub.wildcard": text}).wildcard is is_on


async def test_a_deleted_groups_subscriptions_are_deleted_in_slices_also_by_the_next_leader(autojump_clock):
    async with open_chats() as chats:
        await chats.change("PARTIAL_ADD", "a", 10_000)
        await chats.delete()
        assert chats.stored()["a"] > 0
        await chats.leader.kill()
        state = (await chats.cluster.ready()).replica().state
        await trio.sleep(1)
        assert not [kind for kind, _ in state.progress.values if kind.startswith("lite")]


async def test_a_group_that_is_created_again_at_once_has_only_its_own_subscriptions(autojump_clock):
    async with open_chats() as chats:
        await chats.change("PARTIAL_ADD", "a", 10_000)
        await chats.delete()
        await chats.create()
        assert await chats.change("COMPLETE_ADD", "b", 3) == 0
        await trio.sleep(1)
        assert chats.stored() == {"b": 3}
