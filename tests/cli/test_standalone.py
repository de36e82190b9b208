"""`trimq standalone` and the commands against it, as a newcomer uses them: real processes, real ports."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tests.broker.helpers.registration import NAMESRV, addresses, name_server
from tests.broker.support import World, open_local
from tests.cli.helpers.standalone import environment, standalone, trimq
from tests.support.ports import free_port
from trimq import blocking


@pytest.mark.slow
def test_send_consume_and_inspect(tmp_path: Path) -> None:
    with standalone(tmp_path) as namesrv:
        sent = json.loads(
            trimq(tmp_path, "send", "-n", namesrv, "orders", "one", "two", "-t", "paid", "-k", "k1", "--json")
        )
        assert [receipt["status"] for receipt in sent] == ["OK", "OK"]
        lines = trimq(tmp_path, "send", "-n", namesrv, "orders", "--json", stdin="three\nfour\nfive\n")
        assert json.loads(lines)["stored"] == 3
        read = trimq(tmp_path, "consume", "-n", namesrv, "orders", "--no-follow", "--json").splitlines()
        assert sorted(json.loads(line)["body"] for line in read) == ["five", "four", "one", "three", "two"]
        paid = trimq(tmp_path, "consume", "-n", namesrv, "orders", "-t", "paid", "--count", "2", "--json").splitlines()
        assert sorted(json.loads(line)["body"] for line in paid) == ["one", "two"]
        shared = trimq(
            tmp_path, "consume", "-n", namesrv, "orders", "-g", "g", "--from", "first", "--count", "5", "--json"
        )
        assert len(shared.splitlines()) == 5

        cluster = json.loads(trimq(tmp_path, "admin", "clusterList", "-n", namesrv, "--json"))
        assert [(row["id"], row["role"]) for row in cluster] == [(0, "leader")]
        topics = json.loads(trimq(tmp_path, "admin", "topicList", "-n", namesrv, "--json"))
        assert {row["topic"]: row["kind"] for row in topics}["orders"] == ""
        done = json.loads(
            trimq(tmp_path, "admin", "updateTopic", "-n", namesrv, "-t", "new", "-r", "3", "-w", "3", "--json")
        )
        assert [row["ok"] for row in done] == [True]
        route = json.loads(trimq(tmp_path, "admin", "topicRoute", "-n", namesrv, "-t", "new", "--json"))
        assert [queues["readQueueNums"] for queues in route["queueDatas"]] == [3]
        groups = json.loads(trimq(tmp_path, "admin", "consumerGroupList", "-n", namesrv, "--json"))
        assert "g" in [row["group"] for row in groups]
        progress = json.loads(trimq(tmp_path, "admin", "consumerProgress", "-n", namesrv, "-g", "g", "--json"))
        assert progress["behind"] == 0
        assert sum(queue["consumer_offset"] for queue in progress["queues"]) == 5


@pytest.mark.long
def test_bench_measures_what_it_sent(tmp_path: Path) -> None:
    with standalone(tmp_path) as namesrv:
        common = ("-n", namesrv, "--json")
        (late,) = json.loads(trimq(tmp_path, "bench", "latency", *common, "--rate", "50", "--seconds", "1"))
        assert late["missing"] == 0
        assert 35 <= late["messages"] <= 40
        assert 0 < late["p50_ms"] <= late["p99_ms"] <= late["max_ms"] < 20_000
        words = ("--messages", "1024", "--bytes", "100", "--consumers", "1", "--consumers", "2")
        read = json.loads(trimq(tmp_path, "bench", "consume", *common, *words))
        assert [(row["consumers"], row["messages"]) for row in read] == [(1, 1024), (2, 1024)]
        assert all(row["per_second"] > 10 for row in read)


@pytest.mark.slow
def test_messages_are_still_there_after_a_restart(tmp_path: Path) -> None:
    with standalone(tmp_path) as namesrv:
        trimq(tmp_path, "send", "-n", namesrv, "kept", "before")
    with standalone(tmp_path) as namesrv:
        trimq(tmp_path, "send", "-n", namesrv, "kept", "after")
        read = trimq(tmp_path, "consume", "-n", namesrv, "kept", "--no-follow", "--json").splitlines()
        assert sorted(json.loads(line)["body"] for line in read) == ["after", "before"]


@pytest.mark.long
def test_a_port_or_directory_in_use_gives_a_one_line_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        line = trimq(tmp_path, "standalone", "--dir", str(tmp_path / "a"), "--port", port, status=1)
        assert port in line
        assert "in use" in line
        assert "--port" in line
        line = trimq(
            tmp_path, "standalone", "--dir", str(tmp_path / "b"), "--port", "0", "--broker-port", port, status=1
        )
        assert port in line
    with standalone(tmp_path):
        line = trimq(tmp_path, "standalone", "--dir", str(tmp_path / "data"), "--port", "0", status=1)
        assert str(tmp_path / "data") in line


@pytest.mark.trio
async def test_a_start_waits_for_nothing_on_its_way_to_ready(autojump_clock: object) -> None:
    """Computation takes no time on this clock, so any elapsed time was spent waiting."""
    world = World()
    began = trio.current_time()
    async with name_server(world), open_local(world, namesrv=(NAMESRV,)):
        while not await addresses(world):  # noqa: ASYNC110  (remote)
            await trio.sleep(0.005)
        assert trio.current_time() - began < 0.1


def test_programs_in_other_languages_read_one_line(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "trimq.cli", "standalone", "--port", "0", "--memory", "--print-address"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment(tmp_path)) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        trimq(tmp_path, "send", "-n", address, "orders", "one")
        process.terminate()
        assert process.wait(20) == 0
        assert process.stdout.read() == ""
    assert not (tmp_path / ".trimq").exists(), "nothing is left"


def test_a_console_port_that_has_no_effect_is_warned_of(tmp_path: Path) -> None:
    options = ["--port", "0", "--memory", "--print-address", "--console-port", "0"]
    command = [sys.executable, "-m", "trimq.cli", "standalone", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, text=True, env=environment(tmp_path)) as process:
        process.stdout.readline()
        process.terminate()
        assert "--console-port has no effect" in process.communicate(timeout=20)[1]


@pytest.mark.slow
def test_it_finishes_starting_after_its_damaged_log_is_repaired(tmp_path: Path) -> None:
    port, trimq_command = free_port(), [sys.executable, "-m", "trimq.cli"]
    command = [*trimq_command, "standalone", "--dir", tmp_path, "--print-address", "--console-port=-1"]
    command += ["--port=0", f"--broker-port={port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        with blocking.connect(server.stdout.readline().strip(), default_timeout=60) as mq:
            for order in ("a lamp", "a chair", "a shelf"):
                mq.send("orders", order)
        server.kill()  # so that the next start reads the log
    with min((tmp_path / "store/commitlog").iterdir()).open("r+b") as segment:
        segment.seek(segment.read(1 << 20).index(b"lamp"))
        segment.write(b"desk")
    command[command.index("--port=0")] = f"--port={(namesrv_port := free_port())}"
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("give up the damage" in line for line in server.stderr)
            repair = [*trimq_command, "broker", "trust-log", "standalone", "n0", "--accept-loss"]
            subprocess.run([*repair, "-n", f"127.0.0.1:{namesrv_port}"], check=True)
            assert server.stdout.readline() == f"127.0.0.1:{namesrv_port}\n"
        finally:
            server.terminate()
