"""RocketMQ 5's gRPC calls for the thin client. trimq and Apache's proxy receive the same bytes.

Requests cannot be prebuilt, because HTTP/2 header compression is stateful. Encoding takes a few microseconds per
request.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import ngh2

from bench.peers.base import Address, free_ports, until
from bench.peers.java import java
from bench.peers.rocketmq import RocketMQ, SyncedRocketMQ, check_alone
from bench.thin import Dialect, Refused
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.status import Code

__all__ = ["GrpcSends", "rocketmq_proxy"]

_HEADERS = [
    (b":method", b"POST"),
    (b":scheme", b"http"),
    (b":authority", b"127.0.0.1"),
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
    (b"x-mq-client-id", b"bench@1"),
    (b"x-mq-language", b"JAVA"),
    (b"x-mq-protocol", b"v2"),
]
_SERVICE = b"/apache.rocketmq.v2.MessagingService/"


class GrpcSends:
    """SendMessage calls of one body size, each with a unique message id, as real clients send them."""

    def __init__(self, topic: str, body_bytes: int) -> None:
        self._topic = topic
        message = pb.Message(topic=pb.Resource(name=topic), body=bytes(body_bytes))
        message.system_properties.message_type = pb.NORMAL
        message.system_properties.born_timestamp.seconds = 1_700_000_000
        message.system_properties.born_host = "bench"
        self._request = pb.SendMessageRequest(messages=[message])
        self._http = ngh2.Connection(ngh2.Role.CLIENT)
        self._http.initiate_connection()
        self._next = random.getrandbits(64) << 32  # a reused id would be deduplicated
        self._telemetry = 0
        self._received: dict[int, bytes] = {}

    def hello(self, link: socket.socket) -> None:
        """Send the producer's settings, as every client does, and wait for the response."""
        settings = pb.Settings(client_type=pb.PRODUCER)
        settings.publishing.topics.add(name=self._topic)
        settings.user_agent.language = pb.JAVA
        declared = pb.TelemetryCommand(settings=settings).SerializeToString()
        self._telemetry = self._call(b"Telemetry", declared, end=False)
        while not self._received.get(self._telemetry):
            link.sendall(self._http.data_to_send())
            if not (data := link.recv(1 << 16)):
                raise Refused("the server closed the connection without responding")
            self.settled(data)
        link.sendall(self._http.data_to_send())

    def requests(self, count: int) -> bytes:
        declared = self._request.messages[0].system_properties
        for _ in range(count):
            self._next += 1
            declared.message_id = f"{self._next:034X}"
            self._call(b"SendMessage", self._request.SerializeToString())
        return self._http.data_to_send()

    def _call(self, name: bytes, message: bytes, *, end: bool = True) -> int:
        stream_id = self._http.send_request([(b":path", _SERVICE + name), *_HEADERS])
        self._http.send_data(stream_id, b"\0" + len(message).to_bytes(4) + message, end_stream=end)
        return stream_id

    def settled(self, data: bytes) -> tuple[int, int]:
        self._http.receive_data(data)
        done = 0
        for event in self._http.events():
            match event:
                case ngh2.DataReceived():
                    self._received[event.stream_id] = self._received.get(event.stream_id, b"") + event.data
                case ngh2.StreamClosed() if event.stream_id != self._telemetry:
                    response = pb.SendMessageResponse.FromString(self._received.pop(event.stream_id, b"")[5:])
                    if response.status.code != Code.OK:
                        raise Refused(response.status.message or "response without a status")
                    done += 1
        return done, done


class _Proxied(SyncedRocketMQ):
    """Apache's proxy in front of its own brokers."""

    about = f"{SyncedRocketMQ.about}, behind its gRPC proxy"

    def start_proxy(self) -> None:
        """Start the proxy. The brokers must be running, because it exits if it cannot create a topic on them."""
        self._grpc, remoting = free_ports(2)
        directory = self._directory / "proxy"
        directory.mkdir(parents=True)
        (directory / "proxy.json").write_text(
            f'{{"rocketMQClusterName": "DefaultCluster", "namesrvAddr": "127.0.0.1:{self._namesrv}",'
            f' "grpcServerPort": {self._grpc}, "remotingListenPort": {remoting}}}'
        )
        options = ["-Xms1g", "-Xmx1g", f"-Duser.home={directory}", f"-Drocketmq.home.dir={directory}"]
        words = ["org.apache.rocketmq.proxy.ProxyStartup", "-pm", "cluster", "-pc", directory / "proxy.json"]
        words += ["-n", f"127.0.0.1:{self._namesrv}"]  # part of the proxy ignores the file
        self.running.start("proxy", java("rocketmq-proxy", options, *words))

    def processes(self) -> dict[str, int]:
        return {**super().processes(), "proxy": self.running.pids()["proxy"]}

    def sends(self, body_bytes: int, *, batch: int = 1) -> tuple[Address, Dialect]:
        return ("127.0.0.1", self._grpc), GrpcSends("bench-read", body_bytes)

    def responses(self) -> bool:
        """Return whether the proxy accepts a message."""
        try:
            address, dialect = self.sends(1)
            with socket.create_connection(address, timeout=5) as link:
                dialect.hello(link)
                link.sendall(dialect.requests(1))
                while not dialect.settled(link.recv(1 << 16))[0]:
                    pass
        except (OSError, Refused):
            return False
        return True


@contextmanager
def rocketmq_proxy(directory: Path) -> Iterator[RocketMQ]:
    check_alone()
    peer = _Proxied(directory)
    try:
        peer.start()
        until("a writable topic", lambda: peer.fill(1), peer.running, within_s=150)
        peer.start_proxy()
        until("the proxy to accept messages", peer.responses, peer.running, within_s=150)
        yield peer
    finally:
        peer.running.stop()
