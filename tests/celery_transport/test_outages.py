"""The transport with one of two replica groups down."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext

import pytest
import trio
import trio.testing
from kombu import Connection, Exchange, Queue

from broker.config import BrokerConfig
from broker.process import Env, open_broker
from broker.store.fs_memory import MemoryDisk
from tests.celery_transport.support import make_app, until
from trimq import blocking, connect
from trimq.celery.outages import PATIENCE_S, Outages
from trimq.message.names import DEFAULT_TOPIC
from trimq.remoting.system import SystemClock, TrioNetwork
from trimq.standalone import SEGMENT_BYTES, BrokerThread, ServerThread

EVENTS = Exchange("celeryev", "topic")
KEYS = ["worker.heartbeat", "task.multi", *"abcdefgh"]
"""Enough routing keys for both replica groups to be the first choice of some."""


async def template_groups(namesrv: str) -> int:
    """Return the number of replica groups in which a new topic would be created."""
    async with connect(namesrv) as client:
        return len((await client.instance.routes.route(DEFAULT_TOPIC)).groups)


@pytest.fixture
def second_group(mq: BrokerThread) -> Iterator[ExitStack]:
    """A replica group that is registered with the name server of `mq` until the returned stack is closed."""
    with ExitStack() as stack:
        stack.enter_context(SecondBroker(mq.namesrv))
        until(lambda: trio.run(template_groups, mq.namesrv) == 2)
        yield stack


class SecondBroker(ServerThread):
    def __init__(self, namesrv: str) -> None:
        super().__init__()
        self._config = BrokerConfig(
            broker_name="second",
            namesrv=(namesrv,),
            listen_port=0,
            bind_address="127.0.0.1",
            broker_ip="127.0.0.1",
            metrics_port=-1,
            web_socket=False,
            segment_bytes=SEGMENT_BYTES,
        )

    def _open(self) -> AbstractAsyncContextManager[object]:
        env = Env(
            clock=SystemClock(),
            network=TrioNetwork(),
            open_fs=lambda _: nullcontext(MemoryDisk()),
            seed="second",
            pid=os.getpid(),
            boot_id="1",
        )
        return open_broker([self._config], env)


def test_events_and_tasks_use_the_healthy_group(mq: BrokerThread, second_group: ExitStack, caplog) -> None:
    url = f"trimq://{mq.namesrv}"
    with make_app(url, task_publish_retry=False) as app, Connection(url) as connection:
        events = Queue("monitor", EVENTS, "#", auto_delete=True)(connection.default_channel)
        events.declare()
        tasks = app.amqp.queues["celery"](connection.default_channel)
        app.send_task("note", ["before"])
        connection.Producer().publish("before", exchange=EVENTS, routing_key="a")
        assert (tasks.get(no_ack=True).payload[0], events.get(no_ack=True).payload) == (["before"], "before")

        with blocking.connect(mq.namesrv) as client, client.pull() as reader:
            for topic in ("celery", "|topic|celeryev"):
                assert len({queue.group for queue in reader.queues(topic)}) == 2

        second_group.close()
        for key in KEYS:
            connection.Producer().publish(key, exchange=EVENTS, routing_key=key)
        assert sorted(events.get(no_ack=True).payload for _ in KEYS) == sorted(KEYS)
        app.send_task("note", ["urgent"], priority=3)
        app.send_task("note", ["elsewhere"], queue="new")
        assert tasks.get(no_ack=True).payload[0] == ["urgent"]
        assert tasks.get() is None
    assert "a replica group is unavailable" in caplog.text


def test_a_silent_group_is_waited_for_once() -> None:
    async def send(group: str) -> None:
        if group == "frozen":
            await trio.sleep_forever()

    async def main() -> float:
        outages, start = Outages(), trio.current_time()
        for _ in range(10):
            await outages.on_first(["frozen", "healthy"], send)
            await outages.on_each(["frozen", "healthy"], send)
        return trio.current_time() - start

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == PATIENCE_S
