"""Ready means formed and caught up, and a broker never guesses the address that it advertises."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from broker import __main__ as main
from broker.admin.http_status import make_pages
from tests.broker.helpers.main import config_file
from tests.broker.machines import Node, open_cluster
from tests.broker.support import open_user
from tests.support.ports import free_port


async def readyz(node: Node) -> tuple[int, str]:
    status, _, body = await make_pages(node.replica().parts)["/readyz"]({})
    return status, json.loads(body)["reason"]


@pytest.mark.trio
async def test_a_follower_is_not_ready_while_it_catches_up(autojump_clock: object) -> None:
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        follower = cluster.followers()[0]
        await follower.stop()
        async with open_user(cluster.world, leader.replica().address) as user:
            for _ in range(1_200):
                assert (await user.send("T", b"x")).code == 0
        cluster.world.disk(f"n{follower.number}/broker-a").latency_s = 0.5
        await follower.start()
        seen = set()
        with trio.fail_after(120):
            while follower.replica().replicator.status().dispatched < 100:
                seen.add(await readyz(follower))
                await trio.sleep(0.05)
        assert {status for status, _ in seen} == {503}
        assert any(reason.startswith("catching up") for _, reason in seen)
        await trio.sleep(20)
        assert await readyz(follower) == (200, "")


def test_one_node_of_three_does_not_report_ready(tmp_path: Path) -> None:
    peers = ";".join(f"n{number}-127.0.0.{number + 1}:{free_port()}" for number in range(3))
    path = config_file(
        tmp_path, enableDLegerCommitLog="true", dLegerPeers=peers, dLegerSelfId="n0", bindAddress="127.0.0.1"
    )
    command = [sys.executable, "-m", "broker", "-c", str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            assert process.stdout is not None
            assert "not ready yet" in next(line for line in process.stdout if "is ready" in line or "not ready" in line)
        finally:
            process.kill()


def test_the_advertised_address_waits_for_a_name_to_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    resolve = socket.getaddrinfo

    def late_dns(host: str, *arguments: Any, **options: Any) -> Any:
        if host != "second" or len(waits) < 3:
            raise socket.gaierror("no such name")
        return resolve("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", late_dns)
    monkeypatch.setattr(time, "sleep", waits.append)
    assert main._own_address(("first:9876", "second:9876")) == "127.0.0.1"
    assert len(waits) == 3
