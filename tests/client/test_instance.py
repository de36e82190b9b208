"""Connections, leader hints and deadlines of the shared client instance, against a scripted cluster."""

from __future__ import annotations

import anyio
import pytest

from tests.client.scripted import NAMESRV, Cluster, client_of, reply, run
from trimq.errors import Disconnected, NoRoute
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command, encode


def test_a_frozen_broker_loses_its_connections() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        async with client_of(cluster) as mq:
            link = await mq.instance.links.get("a0:1")
            assert link.is_trimq
            cluster.servers["a0:1"].frozen = True
            closed = anyio.Event()
            held = Command(code=RequestCode.PULL_MESSAGE, opaque=link.channel.next_opaque())
            link.channel.submit(encode(held), held.opaque, lambda _reply: closed.set())
            with anyio.fail_after(5.5):
                await closed.wait()
            assert "did not respond to a ping" in link.channel.close_reason

    run("trio", body)


def test_an_idle_connection_is_left_alone() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        async with client_of(cluster) as mq:
            link = await mq.instance.links.get("a0:1")
            await anyio.sleep(0.1)  # until the first heartbeat has its response
            cluster.servers["a0:1"].frozen = True
            await anyio.sleep(20)
            assert not link.channel.closed

    run("trio", body)


def test_a_broker_that_no_route_lists_gets_a_heartbeat_on_a_new_connection() -> None:
    """A leader hint can name it, or the route can change while the client connects. Replies need the heartbeat."""

    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 1})
        usual, introduced = cluster.respond, []

        def respond(server, command):
            if command.code == RequestCode.HEART_BEAT:
                introduced.append(server.addr)
            return usual(server, command)

        cluster.respond = respond
        restarted = cluster.groups["a"].addresses.pop()
        async with client_of(cluster) as mq:
            await mq.send("t", b"x")
            await mq.instance.links.get(restarted)
            await anyio.sleep(0.1)
            assert restarted in introduced

    run("trio", body)


def test_a_server_that_does_not_respond_to_hello_is_not_used() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        cluster.servers["a0:1"].frozen = True
        async with client_of(cluster) as mq:
            with pytest.raises(Disconnected, match="HELLO"):
                await mq.instance.links.get("a0:1")

    run("trio", body)


def test_concurrent_callers_share_one_failed_connection_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nine producers that wait for a dead leader's address cause one refused connection, not nine."""

    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        async with client_of(cluster) as mq:
            links = mq.instance.links
            tried: list[str] = []
            failed: list[str] = []

            async def channel(addr: str) -> None:
                tried.append(addr)
                await anyio.sleep(0.1)
                raise Disconnected("refused")

            async def get() -> None:
                with pytest.raises(Disconnected, match="refused"):
                    await links.get("dead:1")
                failed.append("dead:1")

            monkeypatch.setattr(links._remoting, "channel", channel)
            for round_ in (1, 2):
                async with anyio.create_task_group() as tasks:
                    for _ in range(9):
                        tasks.start_soon(get)
                assert (len(tried), len(failed)) == (round_, 9 * round_)

    run("trio", body)


def test_calls_go_on_at_another_replica_when_the_leader_is_gone() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 1})
        async with client_of(cluster) as mq:
            await mq.instance.routes.route("t")
            command = Command(code=RequestCode.GET_MAX_OFFSET)
            await mq.instance.call("a", command)
            cluster.kill("a0:1")
            began = anyio.current_time()
            assert (await mq.instance.call("a", command)).code == 0
            assert anyio.current_time() - began < 0.5

    run("trio", body)


@pytest.mark.parametrize(("ext", "code", "requested"), [({"leaderTerm": "1"}, 0, 2), ({}, 1, 1)])
def test_a_call_is_retried_after_leader_loss_but_not_after_an_error(ext, code, requested) -> None:
    async def body() -> None:
        cluster = Cluster({"a": 3}, topics={"t": 1})
        usual, seen = cluster.respond, []

        def respond(server, command):
            if command.code == RequestCode.GET_MAX_OFFSET:
                seen.append(command)
                if len(seen) == 1:
                    return reply(command, ResponseCode.SYSTEM_ERROR, ext=ext)
            return usual(server, command)

        cluster.respond = respond
        async with client_of(cluster) as mq:
            await mq.instance.routes.route("t")
            assert (await mq.instance.call("a", Command(code=RequestCode.GET_MAX_OFFSET))).code == code
        assert len(seen) == requested

    run("trio", body)


def test_a_call_ends_at_the_callers_deadline_with_the_reason() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        async with client_of(cluster) as mq:
            await mq.instance.routes.route("t")
            cluster.kill("a0:1")
            with pytest.raises(Disconnected, match=r"cannot connect to a0:1"), anyio.fail_after(1):
                await mq.instance.call("a", Command(code=RequestCode.GET_MAX_OFFSET))

    run("trio", body)


def test_a_topic_that_is_just_being_created_is_waited_for() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={})
        async with client_of(cluster) as mq, anyio.create_task_group() as tasks:

            async def create() -> None:
                await anyio.sleep(0.3)
                cluster.topics["t"] = 2

            tasks.start_soon(create)
            assert len((await mq.instance.routes.route("t")).read_queues) == 2
            with pytest.raises(NoRoute, match="topic 'u' does not exist on any broker"):
                await mq.instance.routes.route("u")

    run("trio", body)


def test_concurrent_lookups_of_one_route_share_a_request() -> None:
    async def body() -> None:
        cluster = Cluster({"a": 1}, topics={"t": 1})
        async with client_of(cluster) as mq:
            async with anyio.create_task_group() as tasks:
                for _ in range(20):
                    tasks.start_soon(mq.instance.routes.route, "t")
            assert cluster.servers[NAMESRV].frames == 1

    run("trio", body)
