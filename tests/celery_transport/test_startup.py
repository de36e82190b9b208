"""A worker may start before its brokers are ready."""

import random

import pytest
import trio

from broker.process import open_broker
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.machines import node_ip, raft_config
from tests.broker.support import LoopClock, World
from trimq.celery.topics import Topics
from trimq.client.client import open_client
from trimq.errors import NoRoute


@pytest.mark.trio
async def test_a_topic_is_not_taken_for_missing_while_no_replica_group_has_a_leader(autojump_clock) -> None:
    world = World()
    async with (
        name_server(world),
        open_broker([raft_config(0, namesrv=(NAMESRV,))], world.env(node_ip(0))),  # one node of three
        open_client(NAMESRV, world.at("10.0.9.1"), LoopClock(), random.Random(0), client_id="worker") as mq,
    ):
        await trio.sleep(3)
        assert (await mq.admin.cluster()).groups
        with pytest.raises(NoRoute, match="no replica group has a leader"):  # which kombu retries
            await Topics(mq).ensure("celery")
