"""RabbitMQ from the system's packages: three nodes and one quorum queue, which fsyncs before it confirms.

The thin client publishes prebuilt AMQP 0-9-1 frames and reads the publisher confirms, which may be cumulative. It
consumes by push, with a prefetch window and cumulative acknowledgements, which is RabbitMQ's fastest mode.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import Struct

import psutil

from bench.peers.base import Address, Peer, Processes, Unavailable, free_ports, until
from bench.thin import Dialect, Refused, drive

__all__ = ["rabbitmq"]

_NODES = ("n0", "n1", "n2")
_HEAD = Struct(">BHI")
_PREFETCH = 512
_QUEUE = b"bench"


def _method(class_: int, method: int, arguments: bytes, channel: int = 1) -> bytes:
    payload = class_.to_bytes(2, "big") + method.to_bytes(2, "big") + arguments
    return _HEAD.pack(1, channel, len(payload)) + payload + b"\xce"


def _short(text: bytes) -> bytes:
    return bytes([len(text)]) + text


class _Amqp:
    """An AMQP connection with one open channel."""

    def __init__(self) -> None:
        self._rest = b""

    def hello(self, link: socket.socket) -> None:
        link.sendall(b"AMQP\x00\x00\x09\x01")
        self.wait_for(link, 10, 10)
        login = b"\x00guest\x00guest"
        start_ok = bytes(4) + _short(b"PLAIN") + len(login).to_bytes(4, "big") + login + _short(b"en_US")
        link.sendall(_method(10, 11, start_ok, 0))
        tune = self.wait_for(link, 10, 30)
        link.sendall(_method(10, 31, tune[:6] + bytes(2), 0) + _method(10, 40, _short(b"/") + bytes(2), 0))
        self.wait_for(link, 10, 41)
        link.sendall(_method(20, 10, bytes(1)))
        self.wait_for(link, 20, 11)

    def wait_for(self, link: socket.socket, class_: int, method: int) -> bytes:
        while True:
            data = link.recv(1 << 16)
            if not data:
                raise Refused("RabbitMQ closed the connection")
            for kind, payload in self.split(data):
                if kind == 1 and payload[:4] == class_.to_bytes(2, "big") + method.to_bytes(2, "big"):
                    return payload[4:]

    def split(self, data: bytes) -> list[tuple[int, bytes]]:
        buffer = self._rest + data if self._rest else data
        at, size, found = 0, len(buffer), []
        while size - at >= 8:
            kind, _, length = _HEAD.unpack_from(buffer, at)
            if at + 8 + length > size:
                break
            found.append((kind, buffer[at + 7 : at + 7 + length]))
            at += 8 + length
        self._rest = buffer[at:]
        return found


class _Publishes(_Amqp):
    def __init__(self, body_bytes: int) -> None:
        super().__init__()
        content = (60).to_bytes(2, "big") + bytes(2) + body_bytes.to_bytes(8, "big") + b"\x10\x00\x02"  # persistent
        self._request = (
            _method(60, 40, bytes(2) + _short(b"") + _short(_QUEUE) + bytes(1))
            + _HEAD.pack(2, 1, len(content)) + content + b"\xce"
            + _HEAD.pack(3, 1, body_bytes) + bytes(body_bytes) + b"\xce"
        )  # fmt: skip
        self._confirmed = 0
        self._early: set[int] = set()

    def hello(self, link: socket.socket) -> None:
        super().hello(link)
        link.sendall(_method(85, 10, bytes(1)))
        self.wait_for(link, 85, 11)

    def requests(self, count: int) -> bytes:
        return self._request * count

    def settled(self, data: bytes) -> tuple[int, int]:
        """Count confirms, which cover one tag or all up to it. A tag confirmed out of order is counted only once."""
        done = 0
        for kind, payload in self.split(data):
            if kind != 1 or payload[:4] != b"\x00\x3c\x00\x50":
                if kind != 8:
                    raise Refused(f"RabbitMQ: {payload[:200]!r}")
                continue
            tag = int.from_bytes(payload[4:12], "big")
            if payload[12] & 1:
                early = {each for each in self._early if each <= tag}
                done += tag - self._confirmed - len(early)
                self._early -= early
                self._confirmed = tag
            else:
                done += 1
                self._early.add(tag)
            while self._confirmed + 1 in self._early:
                self._confirmed += 1
                self._early.discard(self._confirmed)
        return done, done


class _Deliveries(_Amqp):
    """A consumer that acknowledges after every half window. `requests` returns those acknowledgements."""

    def __init__(self) -> None:
        super().__init__()
        self._tag = self._acked = 0

    def hello(self, link: socket.socket) -> None:
        super().hello(link)
        link.sendall(_method(60, 10, bytes(4) + _PREFETCH.to_bytes(2, "big") + bytes(1)))
        self.wait_for(link, 60, 11)
        link.sendall(_method(60, 20, bytes(2) + _short(_QUEUE) + _short(b"c") + bytes(5)))

    def requests(self, count: int) -> bytes:
        if self._tag == self._acked:
            return b""
        self._acked = self._tag
        return _method(60, 80, self._tag.to_bytes(8, "big") + b"\x01")

    def settled(self, data: bytes) -> tuple[int, int]:
        came = sum(1 for kind, payload in self.split(data) if kind == 1 and payload[:4] == b"\x00\x3c\x00\x3c")
        self._tag += came
        return int(self._tag - self._acked >= _PREFETCH // 2), came


class RabbitMQ(Peer):
    def __init__(self, directory: Path) -> None:
        program = next(iter(Path("/usr/lib/rabbitmq/lib").glob("rabbitmq_server-*/sbin/rabbitmq-server")), None)
        if program is None or shutil.which("epmd") is None:
            raise Unavailable("rabbitmq-server is not installed: apt install rabbitmq-server")
        self._bin = program.parent
        self.about = f"RabbitMQ {self._bin.parent.name.partition('-')[2]} (quorum queue, persistent, confirmed)"
        self._directory = directory
        ports = free_ports(8)
        self._ports, self._links = ports[:3], ports[3:6]
        self._mapper, self._rank = ports[6:]
        self.running = Processes(directory)

    def _name(self, node: str) -> str:
        return f"{node}x{self._rank}@localhost"

    def _env(self, node: str) -> dict[str, str]:
        directory, at = self._directory / node, _NODES.index(node)
        return {
            "HOME": str(self._directory),
            "RABBITMQ_NODENAME": self._name(node),
            "RABBITMQ_NODE_PORT": str(self._ports[at]),
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_DIST_PORT": str(self._links[at]),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_MNESIA_BASE": str(directory),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._directory / "plugins"),
            "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq"),
            "RABBITMQ_CONF_ENV_FILE": str(directory / "none.conf"),
            "RABBITMQ_PID_FILE": str(directory / "pid"),
            "ERL_EPMD_PORT": str(self._mapper),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
        }

    def start(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        self.running.start("epmd", ["epmd"], env=self._env("n0"))
        (self._directory / "plugins").write_text("[].\n")
        cookie = self._directory / ".erlang.cookie"
        cookie.write_text("trimqbench")
        cookie.chmod(0o400)
        lines = ["cluster_formation.peer_discovery_backend = classic_config", "loopback_users = none"]
        lines += [f"cluster_formation.classic_config.nodes.{n + 1} = {self._name(e)}" for n, e in enumerate(_NODES)]
        lines += ["cluster_formation.randomized_startup_delay_range.max = 1"]
        for node in _NODES:
            directory = self._directory / node
            directory.mkdir()
            (directory / "rabbitmq.conf").write_text("\n".join(lines) + "\n")
            self.running.start(node, [self._bin / "rabbitmq-server"], env=self._env(node))

    def joined(self) -> bool:
        line = [str(self._bin / "rabbitmqctl"), "-q", "-n", self._name("n0"), "await_online_nodes", "3", "-t", "20"]
        done = subprocess.run(line, env={**os.environ, **self._env("n0")}, capture_output=True, timeout=40)
        return done.returncode == 0

    def declare(self) -> bool:
        """Declare the quorum queue on the first node, which makes that node its leader."""
        kind = _short(b"x-queue-type") + b"S" + len(b"quorum").to_bytes(4, "big") + b"quorum"
        durable = b"\x02"
        link = _Amqp()
        try:
            with socket.create_connection(self._address, timeout=10) as to:
                link.hello(to)
                to.sendall(_method(50, 10, bytes(2) + _short(_QUEUE) + durable + len(kind).to_bytes(4, "big") + kind))
                link.wait_for(to, 50, 11)
        except (OSError, Refused):
            return False
        return True

    @property
    def _address(self) -> Address:
        return "127.0.0.1", self._ports[0]

    def processes(self) -> Mapping[str, int]:
        """Return the pids of the Erlang VMs. Their short-lived forks have the same name, but are listed later."""
        pids = self.running.pids()
        return {
            node: next(each.pid for each in _below(pids[node]) if each.name().startswith("beam")) for node in _NODES
        }

    def celery_url(self) -> str:
        return f"amqp://127.0.0.1:{self._ports[0]}"

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        assert batch == 1, "RabbitMQ has no batches"
        return self._address, _Publishes(body_bytes)

    def pulls(self, body_bytes: int, *, batch: int, messages: int) -> tuple[Address, Dialect]:
        """Refill the queue for every run, because consuming removes its messages."""
        drive(self._address, _Publishes(body_bytes), window=2048, messages=messages + _PREFETCH)
        return self._address, _Deliveries()

    def stop(self) -> None:
        for pid in self.running.pids().values():
            for process in _below(pid):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        self.running.stop()


def _below(pid: int) -> list[psutil.Process]:
    """Return a process and all its descendants."""
    try:
        above = psutil.Process(pid)
        return [above, *above.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


@contextmanager
def rabbitmq(directory: Path) -> Iterator[RabbitMQ]:
    peer = RabbitMQ(directory)
    try:
        peer.start()
        until("three nodes online", peer.joined, peer.running, within_s=120)
        until("a quorum queue", peer.declare, peer.running)
        yield peer
    finally:
        peer.stop()
