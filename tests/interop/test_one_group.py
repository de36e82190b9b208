"""Four kinds of clients in one consumer group: remoting (Go), gRPC (Java), and trimq's over WebSocket and TCP.

All read one topic while leaders are killed. A stored message that no member received counts as lost, and each kind of
client must receive a share.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest
import trio

import trimq
from tests.interop.bench import Killer, cluster_for_clients, create_topic, stored
from tests.interop.chromium import Unavailable
from tests.interop.drivers import CLIENTS, Program
from tests.interop.table import FAILED, PASSED, Row, record
from trimq.remoting.websocket import PORT_OFFSET

MESSAGES = 10_000
KILLS = 3
SENDERS = 32
GROUP = "readers"
SETTLE_S = 15
"""Time for the members to rebalance. gRPC members do so at their next assignment query."""
LATE_S = 65
"""Extra time for counting deliveries. A message whose acknowledgement was lost is redelivered after a minute."""
pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]


class Ours:
    """trimq's client in a thread, connected to the given address."""

    def __init__(self, address: str, topic: str) -> None:
        self._address, self._topic = address, topic
        self.seen: list[str] = []
        self.started = threading.Event()
        self._stop = trio.Event()
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread = threading.Thread(target=trio.run, args=(self._main,))
        self._thread.start()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with (
            trimq.connect(self._address) as mq,
            mq.subscribe(self._topic, group=GROUP, filter=trimq.Tag("TagA || TagB")) as consumer,
            trio.open_nursery() as nursery,
        ):
            await nursery.start(consumer.run, self._handle)
            self.started.set()
            await self._stop.wait()
            nursery.cancel_scope.cancel()

    async def _handle(self, message: trimq.Received) -> None:
        self.seen.append(message.body.decode())

    def close(self) -> None:
        if self._token is not None and self._thread.is_alive():
            self._token.run_sync_soon(self._stop.set)
        self._thread.join()


async def _send(namesrv: str, topic: str, numbers: range) -> None:
    async def some(first: int) -> None:
        for number in numbers[first::SENDERS]:
            await mq.send(topic, f"body-{number}", tag="TagA" if number % 3 else "TagB")

    async with trimq.connect(namesrv) as mq, trio.open_nursery() as nursery:
        for first in range(SENDERS):
            nursery.start_soon(some, first)


def test_four_kinds_of_clients_share_one_group(tmp_path: Path) -> None:
    kinds = {each.name: each for each in CLIENTS}
    try:
        foreign = {
            "remoting": kinds["rocketmq-client-go (Go)"].command(),
            "gRPC": kinds["rocketmq-client-java (Java, gRPC)"].command(),
        }
    except Unavailable as error:
        pytest.skip(str(error))
    with cluster_for_clients(tmp_path / "cluster") as cluster:
        namesrv, topic = cluster.namesrv_address, "shared"
        host, _, port = namesrv.partition(":")
        create_topic(namesrv, topic)
        killer = Killer(cluster)
        programs: dict[str, Program] = {}
        ours: dict[str, Ours] = {}
        try:
            for kind, command in foreign.items():
                (tmp_path / kind).mkdir()
                programs[kind] = Program(command, tmp_path / kind, "push", namesrv, topic, GROUP, MESSAGES, 900)
                programs[kind].until("started", 60)
            ours["WebSocket"] = Ours(f"ws://{host}:{int(port) + PORT_OFFSET}", topic)
            ours["ours"] = Ours(namesrv, topic)
            for each in ours.values():
                assert each.started.wait(60)
            threading.Event().wait(SETTLE_S)
            for part in range(KILLS + 1):
                trio.run(_send, namesrv, topic, range(part, MESSAGES, KILLS + 1))
                if part < KILLS:
                    killer.kill()
            killer.healed()
            there = stored(namesrv, topic).bodies
            got = {kind: each.got for kind, each in programs.items()} | {kind: each.seen for kind, each in ours.items()}
            end = time.monotonic() + 200
            while there.difference(*got.values()) and time.monotonic() < end:
                time.sleep(1)
            time.sleep(LATE_S)
            seen = {kind: list(bodies) for kind, bodies in got.items()}  # before any member is ended
        finally:
            for program in programs.values():
                program.close()
            for each in ours.values():
                each.close()
            killer.returned()
    shares = {kind: (len(bodies), set(bodies)) for kind, bodies in seen.items()}
    readers = defaultdict(list)
    for kind, bodies in seen.items():
        for body in bodies:
            readers[body].append(kind)
    again = Counter(" and ".join(kinds) for kinds in readers.values() if len(kinds) > 1)
    to_whom = "".join(f", {count} to {kinds}" for kinds, count in again.most_common())
    read: set[str] = set().union(*(bodies for _, bodies in shares.values()))
    deliveries = sum(count for count, _ in shares.values())
    unseen = len(there - read)
    declared = ", ".join(f"{kind} {len(bodies):,}" for kind, (_, bodies) in shares.items())
    record(
        Row(
            client="Go, gRPC, WebSocket and trimq clients in one consumer group",
            version="",
            feature="remoting (Go), gRPC (Java), WebSocket, ours; leader kills",
            result=FAILED if unseen else PASSED,
            messages=len(read),
            kills=killer.kills,
            lost=unseen,
            errors=0,
            note=f"{declared}; {deliveries - len(read)} delivered again{to_whom}",
        )
    )
    assert len(there) == MESSAGES
    assert not unseen
    assert all(bodies for _, bodies in shares.values()), declared
