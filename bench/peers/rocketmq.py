"""Apache RocketMQ: a master with two slaves. The thin client sends it the same bytes as it sends to trimq."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import MappingProxyType

import trio

import trimq
from bench.peers.base import QUEUES, Address, Peer, Processes, Unavailable, free_ports, until
from bench.peers.java import VERSIONS, java
from bench.peers.remoting import Pulls, Sends
from bench.thin import Dialect, Refused, drive
from trimq.errors import TrimqError

__all__ = ["RocketMQ", "check_alone", "rocketmq", "rocketmq_synced"]

_NODES = ("n0", "n1", "n2")
_JAVA = (
    "-Xms1g", "-Xmx1g", "-server", "-XX:+UseG1GC", "-XX:G1HeapRegionSize=16m", "-XX:G1ReservePercent=25",
    "-XX:InitiatingHeapOccupancyPercent=30", "-XX:SoftRefLRUPolicyMSPerMB=0", "-XX:-OmitStackTraceInFastThrow",
    "--add-opens=java.base/java.nio=ALL-UNNAMED", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
    "--add-exports=java.base/sun.nio.ch=ALL-UNNAMED", "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
)  # fmt: skip
"""The JVM options from RocketMQ's start script, except for its 8 GiB heap, which is too large for three local nodes."""
_TOPIC = "bench-read"


class RocketMQ(Peer):
    about = f"RocketMQ {VERSIONS['rocketmq']} (master and two slaves)"
    warm_up_s = 15.0
    settings: Mapping[str, object] = MappingProxyType({})
    """Extra broker settings."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._namesrv, *ports = free_ports(7)
        self._ports, self._replication = ports[:3], ports[3:]
        self.running = Processes(directory)
        self._filled = 0
        self._topics: set[str] = set()

    def start(self) -> None:
        self._run("namesrv", "namesrv.NamesrvStartup", {"listenPort": self._namesrv})
        for at, node in enumerate(_NODES):
            settings = {
                "brokerName": "broker-a",
                "brokerId": at,
                "brokerRole": "ASYNC_MASTER",
                "brokerIP1": "127.0.0.1",
                "brokerIP2": "127.0.0.1",
                "listenPort": self._ports[at],
                "haListenPort": self._replication[at],
                "namesrvAddr": f"127.0.0.1:{self._namesrv}",
                "waitTimeMillsInSendQueue": 10_000,  # or it rejects sends on a busy machine
                "storePathRootDir": self._directory / node / "store",
                "storePathCommitLog": self._directory / node / "store" / "commitlog",
                **self.settings,
            }
            if at:
                settings["brokerRole"] = "SLAVE"
            self._run(node, "broker.BrokerStartup", settings)

    def _run(self, name: str, main: str, settings: Mapping[str, object]) -> None:
        directory = self._directory / name
        directory.mkdir(parents=True)
        path = directory / "server.conf"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        options = [*_JAVA, f"-Duser.home={directory}", f"-Drocketmq.home.dir={directory}"]
        self.running.start(name, java("rocketmq", options, f"org.apache.rocketmq.{main}", "-c", path))

    def fill(self, messages: int) -> bool:
        async def topic() -> None:
            async with trimq.connect(f"127.0.0.1:{self._namesrv}") as client:
                with trio.fail_after(10):
                    await client.admin.create_topic(_TOPIC, queues=1)
                    await client.send(_TOPIC, b"?")

        try:
            trio.run(topic)
            drive(self._address, Sends(_TOPIC, 1024, batch=32), window=1, messages=messages)
        except (TrimqError, Refused, trio.TooSlowError, OSError):  # a sync master needs a slave first
            return False
        return True

    @property
    def _address(self) -> Address:
        return "127.0.0.1", self._ports[0]

    def processes(self) -> Mapping[str, int]:
        pids = self.running.pids()
        return {node: pids[node] for node in _NODES}

    def pulls(self, body_bytes: int, *, batch: int, messages: int) -> tuple[Address, Dialect]:
        if self._filled < messages:
            until(f"topic {_TOPIC}", partial(self.fill, messages), self.running)
            self._filled = messages
        return self._address, Pulls(_TOPIC, batch=batch, messages=messages)


class SyncedRocketMQ(RocketMQ):
    """Acknowledges when the master has synced a message and one slave has received it."""

    about = f"RocketMQ {VERSIONS['rocketmq']} (`SYNC_MASTER`, `SYNC_FLUSH`, 2 of 3 in sync)"
    settings = MappingProxyType(
        {"brokerRole": "SYNC_MASTER", "flushDiskType": "SYNC_FLUSH", "totalReplicas": 3, "inSyncReplicas": 2}
    )

    def namesrv(self, topic: str) -> str:
        address = f"127.0.0.1:{self._namesrv}"

        async def create() -> None:
            async with trimq.connect(address) as client:
                await client.admin.create_topic(topic, queues=QUEUES)

        if topic not in self._topics:
            trio.run(create)
            self._topics.add(topic)
        return address


def check_alone() -> None:
    """Raise Unavailable unless loopback is the only network interface, so that other hosts cannot connect."""
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise Unavailable(
            "RocketMQ listens on all interfaces, and `unshare` is not available to restrict it to loopback"
        )


@contextmanager
def rocketmq(directory: Path, kind: type[RocketMQ] = RocketMQ) -> Iterator[RocketMQ]:
    check_alone()
    peer = kind(directory)
    try:
        peer.start()
        until("a writable topic", partial(peer.fill, 1), peer.running, within_s=150)
        yield peer
    finally:
        peer.running.stop()


rocketmq_synced = partial(rocketmq, kind=SyncedRocketMQ)
