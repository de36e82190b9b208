"""`python -m tests.drills.behind_nat`: clients that reach a name server and a broker only through mapped ports.

The servers and the clients are in separate network namespaces with no direct route between them. A proxy process
forwards connections, as container engines do for published ports. Prints one JSON object with what each client sent and
received in each case. Exits with status 2 if namespaces are unavailable.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import trio

from trimq.testing.namespaces import OUTER_HOST, NamespaceError, Namespaces, enter, open_namespaces

CASES = {
    "same ports": ({9876: 9876, 10911: 10911}, "", 9876),
    "other ports, advertised": ({19876: 9876, 20911: 10911}, f"{OUTER_HOST}:20911", 19876),
    "other ports, a single broker": ({20911: 10911}, "", 20911),
}
"""The mapped ports, the broker's `brokerIP1` and the port that clients are given, by case name."""

_SERVER = """
import sys
from pathlib import Path
import trio
from broker.config import BrokerConfig, Strategy
from broker.env import Env
from broker.process import open_broker
from broker.store.fs import open_file_system
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from trimq.remoting.system import SystemClock, TrioNetwork
from trimq.standalone import until_listed

async def main():
    network = TrioNetwork()
    env = Env(clock=SystemClock(), network=network, open_fs=open_file_system, seed="nat", pid=1, boot_id="nat")
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_namesrv, NamesrvConfig(listen_port=9876, bind_address="0.0.0.0"), network)
        config = BrokerConfig(broker_name="b", cluster_name="c", namesrv=(f"{sys.argv[1]}:9876",), metrics_port=-1,
            strategy=Strategy.LOCAL, broker_ip=sys.argv[2] or sys.argv[1], store_dir=sys.argv[3])
        async with open_broker([config], env) as broker:
            await broker.wait_ready()
            await until_listed(f"{sys.argv[1]}:9876", broker.replicas[0])
            print("ready", flush=True)
            await trio.to_thread.run_sync(sys.stdin.read)
        nursery.cancel_scope.cancel()

trio.run(main)
"""

_GRPC = """
import json, sys
from tests.grpc.clients import Client, address_of
from trimq.grpc import rocketmq_pb2 as pb
host, port = sys.argv[1].split(":")
configured = pb.Endpoints(scheme=pb.IPV4, addresses=[pb.Address(host=host, port=int(port))])
topic, group = pb.Resource(name="orders"), pb.Resource(name="g")
with Client(sys.argv[1]) as asks:
    route = asks.call("QueryRoute", pb.QueryRouteRequest(topic=topic, endpoints=configured))
    told = address_of(route.message_queues[0])
    with Client(told) as client:
        client.send("orders", b"over gRPC", "1" * 34)
        direct = asks if told == sys.argv[1] else client
        request = pb.QueryAssignmentRequest(topic=topic, group=group, endpoints=configured)
        assigned = address_of(direct.call("QueryAssignment", request).assignments[0].message_queue)
        _, found = client.receive("orders", "g", invisible_duration={"seconds": 10})
        print(json.dumps({"told": told, "assigned": assigned, "got": [each.body.decode() for each in found]}))
"""

_REMOTING = """
import json, sys
import trimq, trimq.blocking
with trimq.blocking.connect(sys.argv[1]) as mq:
    mq.send("plain", b"over remoting")
    with mq.subscribe("plain", group="p", start=trimq.Start.FIRST) as consumer:
        message = next(iter(consumer))
        with message:
            print(json.dumps({"got": [message.body.decode()]}))
"""


async def _pass_on(nursery: trio.Nursery, port: int, host: str, to: int) -> None:
    """Forward connections from a local port to `host` and port `to`."""

    async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        async for data in source:
            await sink.send_all(data)
        await sink.send_eof()

    async def handle(stream: trio.SocketStream) -> None:
        try:
            async with await trio.open_tcp_stream(host, to) as other, trio.open_nursery() as both:
                both.start_soon(copy, stream, other)
                both.start_soon(copy, other, stream)
        except* OSError:
            pass
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass

    await nursery.start(trio.serve_tcp, handle, port)


def _start(stack: ExitStack, command: list[str]) -> None:
    """Start the servers and wait until they are ready. They exit when the stack closes their input."""
    server = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert server.stdout is not None
    assert server.stdin is not None
    stack.callback(server.stdin.close)
    assert server.stdout.readline() == b"ready\n"


async def _case(namespaces: Namespaces, directory: str, name: str) -> dict[str, object]:
    ports, reported, given = CASES[name]
    inside = namespaces.hosts["servers"]
    with ExitStack() as stack:
        command = [*namespaces.prefix("servers"), sys.executable, "-c", _SERVER, inside, reported, directory]
        await trio.to_thread.run_sync(_start, stack, command)
        found: dict[str, object] = {}
        async with trio.open_nursery() as nursery:
            for port, to in ports.items():
                await _pass_on(nursery, port, inside, to)
            programs = {"grpc": _GRPC, "remoting": _REMOTING} if len(ports) > 1 else {"grpc": _GRPC}
            for kind, program in programs.items():
                client = [*namespaces.prefix("clients"), sys.executable, "-c", program, f"{OUTER_HOST}:{given}"]
                try:
                    with trio.fail_after(60):
                        done = await trio.run_process(client, capture_stdout=True, capture_stderr=True, check=False)
                    found[kind] = json.loads(done.stdout) if not done.returncode else done.stderr.decode()[-600:]
                except trio.TooSlowError:
                    found[kind] = "no answer"
            nursery.cancel_scope.cancel()
        return found


async def run(namespaces: Namespaces) -> dict[str, object]:
    await namespaces.partition({("servers", "clients"), ("clients", "servers")})
    found = {}
    for name in CASES:
        with tempfile.TemporaryDirectory() as directory:
            found[name] = await _case(namespaces, str(Path(directory) / "store"), name)
    return found


def main() -> None:
    try:
        enter()
        with open_namespaces(("servers", "clients")) as namespaces:
            print(json.dumps(trio.run(run, namespaces), indent=1))
    except NamespaceError as error:
        print(error, file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
