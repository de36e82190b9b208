"""Apache Kafka: three KRaft nodes, each both broker and controller, and one partition with three replicas.

A Kafka broker handles a connection's requests serially and relies on clients to batch, so the thin client would be
unfair to it. It is measured with librdkafka (`confluent-kafka`), its fastest Python client.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.peers.base import Peer, Processes, Unavailable, free_ports, until
from bench.peers.java import VERSIONS, java

__all__ = ["kafka_flush"]

_CLUSTER = "AAAAAAAAQACAAAAAAAAAAA"
"""The cluster id: a Base64 UUID, as the storage tool requires."""
_JAVA = ("-Xms1G", "-Xmx1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:+ExplicitGCInvokesConcurrent",
         "-XX:InitiatingHeapOccupancyPercent=35", "-Djava.awt.headless=true")  # fmt: skip
"""The JVM options from Kafka's start script."""


class Kafka(Peer):
    about = f"Kafka {VERSIONS['kafka']} (`log.flush.interval.messages=1`, `acks=all`)"
    warm_up_s = 30.0

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        ports = free_ports(6)
        self._ports, self._controllers = ports[:3], ports[3:]
        self.running = Processes(directory)
        self._servers = ",".join(f"127.0.0.1:{port}" for port in self._ports)

    def _settings(self, at: int) -> Mapping[str, object]:
        """Return the non-default settings: addresses, replication, and an fsync before each acknowledgement."""
        return {
            "process.roles": "broker,controller",
            "node.id": at,
            "controller.quorum.voters": ",".join(f"{n}@127.0.0.1:{port}" for n, port in enumerate(self._controllers)),
            "listeners": f"PLAINTEXT://127.0.0.1:{self._ports[at]},CONTROLLER://127.0.0.1:{self._controllers[at]}",
            "advertised.listeners": f"PLAINTEXT://127.0.0.1:{self._ports[at]}",
            "controller.listener.names": "CONTROLLER",
            "log.dirs": self._directory / f"n{at}",
            "min.insync.replicas": 2,
            "log.flush.interval.messages": 1,
        }

    def start(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        for at in range(3):
            path = self._directory / f"n{at}.properties"
            path.write_text("".join(f"{key}={value}\n" for key, value in self._settings(at).items()))
            tool = java("kafka", [], "kafka.tools.StorageTool", "format", "-t", _CLUSTER, "-c", path)
            done = subprocess.run(tool, capture_output=True, text=True, timeout=60)
            if done.returncode != 0:
                raise Unavailable(f"Kafka cannot format its storage: {' '.join(done.stderr.split())[-300:]}")
            self.running.start(f"n{at}", java("kafka", _JAVA, "kafka.Kafka", path))

    def create(self) -> bool:
        from confluent_kafka import KafkaException
        from confluent_kafka.admin import AdminClient, NewTopic

        admin = AdminClient({"bootstrap.servers": self._servers, "log_level": 0, "error_cb": lambda error: None})
        try:
            admin.create_topics([NewTopic("bench", 1, 3)], request_timeout=3)["bench"].result(4)
            return True
        except KafkaException as error:
            return "TOPIC_ALREADY_EXISTS" in str(error)
        except TimeoutError:
            return False

    def processes(self) -> Mapping[str, int]:
        return self.running.pids()

    def library(self) -> Sequence[str]:
        return ["kafka", self._servers]


@contextmanager
def kafka_flush(directory: Path) -> Iterator[Kafka]:
    try:
        import confluent_kafka  # noqa: F401
    except ImportError:
        raise Unavailable("confluent-kafka is not installed: pip install trimq[bench]") from None
    peer = Kafka(directory)
    try:
        peer.start()
        until("a topic with three replicas", peer.create, peer.running, within_s=90)
        yield peer
    finally:
        peer.running.stop()
