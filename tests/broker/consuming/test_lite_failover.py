"""A new leader takes over lite subscriptions in linear time, without keeping its event loop from other work."""

from array import array
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from broker.consuming.lite import members
from broker.consuming.lite.backlog import Subqueue
from broker.metadata.tables import Applied
from tests.broker.machines import open_cluster
from tests.broker.support import User, open_user
from tests.support.calls import longest_stall
from trimq.wire.body.lite import LiteSubscription, LiteSubscriptionRequest
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.admin import CreateTopicHeader

pytestmark = pytest.mark.trio


async def subscribe(user: User, group: str, client: str, count: int) -> None:
    names = [f"chat-{number}" for number in range(count)]
    change = LiteSubscription(action="PARTIAL_ADD", clientId=client, group=group, topic="chats", liteTopicSet=names)
    body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
    assert (await user.request(RequestCode.LITE_SUBSCRIPTION_CTL, body=body)).code == ResponseCode.SUCCESS


async def stall_of_failover(groups: int, clients: int) -> int:
    """Return the longest stall from the death of a leader until the silent clients' subscriptions are deleted."""
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        async with open_user(cluster.world, leader.replica().address) as user:
            parent = CreateTopicHeader(
                topic="chats", read_queue_nums=1, write_queue_nums=1, perm=6, attributes="+message.type=LITE"
            )
            assert (await user.request(RequestCode.UPDATE_AND_CREATE_TOPIC, parent.to_ext())).code == 0
            for group in range(groups):
                for client in range(clients):
                    await subscribe(user, f"group-{group}", f"client-{client}", 300)
        await trio.sleep(0.1)
        with longest_stall() as stall:
            await leader.kill()
            rows = (await cluster.ready()).replica().state.progress.values
            assert sum(kind == "lite subscription" for kind, _ in rows) == groups * clients * 300
            await trio.sleep(8)
        assert not any(kind == "lite subscription" for kind, _ in rows)
    return stall.calls


@pytest.mark.long
@pytest.mark.parametrize(("groups", "clients"), [(20, 1), (1, 20)])
async def test_the_longest_stall_does_not_grow_with_the_subscriptions(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, groups: int, clients: int
) -> None:
    monkeypatch.setattr(members, "SILENT_MS", 3_000)
    assert await stall_of_failover(groups, clients) < 2 * await stall_of_failover(2, 2)


async def test_a_silent_member_is_not_offered_the_lite_topics_that_it_has_lost(autojump_clock: MockClock) -> None:
    admission = SimpleNamespace(put_ops=list, view=SimpleNamespace(tables=Applied()))
    group = members.LiteMembers(1, admission, members.ConnectionCounts())
    member = group.seen("client")
    group.change(member, [f"chat-{number:04}" for number in range(members.OPS_MAX + 1)], subscribed=True)
    for name in (min(member.names), max(member.names)):
        group.on_ready(Subqueue(name, 0, array("q", [0]), 0), True)
    await trio.sleep(members.SILENT_MS / 1000 + 1)
    group.remove_silent()
    assert {subqueue.name for subqueue in member.ready} == member.names != set()
