"""The benchmark loads, and the harness that applies each load to several brokers in turn."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from bench import consume, delivery, java_client, tasks
from bench.peers.base import Open, Peer, Unavailable, fill_backlog
from bench.thin import Refused, drive, drive_connections
from trimq.errors import TrimqError
from trimq.testing.local_cluster import ClusterError

__all__ = ["LOADS", "ROOT", "Figure", "Load", "SideBySide", "cpu_s", "side_by_side", "take"]

ROOT = Path(__file__).resolve().parents[1]
_PULLED = 50_000
_RECEIVED = 60_000
"""The backlog at the start of each `receive` run."""
_CLIENT_ENDS_S = 40.0
_TRIES = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """One workload.

    The kinds `library`, `delivery`, `pop` and `subscribe` use each broker's own Python client, `java` and `receive` use
    Apache's clients, and `celery` and `tasks` use task libraries. The other kinds use the thin client.
    """

    kind: str = "send"
    body_bytes: int = 1024
    window: int = 256
    batch: int = 1
    rate: float = 0.0
    """Messages per second, in an open loop. 0 means a closed loop with `window` messages in flight."""
    variant: str = ""
    """For `java`, see `Sends.java`. For `library`, any value makes trimq's client send as an application does.

    For `pop`, one of `consume.MODES`.
    """
    work_ms: float = 0.0
    """For `pop`, how long each of the `window` handlers waits."""

    @property
    def topic(self) -> str:
        return f"bench-{self.variant}"


LOADS: Mapping[str, Load] = {
    "mq.pop, 64 handlers": Load(kind="pop", window=64),
    "mq.pop in order per key, 64 handlers": Load(kind="pop", window=64, variant="key"),
    "mq.pop in order per queue, 64 handlers": Load(kind="pop", window=64, variant="queue"),
    "mq.lite, 64 handlers": Load(kind="pop", window=64, variant="lite"),
    "mq.pop in order per key, 256 handlers of 10 ms": Load(kind="pop", variant="key", work_ms=10),
    "mq.pop in order per queue, 256 handlers of 10 ms": Load(kind="pop", variant="queue", work_ms=10),
    "mq.subscribe, 64 handlers": Load(kind="subscribe", window=64),
    "mq.send, 64 asyncio tasks": Load(kind="library", window=64, variant="asyncio"),
    "Java, 64 threads": Load(kind="java", window=64, variant="plain"),
    "Java, 64 threads and a push consumer": Load(kind="java", window=64, variant="consumed"),
    "Java, 64 threads, Chinese tag": Load(kind="java", window=64, variant="chinese"),
    "Java, 64 threads, timer messages": Load(kind="java", window=64, variant="timer"),
    "Java, 64 threads, transactions": Load(kind="java", window=64, variant="transaction"),
    "Java gRPC, receive and acknowledge": Load(kind="receive", window=8),
    "Celery, empty tasks": Load(kind="celery", window=8),
    "Celery, one send at a time": Load(kind="celery", window=1),
    "empty tasks": Load(kind="tasks", window=64),
    "send to pop handler, 500 a second": Load(kind="delivery", rate=500),
    "1 KiB, 200 connections, one in flight each": Load(kind="connections", window=200),
    "1 KiB, 256 in flight": Load(),
    "one unreplicated node, two replica groups": Load(kind="groups"),
    "100 B, 256 in flight": Load(body_bytes=100),
    "1 KiB, one by one": Load(window=1),
    "batches of 32 × 100 B, 16 in flight": Load(body_bytes=100, window=16, batch=32),
    "pull 32 × 1 KiB": Load(kind="pull", window=2, batch=32),
    "library, 1 KiB, 256 in flight": Load(kind="library"),
    "library, 1,000 a second": Load(kind="library", rate=1_000),
    "library, 5,000 a second": Load(kind="library", rate=5_000),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    per_second: float
    p50_ms: float
    p99_ms: float
    cpu_ms: Mapping[str, float]
    """CPU time per message, by node."""
    client_cpu_ms: float = 0.0
    """The client's CPU time per message, or 0 if it is not measured."""

    @property
    def nodes_cpu_ms(self) -> float:
        return sum(self.cpu_ms.values())

    def __str__(self) -> str:
        nodes = " + ".join(f"{each * 1e3:,.0f}" for each in self.cpu_ms.values())
        times = f", p50 {self.p50_ms:.2f} ms, p99 {self.p99_ms:.2f} ms" if self.p99_ms else ""
        client = f", client {self.client_cpu_ms * 1e3:,.0f} µs" if self.client_cpu_ms else ""
        return f"{self.per_second:,.0f}/s{times}, CPU {nodes} µs per message{client}"


def take(peer: Peer, load: Load, seconds: float) -> Figure:
    """Run one load against one broker and return the result. Raise Refused or OSError if the run fails."""
    if load.kind == "library":
        arguments = _library_arguments(peer, load, seconds)
        before = cpu_s(peer)
        found = _run_client(arguments, seconds)
        spent = cpu_s(peer)
    elif load.kind == "delivery":
        words = ["bench.delivery", *peer.live(delivery.TOPIC), "--seconds", seconds, "--rate", load.rate]
        before = cpu_s(peer)
        found = _run_client(words, seconds)
        spent = cpu_s(peer)
    elif load.kind in ("celery", "tasks"):
        if peer.worker is None:
            library = ("celery", peer.celery_url()) if load.kind == "celery" else peer.tasks()
            peer.worker = peer.clients.enter_context(tasks.open_worker(*library))
        before = cpu_s(peer)
        found = {"p50_ms": 0.0, "p99_ms": 0.0} | _run_client([*peer.worker, load.window, seconds], seconds)
        spent = cpu_s(peer)
    elif load.kind == "java":
        namesrv = peer.namesrv(load.topic)
        if peer.java is None:
            peer.java = peer.clients.enter_context(java_client.open_java_client("Sends.java", namesrv))
        before = cpu_s(peer)
        found = peer.java((load.variant, load.topic, load.window, load.body_bytes), seconds)
        spent = cpu_s(peer)
    elif load.kind == "receive":
        fill_backlog("trimq", peer.namesrv(consume.TOPIC), _RECEIVED - peer.unconsumed)
        if peer.java is None:
            endpoint = "{}:{}".format(*peer.sends(1)[0])
            peer.java = peer.clients.enter_context(
                java_client.open_java_client("Receives.java", endpoint, consume.TOPIC)
            )
        before = cpu_s(peer)
        found = {"p50_ms": 0.0, "p99_ms": 0.0} | peer.java((load.window, _RECEIVED), seconds)
        spent = cpu_s(peer)
        peer.unconsumed = _RECEIVED - int(found["messages"])
    elif load.kind in ("pop", "subscribe"):
        mode = load.variant or "pop"
        words = ["bench.consume", load.kind, *peer.backlog(mode), "--seconds", seconds, "--mode", mode]
        words += ["--handlers", load.window, "--work-ms", load.work_ms]
        before = cpu_s(peer)
        found = {"p50_ms": 0.0, "p99_ms": 0.0} | _run_client(words, seconds)
        spent = cpu_s(peer)
    elif load.kind == "groups":
        targets, before = peer.group_sends(load.body_bytes), cpu_s(peer)
        with ProcessPoolExecutor(len(targets)) as clients:
            started = [clients.submit(drive, *each, window=load.window, seconds=seconds) for each in targets]
            runs = [each.result() for each in started]
        spent = cpu_s(peer)
        found = {
            "per_second": sum(run.per_second for run in runs),
            "p50_ms": max(run.p50_ms for run in runs),
            "p99_ms": max(run.p99_ms for run in runs),
            "messages": sum(run.all_messages for run in runs),
        }
    else:
        if load.kind == "pull":
            address, dialect = peer.pulls(load.body_bytes, batch=load.batch, messages=_PULLED)
            ends: dict[str, float] = {"messages": _PULLED}
        else:
            address, dialect = peer.sends(load.body_bytes, batch=load.batch)
            ends = {"seconds": seconds}
        before = cpu_s(peer)
        if load.kind == "connections":
            run = drive_connections(address, dialect, connections=load.window, seconds=seconds)
        else:
            run = drive(address, dialect, window=load.window, tls=peer.tls, **ends)  # type: ignore[arg-type]  # one of the two
        spent = cpu_s(peer)
        found = {
            "per_second": run.per_second, "p50_ms": run.p50_ms, "p99_ms": run.p99_ms, "messages": run.all_messages
        }  # fmt: skip
    if not found["per_second"]:
        raise Refused(f"no acknowledgement within {seconds:g} s")
    return Figure(
        per_second=found["per_second"],
        p50_ms=found["p50_ms"],
        p99_ms=found["p99_ms"],
        cpu_ms={node: (spent[node] - before[node]) * 1e3 / found["messages"] for node in before},
        client_cpu_ms=found.get("client_cpu_ms", 0.0),
    )


def cpu_s(peer: Peer) -> dict[str, float]:
    """Return the CPU time that each node has used so far."""
    found = {}
    for node, pid in peer.processes().items():
        times = psutil.Process(pid).cpu_times()
        found[node] = times.user + times.system
    return found


def _library_arguments(peer: Peer, load: Load, seconds: float) -> list[object]:
    client, address = peer.library()
    words: list[object] = [
        "--body",
        load.body_bytes,
        "--window",
        load.window,
        "--seconds",
        seconds,
        "--rate",
        load.rate,
    ]
    if load.variant and client == "trimq":
        address = peer.namesrv(load.topic)
        words += ["--topic", load.topic]
    return ["bench.library", client, address, *words]


def _run_client(words: Sequence[object], seconds: float) -> dict[str, float]:
    """Run a module in a subprocess, and return the JSON object that it prints."""
    line = [sys.executable, "-m", *map(str, words)]
    try:
        done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=seconds + _CLIENT_ENDS_S)
    except subprocess.TimeoutExpired:
        raise Refused(f"the client exceeded its run time by more than {_CLIENT_ENDS_S:g} s") from None
    if done.returncode != 0:
        raise Refused(f"the client failed: {' '.join(done.stderr.split())[-300:]}")
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


_FAILURES = (Unavailable, Refused, OSError, ClusterError, TrimqError, subprocess.SubprocessError, TimeoutError)


@dataclass(slots=True)
class SideBySide:
    """The results of brokers that ran at the same time."""

    about: list[str] = field(default_factory=list)
    rounds: dict[str, list[tuple[Figure, ...]]] = field(default_factory=dict)
    """For each load and round, the brokers' results in order. They were measured within seconds of each other."""
    failed: dict[str, str] = field(default_factory=dict)
    """The error of each load without results. If a broker did not start, all loads are listed."""


def side_by_side(brokers: Mapping[str, Open], loads: Sequence[str], *, rounds: int, seconds: float) -> SideBySide:
    """Start and warm up the brokers, then apply each load to each in turn, reversing the order every round."""
    found = SideBySide()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="trimq-bench-", ignore_cleanup_errors=True) as directory,
            ExitStack() as stack,
        ):
            peers = {
                name: stack.enter_context(opens(Path(directory) / str(at)))
                for at, (name, opens) in enumerate(brokers.items())
            }
            for peer in peers.values():
                stack.enter_context(peer.clients)
            found.about = [peer.about for peer in peers.values()]
            for at in range(rounds + 1):
                for load in loads:
                    if load not in found.failed:
                        _round(peers, load, at, seconds, found)
    except _FAILURES as why:
        found.failed |= dict.fromkeys((load for load in loads if load not in found.rounds), _error_text(why))
    return found


def _round(peers: Mapping[str, Peer], load: str, at: int, seconds: float, found: SideBySide) -> None:
    """Run round `at` of one load on every broker. Round 0 is the warm-up."""
    figures = {}
    for name in list(peers)[:: 1 if at % 2 else -1]:
        jit_s = java_client.WARM_UP_S if LOADS[load].kind in ("java", "receive") else 0
        warm_up_s = max(peers[name].warm_up_s, jit_s)
        warm = time.monotonic() + (0 if at else warm_up_s)
        failures = 0
        while name not in figures or time.monotonic() < warm:
            try:
                figures[name] = take(peers[name], LOADS[load], seconds)
                print(f"  {at or 'warm-up'}  {load}: {name} {figures[name]}", file=sys.stderr)
            except _FAILURES as why:
                print(f"  {at or 'warm-up'}  {load}: {name} {_error_text(why)}", file=sys.stderr)
                failures += 1
                if failures == _TRIES:
                    found.failed[load] = f"{name}: {_error_text(why)}"
                    found.rounds.pop(load, None)
                    return
    if at:
        found.rounds.setdefault(load, []).append(tuple(figures[name] for name in peers))


def _error_text(why: BaseException) -> str:
    return " ".join(str(why).split())[:300] or type(why).__name__
