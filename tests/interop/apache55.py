"""Apache RocketMQ 5.5: a name server, one broker and, on request, the gRPC proxy.

They listen on every address, so they start only in a network namespace that has nothing but loopback. A test runs its
program there with `run_isolated`.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trimq
from bench.peers.base import Processes, Unavailable, until
from bench.peers.java import java
from bench.peers.rocketmq import check_alone
from tests.interop.apache import OPENED
from trimq.errors import TrimqError

NAMESRV, BROKER, PROXY = "127.0.0.1:19876", "127.0.0.1:20911", "127.0.0.1:18081"
_ISOLATED = ("unshare", "-Urn", "sh", "-c", 'PATH=$PATH:/usr/sbin ip link set lo up && exec "$@"', "-")
_SMALL = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m", "-XX:MaxDirectMemorySize=2g")
"""Each thread of the broker that stores a message takes 4 MiB of direct memory."""
_START_S = 150


def run_isolated(module: str, home: Path) -> Any:
    """Run `python -m module home` in a private network, and return the JSON that it leaves in `result.json`."""
    try:
        java("rocketmq", ())  # Maven needs the real network
        java("rocketmq-proxy", ())
        subprocess.run([*_ISOLATED, "true"], check=True)
    except (Unavailable, OSError, subprocess.CalledProcessError) as reason:
        pytest.skip(str(reason))
    subprocess.run([*_ISOLATED, sys.executable, "-m", module, home], cwd=Path(__file__).parents[2], check=True)
    return json.loads((home / "result.json").read_text())


@contextmanager
def apache55(home: Path, *, proxy: bool = False, **settings: object) -> Iterator[None]:
    """Run the servers at `NAMESRV`, `BROKER` and `PROXY`. `settings` are keys of the broker."""
    check_alone()
    running = Processes(home)

    def start(name: str, package: str, main: str, *words: object) -> None:
        options = [*OPENED, *_SMALL, f"-Duser.home={home / name}", f"-Drocketmq.home.dir={home / name}"]
        running.start(name, java(package, options, f"org.apache.rocketmq.{name}.{main}", *words))

    def configuration(name: str, **keys: object) -> Path:
        (home / name).mkdir(parents=True)
        path = home / name / "server.conf"
        path.write_text("".join(f"{key}={value}\n" for key, value in keys.items()))
        return path

    broker = {
        "brokerName": "broker-a",
        "brokerIP1": "127.0.0.1",
        "listenPort": _port(BROKER),
        "namesrvAddr": NAMESRV,
        "mappedFileSizeCommitLog": 64 << 20,
        "maxIndexNum": 1_000_000,
        "maxHashSlotNum": 50_000,
        "diskMaxUsedSpaceRatio": 95,
        "waitTimeMillsInSendQueue": 10_000,  # on a busy machine it would refuse sends
        **settings,
    }
    try:
        start("namesrv", "rocketmq", "NamesrvStartup", "-c", configuration("namesrv", listenPort=_port(NAMESRV)))
        until("a name server", partial(_listens, NAMESRV), running, within_s=_START_S)
        start("broker", "rocketmq", "BrokerStartup", "-c", configuration("broker", **broker))
        until("a registered broker", partial(trio.run, _is_registered), running, within_s=_START_S)
        if proxy:
            path = configuration("proxy")
            keys = {"rocketMQClusterName": "DefaultCluster", "namesrvAddr": NAMESRV, "grpcServerPort": _port(PROXY)}
            path.write_text(json.dumps(keys))
            start("proxy", "rocketmq-proxy", "ProxyStartup", "-pm", "cluster", "-pc", path, "-n", NAMESRV)
            until("a proxy", partial(_listens, PROXY), running, within_s=_START_S)
        yield
    finally:
        running.stop()


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _listens(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", _port(address))) == 0


async def _is_registered() -> bool:
    await trio.sleep(0.5)
    try:
        async with trimq.connect(NAMESRV) as mq:
            return bool(await mq.admin.session.leaders())
    except TrimqError:
        return False
