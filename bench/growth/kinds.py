"""The kinds of objects, their usual numbers, and how to build them."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import trio

import trimq
from bench.growth.cluster import ADMIN, WINDOW, Cluster, command, create_topic, pop, send
from trimq.admin.accounts import rights_of
from trimq.errors import TrimqError
from trimq.remoting.client import RemotingClient, open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.wire.codes import RequestCode, ResponseCode

__all__ = ["KINDS", "Kind"]

_SEND_WINDOW = 128
_LEASES_PER_GROUP = 10_000
_HELD_PER_CONNECTION = 100


class Kind(NamedTuple):
    usual: int
    build: Callable[[Cluster, str, int], Awaitable[None]]
    """Creates the topic of this name, which the measurements pop and delete, and this number of objects."""


async def _topics(cluster: Cluster, topic: str, count: int) -> None:
    """Each has four queues and a message."""
    await cluster.request(create_topic(topic))
    await cluster.request_all((send(f"topic-{number}") for number in range(count)), 4 * WINDOW)


async def _queues(cluster: Cluster, topic: str, count: int) -> None:
    """They belong to ten topics, and each has a message."""
    for name in topic, *(f"wide-{number}" for number in range(9)):
        await cluster.request(create_topic(name, count // 10))
        await cluster.request_all((send(name, queue) for queue in range(count // 10)), _SEND_WINDOW)


async def _topics_for_groups(cluster: Cluster, topic: str, **fields: object) -> list[str]:
    topics = [topic, *(f"read-{number}" for number in range(9))]
    await cluster.request_all(create_topic(name, 4, **fields) for name in topics)
    return topics


async def _groups(cluster: Cluster, topic: str, count: int) -> None:
    """Each has offsets and a backlog in one of ten topics."""
    topics = await _topics_for_groups(cluster, topic)
    await cluster.request_all(pop(f"group-{number}", topics[number % 10]) for number in range(count))
    await cluster.request_all(map(send, topics))


async def _patterns(cluster: Cluster, topic: str, count: int) -> None:
    """Each belongs to a group, and matches two topics of its own."""
    await cluster.request(create_topic(topic))
    await cluster.request_all(send(f"team-{number}-{part}") for number in range(count) for part in "ab")
    await cluster.request_all(
        command(RequestCode.MATCH_TOPICS, consumerGroup=f"team-{number}", pattern=f"team-{number}-*")
        for number in range(count)
    )


async def _lite_groups(cluster: Cluster, topic: str, count: int) -> None:
    """Each subscribes to a lite topic of one of ten parents."""
    topics = await _topics_for_groups(cluster, topic, attributes="+message.type=LITE")
    change = {"action": "PARTIAL_ADD", "clientId": "bench"}
    changes = (
        {**change, "group": f"device-{number}", "topic": topics[number % 10], "liteTopicSet": [f"chat-{number}"]}
        for number in range(count)
    )
    await cluster.request_all(command(RequestCode.LITE_SUBSCRIPTION_CTL, {"subscriptionSet": [one]}) for one in changes)


async def _leases(cluster: Cluster, topic: str, count: int) -> None:
    """They are all in the topic, and were popped 25 at a time."""
    await cluster.request(create_topic(topic))
    await cluster.request_all((send(topic, number % 4) for number in range(_LEASES_PER_GROUP)), _SEND_WINDOW)
    await cluster.request_all(pop(f"group-{at // _LEASES_PER_GROUP}", topic, 25) for at in range(0, count, 25))


async def _timers(cluster: Cluster, topic: str, count: int) -> None:
    """They are due within a day, and there is a cron schedule for every 100."""
    await cluster.request(create_topic(topic))
    first_ms = time.time_ns() // 10**6 + 3_600_000
    sends = (send(topic, TIMER_DELIVER_MS=str(first_ms + number * 80_000_000 // count)) for number in range(count))
    await cluster.request_all(sends, _SEND_WINDOW)
    await cluster.request_all(
        command(RequestCode.PUT_SCHEDULE, "report", topic=topic, name=f"report-{number}", cron="0 3 1 1 *")
        for number in range(count // 100)
    )


async def _dead_letters(cluster: Cluster, topic: str, count: int) -> None:
    """Ten groups have sent them back."""
    await cluster.request(create_topic(topic))
    await cluster.request_all(pop(f"group-{number}", topic) for number in range(10))
    position = int((await cluster.request(send(topic))).ext["msgId"][-16:], 16)
    await cluster.request_all(
        command(RequestCode.CONSUMER_SEND_MSG_BACK, offset=position, group=f"group-{number % 10}", delayLevel=-1)
        for number in range(count)
    )


async def _held_requests(cluster: Cluster, topic: str, count: int) -> None:
    """They are pops of the topic, ten for each group. They are repeated until the topic is deleted."""
    await cluster.request(create_topic(topic))

    async def poll(client: RemotingClient, number: int) -> None:
        await trio.sleep(number / 2_000)
        while True:
            with suppress(TrimqError):
                response = await client.invoke(cluster.address, pop(f"group-{number // 10}", topic, poll_ms=30_000))
                if response.code == ResponseCode.TOPIC_NOT_EXIST:
                    return
                continue
            await cluster.is_steady.wait()
            await trio.sleep(number / 2_000)

    async def connect(first: int) -> None:
        async with open_remoting_client(TrioNetwork(), credentials=ADMIN) as client, trio.open_nursery() as nursery:
            for number in range(first, first + _HELD_PER_CONNECTION):
                nursery.start_soon(poll, client, number)

    for first in range(0, count, _HELD_PER_CONNECTION):
        cluster.tasks.start_soon(connect, first)
    await trio.sleep(count / 2_000 + 1)


async def _accounts(cluster: Cluster, topic: str, count: int) -> None:
    """Each may send to and read its own topics."""
    await cluster.request(create_topic(topic))
    async with trimq.connect(cluster.processes.namesrv_address) as mq:
        for number in range(count):
            own = [f"team{number}x-*"]
            await mq.admin.create_account(f"team{number}x", rights=rights_of(own, own))


KINDS = {
    "topics": Kind(1_000, _topics),
    "queues": Kind(1_000, _queues),
    "groups": Kind(500, _groups),
    "patterns": Kind(100, _patterns),
    "lite groups": Kind(200, _lite_groups),
    "leases": Kind(100_000, _leases),
    "timers": Kind(10_000, _timers),
    "dead letters": Kind(1_000, _dead_letters),
    "held requests": Kind(500, _held_requests),
    "accounts": Kind(100, _accounts),
}
