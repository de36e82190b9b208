"""Helpers that `test_new_groups.py` shares with other tests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from broker.config import BrokerConfig
from broker.process import Broker, open_broker
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.auth.helpers.access import ADMIN, ORDERS, make, policy
from tests.auth.helpers.cluster import FIRST
from tests.broker.machines import NAMESRV
from tests.broker.support import World, local_config, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode

DENIED = ResponseCode.NO_PERMISSION


def group(name: str, **changes: object) -> BrokerConfig:
    return local_config(broker_name=name, store_dir=name, listen_port=10911 + 20 * "abc".index(name), **changes)


@asynccontextmanager
async def process(world: World, *configs: BrokerConfig) -> AsyncIterator[Broker]:
    async with open_broker(configs, world.env(configs[0].broker_ip)) as broker:
        await broker.wait_ready()
        yield broker


@asynccontextmanager
async def name_server() -> AsyncIterator[World]:
    world = World()
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve_namesrv, NamesrvConfig(), world.at(NAMESRV.partition(":")[0])))
        yield world
        nursery.cancel_scope.cancel()


async def create_accounts(world: World, address: str) -> None:
    async with open_user(world, address, account=ADMIN) as admin:
        created = await admin.request(Code.AUTH_CREATE_USER, {}, FIRST)
        assert created.code == 0, created.remark
        await make(admin, ORDERS, policy("Topic:orders", "Pub"))


async def has_the_accounts(world: World, address: str) -> bool:
    async with open_user(world, address) as anonymous, open_user(world, address, account=ORDERS) as orders:
        sent = [await anonymous.send("orders", b"x"), await orders.send("orders", b"x"), await orders.send("t", b"x")]
    return [each.code for each in sent] == [DENIED, 0, DENIED]
