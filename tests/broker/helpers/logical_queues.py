"""Helpers that `test_logical_queues.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

import trio

from tests.support.bugs import run_simulation
from trimq import Client, Message, Queue
from trimq.admin.placement import Placement
from trimq.admin.session import Session
from trimq.client.requests import BrokerApi
from trimq.message.names import LOGICAL_GROUP
from trimq.sim import SimSettings, Simulation
from trimq.sim.cluster import CLIENT_IP, NAMESRV
from trimq.wire.body.route import MappingDetail, MappingItem
from trimq.wire.codes import RequestCode
from trimq.wire.command import Command
from trimq.wire.headers.admin import CreateTopicHeader
from trimq.wire.signature import Credentials

A, B, C = "broker-a", "broker-b", "broker-c"
Q = Queue("T", LOGICAL_GROUP, 0)


class Site:
    """A cluster whose topic T has one logical queue, in group A."""

    def __init__(self, sim: Simulation, mq: Client, account: Credentials | None) -> None:
        self.sim, self.mq, self.account = sim, mq, account
        self.session = Session(mq.instance.remoting, NAMESRV)
        self.api = BrokerApi(mq.instance)

    async def place(self, *owners: str) -> None:
        await (await Placement.of(self.session, "T")).change(dict(enumerate(owners)))

    async def send(self, numbers: Iterable[int]) -> list[int]:
        async with self.mq.producer() as producer:
            return [
                (await producer.send(Message(topic="T", body=b"%d" % n, tag=f"t{n % 2}"), queue=Q)).offset
                for n in numbers
            ]

    async def read(self) -> list[tuple[int, int]]:
        """Return the offset and number of each message."""
        async with self.sim.client() as mq, mq.pull() as reader:
            if self.account is not None:
                mq.instance.remoting.log_in(self.account)
            return [(each.offset, int(each.body)) async for each in reader.iterate("T")]

    async def request(self, group: str, code: int, ext: dict[str, str], body: bytes = b"") -> Command:
        return await self.session.request((await self.session.leaders())[group], code, ext, body)

    async def as_mqadmin(self, group: str, *chain: MappingItem, epoch: int = 100, total: int = 1) -> None:
        header = CreateTopicHeader(topic="T", read_queue_nums=1, write_queue_nums=1, perm=6)
        detail = MappingDetail(bname=group, epoch=epoch, hostedQueues={0: list(chain)}, topic="T", totalQueues=total)
        await self.request(group, RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, header.to_ext(), detail.to_json())


def run(
    test: Callable[[Site], Awaitable[None]], nodes: int = 1, account: Credentials | None = None, **keys: object
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with sim.client() as mq:
            site = Site(sim, mq, account)
            if account is not None:
                site.session.log_in(account.user, account.secret)
            await trio.sleep(1)
            await site.place(A)
            await test(site)

    settings = SimSettings(
        groups=3,
        nodes=nodes,
        beat_ms=250,
        election_ms=1000,
        broker={"delay_levels_ms": (200,) * 18, "admin_allow": (CLIENT_IP,), "inner_account": account, **keys},
    )
    run_simulation(scenario, seed=1, settings=settings, limit_s=200)


def simulated(test: Callable[[Site], Awaitable[None]]) -> Callable[[], None]:
    return lambda: run(test)
