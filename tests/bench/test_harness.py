"""The benchmark harness sends valid requests, and its counts, ratios and report pages are correct."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from itertools import accumulate
from pathlib import Path

import pytest

from bench.goals import BROKERS, GOALS, Goal, publish, report, table
from bench.loads import LOADS, Figure, SideBySide, side_by_side
from bench.peers.base import Unavailable
from bench.peers.nats import _Publishes as NatsPublishes
from bench.peers.rabbitmq import _Publishes as RabbitPublishes
from bench.peers.remoting import Pulls, Sends, SendsWithIds
from bench.peers.trimq import PURE, opener
from bench.thin import Refused, drive, drive_connections
from trimq.message.batch import iter_batch
from trimq.message.properties import parse
from trimq.wire.command import decode, response_to
from trimq.wire.signature import Credentials, is_signed


def frames(data: bytes) -> list[bytes]:
    found = []
    while data:
        size = int.from_bytes(data[:4], "big")
        found.append(data[4 : 4 + size])
        data = data[4 + size :]
    return found


def test_sends_are_requests_that_a_broker_reads() -> None:
    read = [decode(frame) for frame in frames(Sends("t", 7).requests(3))]
    assert len({each.opaque for each in read}) == 3
    assert all(each.code == 310 and each.body == bytes(7) and each.ext["b"] == "t" for each in read)


def test_sends_with_ids_go_to_all_queues() -> None:
    read = [decode(frame) for frame in frames(SendsWithIds("t", 7).requests(16))]
    assert len({parse(each.ext["i"].encode())["UNIQ_KEY"] for each in read}) == 16
    assert {each.ext["e"] for each in read} == set("01234567")


def test_sends_of_an_account_are_signed() -> None:
    (frame,) = frames(Sends("t", 7, account=Credentials("bench", "s3cret-of-bench")).requests(1))
    assert is_signed("s3cret-of-bench", decode(frame).ext, bytes(7))


def test_a_batch_counts_its_messages() -> None:
    sends = Sends("t", 10, batch=4)
    (frame,) = frames(sends.requests(1))
    request = decode(frame)
    assert len(iter_batch(request.body)) == 4
    assert sends.settled(response_to(request, 0)) == (1, 4)


def test_a_response_counts_once_it_is_complete() -> None:
    responses = [response_to(decode(frame), 0) for frame in frames(Sends("t", 10).requests(3))]
    data, ends = b"".join(responses), list(accumulate(map(len, responses)))
    for cut in range(len(data) + 1):
        sends, complete = Sends("t", 10), sum(end <= cut for end in ends)
        assert [sends.settled(part)[0] for part in (data[:cut], data[cut:])] == [complete, 3 - complete]


@pytest.mark.parametrize("codes", [(2,), (0, 2), (2, 0), (0, 2, 0)])
def test_an_error_is_no_acknowledgement(codes) -> None:
    sends = Sends("t", 10)
    (frame,) = frames(sends.requests(1))
    with pytest.raises(Refused, match="too busy"):
        sends.settled(b"".join(response_to(decode(frame), code, remark="too busy" * code) for code in codes))


def test_pulls_read_through_the_queue_and_wrap_around() -> None:
    pulls = Pulls("t", batch=32, messages=70)
    read = [decode(frame) for frame in frames(pulls.requests(3))]
    assert [each.ext["queueOffset"] for each in read] == ["0", "32", "0"]
    record = (10).to_bytes(4, "big") + bytes(6)
    response = response_to(read[0], 0, body=record * 5)
    assert pulls.settled(response[:30]) == (0, 0)
    assert pulls.settled(response[30:]) == (1, 5)


def test_nats_replies_are_counted_across_reads() -> None:
    publishes = NatsPublishes("s", 5)
    reply = b'MSG _INBOX.bench.r 1 26\r\n{"stream":"s", "seq":1}\r\n'
    counted = 0
    stream = reply * 5
    for at in range(0, len(stream), 17):
        counted += publishes.settled(stream[at : at + 17])[1]
    assert counted == 5
    with pytest.raises(Refused):
        publishes.settled(b'MSG _INBOX.bench.r 1 9\r\n{"error":{}}\r\n')


def test_rabbitmq_confirmations_are_counted_once() -> None:
    publishes = RabbitPublishes(5)

    def ack(tag: int, multiple: bool) -> bytes:
        payload = b"\x00\x3c\x00\x50" + tag.to_bytes(8, "big") + bytes([multiple])
        return b"\x01\x00\x01" + len(payload).to_bytes(4, "big") + payload + b"\xce"

    assert publishes.settled(ack(2, False)) == (1, 1)
    assert publishes.settled(ack(4, True)) == (3, 3)
    assert publishes.settled(ack(5, False) + ack(7, False) + ack(8, True)) == (4, 4)


class Echo:
    """Responds to every request on one connection."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address: tuple[str, int] = self._listener.getsockname()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        link, _ = self._listener.accept()
        with link:
            rest = b""
            while data := link.recv(1 << 16):
                rest += data
                responses = []
                while len(rest) >= 4 and len(rest) >= 4 + (size := int.from_bytes(rest[:4], "big")):
                    responses.append(response_to(decode(rest[4 : 4 + size]), 0))
                    rest = rest[4 + size :]
                link.sendall(b"".join(responses))

    def close(self) -> None:
        self._thread.join()
        self._listener.close()


@pytest.mark.parametrize("window", [1, 16])
def test_the_thin_client_counts_responses(window: int) -> None:
    server = Echo()
    run = drive(server.address, Sends("t", 10), window=window, seconds=0.2)
    server.close()
    assert 0 < run.messages <= run.all_messages
    assert 0 < run.p50_ms <= run.p99_ms < 200
    assert run.per_second == pytest.approx(run.messages / run.seconds)


def test_connections_count_responses() -> None:
    server = Echo()
    run = drive_connections(server.address, Sends("t", 10), connections=1, seconds=0.2)
    server.close()
    assert 0 < run.messages < run.all_messages
    assert 0 < run.p50_ms <= run.p99_ms


def test_a_server_disconnect_fails_the_measurement() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def hang_up() -> None:
            link, _ = listener.accept()
            link.recv(4)
            link.close()

        thread = threading.Thread(target=hang_up)
        thread.start()
        with pytest.raises((Refused, OSError)):
            drive(listener.getsockname(), Sends("t", 10), window=1, seconds=5)
        thread.join()


def figure(per_second: float) -> Figure:
    return Figure(per_second=per_second, p50_ms=1, p99_ms=1000 / per_second, cpu_ms={"n0": 1.5, "n1": 1.0})


LOAD = "1 KiB, 256 in flight"
BOTH = ("trimq", "NATS, synced")


def test_ratios_are_taken_round_by_round() -> None:
    rounds = [(figure(100), figure(50)), (figure(10), figure(10)), (figure(50), figure(10))]
    results = {BOTH: SideBySide(rounds={LOAD: rounds}), ("trimq",): SideBySide(rounds={LOAD: [(figure(9),)]})}
    goals = [Goal(LOAD, "NATS, synced", 2, 3), Goal(LOAD, "NATS, synced", 0.4, 0.3, figure="p99_ms"),
             Goal(LOAD, "", 2, 1, figure="nodes_cpu_ms")]  # fmt: skip
    rate, wait, cpu = table(goals, results).splitlines()[2:]
    assert rate.endswith("| 50.0/s | 10.0/s | **2.00** | 1 to 5 | ≥ 2 (3) | met |")
    assert "**0.50**" in wait
    assert wait.endswith("| ≤ 0.40 (0.30) | not met |")
    assert "2.50 ms" in cpu
    assert cpu.endswith("| ≤ 2 ms (1) | not met |")


def test_report_has_a_table_for_each_kind_of_figure() -> None:
    results = {BOTH: SideBySide(rounds={LOAD: [(figure(100), figure(50))]}, about=["trimq", "NATS 2"])}
    goals = [Goal(LOAD, "NATS, synced", figure="p99_ms"), Goal(LOAD, "NATS, synced")]
    _, throughput, latency, brokers = report(goals, results, with_goals=False).split("### ")
    assert throughput.startswith("Throughput")
    assert throughput.count(LOAD) == throughput.count("| 100/s | 50.0/s | **2.00** |") == 1
    assert latency.startswith("Latency")
    assert latency.count(LOAD) == latency.count("| 10.0 ms | 20.0 ms | **0.50** |") == 1
    assert brokers == "Brokers\n\n- NATS 2\n- trimq"


def test_the_page_says_what_was_not_measured_and_why(tmp_path: Path) -> None:
    results = {BOTH: SideBySide(failed={LOAD: "no nats-server"})}
    path = tmp_path / "performance.md"
    path.write_text("# P\n<!-- figures begin -->\nold\n<!-- figures end -->\ntail\n")
    publish(path, table(GOALS, results, with_goals=False))
    text = path.read_text()
    assert text.count("not measured: ") == len(GOALS)
    assert "not measured: no nats-server" in text
    assert "old" not in text
    assert not {"≥", "goal", "result"} & set(text.split())
    assert text.endswith("tail\n")


def test_every_goal_names_a_load_and_brokers() -> None:
    for goal in GOALS:
        assert goal.load in LOADS
        assert set(goal.brokers) <= set(BROKERS)


def test_a_broker_that_does_not_start_is_named(tmp_path: Path) -> None:
    def absent(home: Path) -> None:
        raise Unavailable("not on this machine")

    found = side_by_side({"x": absent}, [LOAD], rounds=1, seconds=0.2)
    assert found.failed == {LOAD: "not on this machine"}


def test_pure_python_means_that_nothing_compiled_is_found() -> None:
    asks = "import broker.log.compiled as a, broker.store.dispatch as b; print(a.make_run, b.COMPILED)"
    line = [sys.executable, "-c", asks]
    declared = subprocess.run(
        line, env={**os.environ, "PYTHONPATH": str(PURE)}, capture_output=True, text=True, check=True
    )
    assert declared.stdout == "None False\n"


@pytest.mark.long
def test_a_cluster_is_measured() -> None:
    loads = ["100 B, 256 in flight", "pull 32 × 1 KiB", "library, 1 KiB, 256 in flight"]
    loads += ["mq.send, 64 asyncio tasks", "1 KiB, 200 connections, one in flight each"]
    found = side_by_side({"trimq": opener()}, loads, rounds=1, seconds=0.5)
    assert found.failed == {}
    for load in loads:
        for each in found.rounds[load][0]:
            assert each.per_second > 10
            assert 0 < each.p50_ms <= each.p99_ms
            assert each.nodes_cpu_ms > 0
