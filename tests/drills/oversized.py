"""Requests over each limit, without a login, at real servers under a memory cap.

`python -m tests.drills.oversized` runs a broker and a name server in one process, once without accounts and once with
them. The servers record the most CPU time that one step of a task took. Exit status 1: a request was served, a step
took more than 100 ms, or memory was still growing in the second half of the rounds.
"""

from __future__ import annotations

import gzip
import json
import logging
import resource
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from functools import partial

import grpc
import psutil
import trio

from trimq.grpc import rocketmq_pb2 as pb
from trimq.message.batch import BatchElement, encode_batch
from trimq.remoting.request_limits import BODY_LIMITS
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import SerializeType
from trimq.wire.command import Command, decode, encode

MIB = 1 << 20
MEMORY_CAP = 1024 * MIB
STALL_MAX_MS = 100
ROUNDS = 12
GROWTH_MAX = 32 * MIB
"""The growth allowed over the second half of the rounds, since the allocator keeps a freed frame or two."""


class Stalls(trio.abc.Instrument):
    """The longest step of any task, in CPU time of the event loop's thread."""

    longest = started = 0.0

    def before_task_step(self, task: object) -> None:
        self.started = time.thread_time()

    def after_task_step(self, task: object) -> None:
        self.longest = max(self.longest, time.thread_time() - self.started)


def serve(arguments: list[str]) -> None:
    """In the child process, run `trimq standalone`. For each input line, print the longest step since the last."""
    import threading

    from trimq.cli import main

    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_CAP, MEMORY_CAP))
    stalls = Stalls()

    def report() -> None:
        for _ in sys.stdin:
            longest, stalls.longest = stalls.longest, 0.0
            print(longest * 1000, flush=True)

    threading.Thread(target=report, daemon=True).start()
    trio.run = partial(trio.run, instruments=[stalls])
    logging.disable(logging.WARNING)
    sys.argv = ["trimq", "standalone", *arguments]
    main()


def remoting_requests() -> Iterator[tuple[str, bool, Command]]:
    """Yield each request with its name and whether it is for the name server."""

    def heartbeat(**fields: object) -> Command:
        return Command(code=Code.HEART_BEAT, body=json.dumps({"clientID": "c", **fields}).encode())

    def subscribed(subscriptions: list[dict[str, str]]) -> Command:
        return heartbeat(consumerDataSet=[{"groupName": "g", "subscriptionDataSet": subscriptions}])

    yield "HELLO of 15 MiB", False, Command(code=Code.HELLO, body=b"[" + b"0," * (15 * MIB // 2))
    for code, limit in BODY_LIMITS.items():
        of_namesrv = code in (Code.REGISTER_BROKER, Code.REGISTER_TOPIC_IN_NAMESRV)
        if limit.size < 15 * MIB:
            yield f"{Code(code).name}: bytes", of_namesrv, Command(code=code, body=b" " * (limit.size + 1))
        if limit.values is not None:
            yield f"{Code(code).name}: values", of_namesrv, Command(code=code, body=b"[" * (limit.values + 1))
    yield "fastjson dialect", False, Command(code=Code.HEART_BEAT, body=b"{a:[" + b"0," * 250_000 + b"0]}")
    yield "groups", False, heartbeat(producerDataSet=[{"groupName": "p"}] * 140_000)
    yield "subscriptions", False, subscribed([{"topic": "t"}] * 140_000)
    yield "group name", False, heartbeat(producerDataSet=[{"groupName": "p" * 4_000_000}])
    yield "tags", False, subscribed([{"topic": "t", "subString": "||".join(map(str, range(400_000)))}])
    for form in SerializeType:
        ext = dict.fromkeys(map(str, range(300_000)), "x")
        yield f"header in {form.name}", False, Command(code=Code.HELLO, ext=ext, serialize=form)
    send = {"a": "p", "b": "t", "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "1", "h": "0"}
    yield "message body", False, Command(code=Code.SEND_MESSAGE_V2, ext=send, body=bytes(15 * MIB))
    yield "topic name", False, Command(code=Code.SEND_MESSAGE_V2, ext={**send, "b": "t" * 60_000})
    batch = encode_batch([BatchElement(b"")]) * 190_000
    yield "batch", False, Command(code=Code.SEND_BATCH_MESSAGE, ext=send, body=batch)
    rows = b"\x9a" + (5_000_000).to_bytes(4) + b"\x80" * 5_000_000
    yield "atomic send", False, Command(code=Code.SEND_ATOMIC, ext={"bornTimestamp": "1"}, body=rows)
    who = {"brokerName": "x", "brokerAddr": "127.0.0.1:1", "clusterName": "c", "brokerId": "0", "compressed": "true"}
    yield "registration", True, Command(code=Code.REGISTER_BROKER, ext=who, body=zlib.compress(bytes(65 * MIB), 1))


def grpc_requests() -> Iterator[tuple[str, bool, str, bytes]]:
    packed = pb.Message(topic=pb.Resource(name="t"), body=gzip.compress(bytes(63 * MIB), 1))
    packed.system_properties.body_encoding = pb.GZIP
    yield "gzip bodies", False, "SendMessage", pb.SendMessageRequest(messages=[packed] * 8).SerializeToString()
    yield "messages", False, "SendMessage", b"\n\0" * 40_000
    yield "fields", False, "SendMessage", b"\n\0" * 2_500_000
    yield "size", False, "SendMessage", bytes(6 * MIB)
    yield "acknowledgements", False, "AckMessage", b"\x1a\0" * 500_000
    yield "route", True, "QueryRoute", bytes(MIB)


def remoting_refused(port: int, frame: bytes) -> bool:
    with socket.create_connection(("127.0.0.1", port), 60) as connection, connection.makefile("rb") as stream:
        connection.sendall(frame)
        return decode(stream.read(int.from_bytes(stream.read(4)))).code != 0


def grpc_refused(port: int, name: str, request: bytes) -> bool:
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary(f"/apache.rocketmq.v2.MessagingService/{name}")
        try:
            response = call(request, metadata=[("x-mq-client-id", "c")], timeout=60)
        except grpc.RpcError as error:
            return error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        return getattr(pb, f"{name}Response").FromString(response).status.code >= 40_000


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def drill(*, accounts: bool) -> bool:
    broker, namesrv = ports = free_port(), free_port()
    cases = {name: partial(remoting_refused, ports[at], encode(each)) for name, at, each in remoting_requests()}
    cases |= {f"gRPC {name}": partial(grpc_refused, ports[at], *rest) for name, at, *rest in grpc_requests()}
    with tempfile.TemporaryDirectory() as folder:
        options = ["--dir", folder, "--port", str(namesrv), "--broker-port", str(broker), "--print-address"]
        command = [sys.executable, "-m", "tests.drills.oversized", *options]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
            try:
                assert server.stdout.readline(), "the servers did not start"
                if accounts:
                    user = json.dumps({"username": "root", "password": "s3cret-of-root", "userType": "Super"})
                    first = Command(code=Code.AUTH_CREATE_USER, ext={"username": "root"}, body=user.encode())
                    assert not remoting_refused(broker, encode(first))
                    assert remoting_refused(broker, encode(Command(code=Code.GET_ALL_TOPIC_CONFIG)))

                def stall_ms() -> float:
                    print(file=server.stdin, flush=True)
                    return float(server.stdout.readline())

                stall_ms()
                served, stalls, resident = set(), dict.fromkeys(cases, 0.0), []
                resident.append(psutil.Process(server.pid).memory_info().rss)
                for _ in range(ROUNDS):
                    for name, refused in cases.items():
                        if not refused():
                            served.add(name)
                        stalls[name] = max(stalls[name], stall_ms())
                    resident.append(psutil.Process(server.pid).memory_info().rss)
            finally:
                server.kill()
    print(
        f"accounts {'on' if accounts else 'off'}: {len(cases) - len(served)} of {len(cases)} refused", *sorted(served)
    )
    longest = sorted(stalls.items(), key=lambda each: -each[1])
    print("  longest stalls:", ", ".join(f"{name} {ms:.0f} ms" for name, ms in longest[:6]))
    print("  resident MiB, at the start and after each round:", *(each // MIB for each in resident))
    return not served and longest[0][1] <= STALL_MAX_MS and resident[-1] - resident[ROUNDS // 2] <= GROWTH_MAX


if __name__ == "__main__":
    if sys.argv[1:]:
        serve(sys.argv[1:])
    else:
        results = [drill(accounts=accounts) for accounts in (False, True)]
        sys.exit(not all(results))
