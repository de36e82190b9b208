"""Lite topics in a cluster that several accounts share."""

import pytest
import trio

from tests.auth.helpers.quotas import with_quotas
from trimq.errors import Denied


async def used(mq, quota="lite_subscriptions"):
    return sum(use.used for use in await mq.admin.quotas("shop") if use.quota == quota)


@with_quotas(nodes=3, lite_subscriptions=1_000)
async def test_the_subscriptions_of_all_clients_count_until_they_end(cluster, root, shop):
    await root.admin.create_topic("chat", queues=1, lite=True)
    async with shop.lite("chat", group="g", lite_topics=[*"abc"]) as first, shop.lite("chat", group="h") as second:
        await cluster.sim.leader("broker-a").kill()
        await trio.sleep(5)
        with pytest.raises(Denied, match="--lite-subscriptions"):
            await second.subscribe(*map(str, range(998)))
        assert await used(root) == 3
        await first.unsubscribe("a")
        await second.subscribe(*map(str, range(998)))
        assert await used(root) == 1_000
    assert await used(root) == 0


@with_quotas(lite_subscriptions=2)
async def test_a_takeover_needs_no_room_and_deleting_the_group_frees_it(cluster, root, shop):
    await root.admin.create_topic("chat", queues=1, lite=True)
    await cluster.command("admin", "updateSubGroup", "-g", "g", "--attributes", "+lite.sub.model=Exclusive")
    async with shop.lite("chat", group="g", lite_topics=[*"ab"]), shop.lite("chat", group="g", lite_topics=[*"ab"]):
        assert await used(root) == 2
        await root.admin.delete_group("g")
        await trio.sleep(0.1)
        assert await used(root) == 0
