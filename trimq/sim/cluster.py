"""The simulated cluster: a name server, broker nodes that crash and restart, their disks, and a host for clients.

When a node is killed, its disk and network start failing its calls *before* its tasks are cancelled. Unlike a real
crash, a simulated one runs `finally` blocks, and they must not be able to save anything. After each restart, the node
rebuilds all its objects from the disk.

A simulated disk is the in-memory file system, driven by the simulation's clock. It exposes its synced content, so that
the simulation's checks can verify durability without trusting the replicas (see docs/internals/simulation.md).
"""

from __future__ import annotations

import functools
import inspect
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, TypeVar

import trio

from broker.config import BrokerConfig, Peer, Strategy
from broker.env import Env
from broker.process import Broker, StartError, open_broker
from broker.replica import Replica
from broker.store.fs import File, FileSystem
from broker.store.fs_memory import MemoryFileSystem
from broker.store.segment import HEADER_BLOCK_BYTES, LOG_DIR, segment_path
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from raft.hard_state import BLOCK_BYTES, FILE_BYTES, Peers, StoredState, _decode
from trimq.client.client import SIMULATED_HOST, Client, open_client
from trimq.client.model import Message
from trimq.errors import first_cause
from trimq.message.ids import ID_SOURCE, IdSource
from trimq.sim.deterministic import HOST, Trace, VirtualClock, run_deterministic, wait_s
from trimq.sim.handlers import DeliveryRun, Handler
from trimq.sim.net import HostNetwork, SimNetwork
from trimq.sim.process import ClientHost, SimProcess

__all__ = [
    "CLIENT_IP",
    "NAMESRV",
    "SimClock",
    "SimDisk",
    "SimNode",
    "SimSettings",
    "Simulation",
    "run_simulation",
    "simulate",
]

T = TypeVar("T")

HARD_STATE = "hard-state"
_CRC_AT = 60
"""Offset of the CRC in a log entry's header (docs/internals/protocol.md)."""


class SimDisk(MemoryFileSystem):
    """An in-memory disk whose operations take simulated time."""

    def __init__(
        self, clock: VirtualClock, rng: random.Random, *, latency_s: float, jitter_s: float, segment_bytes: int
    ) -> None:
        super().__init__(rng, latency_s=latency_s, jitter_s=jitter_s)
        self.corrupted = False
        """Whether `corrupt` has flipped a bit, so that the content may differ from what was acknowledged."""
        self._clock = clock
        self._segment_bytes = segment_bytes

    async def open(self, path: str, *, create: bool = False) -> File:
        inode = self._names.get(path)
        if inode is not None and inode.failures and self.rng.random() < 0.3:
            inode.evict()  # the page cache evicts the pages that a failed fsync marked clean
        return await super().open(path, create=create)

    async def _take(self, seconds: float, *, shielded: bool) -> None:
        if shielded and seconds:
            await wait_s(self._clock, seconds)
        else:
            await super()._take(seconds, shielded=shielded)

    # -- durable state: what would survive a power loss ---------------------------------------------------------------

    def _durable(self, path: str) -> bytearray | None:
        inode = self._durable_names.get(path)
        return None if inode is None else inode.synced

    def hard_state(self) -> StoredState:
        """Return the term and vote that would survive a power loss now."""
        return self._hard()[0]

    def starts_of(self, node: str) -> int:
        """Return the start count of another member's store, as it would be read from this disk after a power loss."""
        return self._hard()[1].get(node, ("", 0, 0))[1]

    def _hard(self) -> tuple[StoredState, Peers]:
        content = self._durable(HARD_STATE) or b""
        found = [_decode(bytes(content[at : at + BLOCK_BYTES])) for at in range(0, FILE_BYTES, BLOCK_BYTES)]
        newest = max((each for each in found if each is not None), key=lambda each: each[0], default=None)
        return (StoredState(), {}) if newest is None else newest[1:]

    def holds(self, start: int, end: int, crc: int) -> bool:
        """Return whether the entry with this header CRC is durable at [start, end) of the log."""
        for at, content, inside in self._chunks(start, end):
            header = content[inside + _CRC_AT : inside + _CRC_AT + 4]
            return at == start and int.from_bytes(header, "big") == crc and self.holds_bytes(start, end)
        return False

    def holds_bytes(self, start: int, end: int) -> bool:
        """Return whether the bytes now readable at [start, end) of the log would survive a power loss."""
        for at, content, inside in self._chunks(start, end):
            size = min(end, at + self._segment_bytes - at % self._segment_bytes) - at
            now = self._names.get(segment_path(at - at % self._segment_bytes))
            if now is None or now.now[inside : inside + size] != content[inside : inside + size]:
                return False
        return True

    def _chunks(self, start: int, end: int) -> Iterator[tuple[int, bytearray, int]]:
        at = start
        while at < end:
            base = at - at % self._segment_bytes
            content = self._durable(segment_path(base))
            inside = HEADER_BLOCK_BYTES + at - base
            yield at, bytearray() if content is None else content, inside
            at = base + self._segment_bytes

    # -- damage -------------------------------------------------------------------------------------------------------

    def corrupt(self, rng: random.Random) -> str:
        """Flip one random bit in a file, usually in the written part of the log.

        Returns the location as `path@offset`, or "" if the disk has no data.
        """
        files = [path for path in self.paths() if self._names[path].now]
        logs = [path for path in files if path.startswith(LOG_DIR + "/") and not path.endswith(".new")]
        path = rng.choice(logs if logs and rng.random() < 0.7 else files or [""])
        if not path:
            return ""
        content = self._names[path].now
        written = len(content.rstrip(b"\0")) or 1
        at = rng.randrange(written)
        self.flip(path, at, 1 << rng.randrange(8))
        self.corrupted = True
        return f"{path}@{at}"

    rot = corrupt  # earlier name

    def wipe(self) -> None:
        """Delete everything, as if the disk had been replaced."""
        for path in [*self._names, *self._durable_names]:
            self.remove(path)
        self._dirs = {""}
        self._durable_dirs = {""}
        self._pending_names = []


START_MS = 1_700_000_000_000
NAMESRV_IP = "10.0.1.1"
NAMESRV_PORT = 9876
NAMESRV = f"{NAMESRV_IP}:{NAMESRV_PORT}"
"""The address of the first name server."""
CLIENT_IP = "10.0.2.1"
PEER_PORT = 40911
CLIENT_PORT = 10911
DIES_WITHIN_S = 60.0
"""Time limit for the tasks of a killed process to exit."""
READY_WITHIN_S = 60.0
BROKER = BrokerConfig()
"""The default broker configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SimSettings:
    """Size and timing of a simulated cluster. All times are simulated time.

    For example:

        @simulate(seeds=1, settings=SimSettings(nodes=5, latency_ms=5))
        async def test_five_nodes(sim):
            assert len(sim.nodes) == 5
    """

    nodes: int = 3
    groups: int = 1
    name_servers: int = 1
    latency_ms: float = 0.5
    jitter_ms: float = 0.5
    disk_ms: float = 0.5
    disk_jitter_ms: float = 0.5
    drift: tuple[float, ...] = ()
    """Rate error of each node's wall clock: 0.01 is 1% fast."""
    rates: tuple[float, ...] = ()
    """Speed of each node's monotonic clock: 1.0 is exact."""
    beat_ms: int = BROKER.heartbeat_ms
    election_ms: int = BROKER.election_ms
    segment_bytes: int = 256 << 10
    retention_s: int = 0
    """Message retention in seconds. 0 leaves it to the broker's default."""
    broker: Mapping[str, Any] = field(default_factory=dict)
    """Extra `BrokerConfig` fields for every broker, such as `{"delay_levels_ms": (500, 1000)}`."""


class SimClock:
    """A wall clock that can drift and jump. No code may assume that it agrees with another clock."""

    def __init__(self, drift: float = 0.0) -> None:
        self.jump_ms = 0
        self._rate = 1000 * (1 + drift)

    def wall_ms(self) -> int:
        return START_MS + self.jump_ms + int(trio.current_time() * self._rate)


class SimNode:
    """A simulated machine. It runs one broker process, which hosts a replica of every replica group."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.number = number
        self.name = f"n{number}"
        self.ip = f"10.0.0.{number + 1}"
        self.lives = 0
        """Number of times the process has been started."""
        self.boots = 1
        """Number of times the machine has booted."""
        settings = sim.settings
        self.clock = SimClock(settings.drift[number] if settings.drift else 0.0)
        self.broker: Broker | None = None
        self.up = False
        self.stopping = False
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._down = trio.Event()
        self._down.set()
        self.disks = {
            group: SimDisk(
                sim.clock,
                random.Random(f"{sim.seed}/{self.name}/{group}/disk"),
                latency_s=settings.disk_ms / 1000,
                jitter_s=settings.disk_jitter_ms / 1000,
                segment_bytes=settings.segment_bytes,
            )
            for group in sim.groups
        }

    def replicas(self) -> list[Replica]:
        """Return the replicas now running on this machine."""
        if not self.up or self.stopping or self.broker is None:
            return []
        return list(self.broker.replicas)

    async def start(self) -> None:
        """Start the broker process, unless it is already running.

        Waits for the previous process to exit, but not for the new broker to be ready.
        """
        if not self.up:
            await self._down.wait()  # another task may start the node meanwhile
        if self.up:
            return
        self.up = True
        self._down = trio.Event()
        self.lives += 1
        self._ended = trio.Event()
        self._scope = trio.CancelScope()
        network = self.sim.net.boot(self.ip)
        self.sim.nursery.start_soon(self._run, network)

    async def kill(self, *, power: bool = False) -> None:
        """Kill the broker process. The page cache survives, unless `power` is true.

        With `power`, the machine loses power: unsynced writes may be lost, and peers see silence instead of a
        connection reset.
        """
        assert self.up
        self.up = False
        self.boots += power
        self.sim.dying(self)
        self.sim.clock.resume(self.name)  # SIGKILL also kills a stopped process
        self.sim.net.kill(self.ip, dark=power)
        for disk in self.disks.values():
            disk.off = True
        broker, self.broker = self.broker, None
        if broker is not None:
            broker.abort()
        self._scope.cancel()
        with trio.fail_after(DIES_WITHIN_S):
            await self._ended.wait()
        for disk in self.disks.values():
            disk.heal()
            if power:
                disk.crash()
            else:
                disk.process_died()
        self._down.set()

    async def stop(self) -> bool:
        """Shut down gracefully, as on SIGTERM: transfer leadership, flush and exit.

        Returns False if the broker was not running, or was killed during the shutdown.
        """
        if not self.up or self.stopping or self.broker is None:
            return False
        self.stopping = True
        incarnation, ended = self.lives, self._ended
        self._scope.cancel()
        await ended.wait()
        self.stopping = False
        if self.lives != incarnation or not self.up:
            return False
        self._process_ended()
        return True

    def pause(self) -> None:
        """Freeze the process, as SIGSTOP does. Its connections stay open."""
        self.sim.clock.pause(self.name)

    def resume(self) -> None:
        """Resume a paused process, as SIGCONT does."""
        self.sim.clock.resume(self.name)

    def _process_ended(self) -> None:
        self.up = False
        self.broker = None
        self.sim.net.kill(self.ip, dark=False)
        for disk in self.disks.values():
            disk.process_died()
        self._down.set()

    async def _run(self, network: HostNetwork) -> None:
        sim = self.sim
        HOST.set(self.name)
        env = Env(
            clock=self.clock,
            network=network,
            open_fs=self._open_fs,
            seed=f"{sim.seed}/{self.name}/{self.lives}",
            pid=1,
            boot_id=f"{self.name}/{self.boots}",
        )
        try:
            with self._scope:
                async with open_broker(self.configs(), env) as broker:
                    self.broker = broker
                    await trio.sleep_forever()
        except Exception as error:
            if not self.up:
                return  # errors in a killed process are expected
            if not _is_start_error(error):
                sim.failures.append(f"{self.name}: {_text(error)}")
                raise
            sim.trace("process ended", self.name, _text(error))
            self._process_ended()
            sim.nursery.start_soon(self._restart)
        finally:
            self._ended.set()

    async def _restart(self) -> None:
        """Restart a process that failed to start, as a service manager would."""
        await trio.sleep(1.0)
        await self.start()

    @asynccontextmanager
    async def _open_fs(self, root: str) -> AsyncIterator[FileSystem]:
        disk = self.disks[root]
        async with trio.open_nursery() as write_nursery:
            disk.write_nursery = write_nursery
            try:
                yield disk
            finally:
                disk.write_nursery = None

    def configs(self) -> list[BrokerConfig]:
        """Return the configurations with which its process starts."""
        return [self.config(group) for group in self.sim.groups]

    def config(self, group: str) -> BrokerConfig:
        """Return the configuration of this node's replica of `group`."""
        at = self.sim.groups.index(group)
        settings = self.sim.settings
        nodes = range(settings.nodes)
        config = partial(
            BrokerConfig,
            strategy=Strategy.RAFT,
            dleger=True,
            broker_name=group,
            peers=tuple(Peer(f"n{n}", f"10.0.0.{n + 1}", PEER_PORT) for n in nodes),
            self_id=self.name,
            preferred_leader=f"n{at % settings.nodes}",
            listen_port=CLIENT_PORT + 20 * at,
            bind_address=self.ip,
            broker_ip=self.ip,
            namesrv=self.sim.name_servers,
            store_dir=group,
            segment_bytes=settings.segment_bytes,
            reserved_s=settings.retention_s,
            heartbeat_ms=settings.beat_ms,
            election_ms=settings.election_ms,
            metrics_port=-1,
        )
        return config(**settings.broker)


class Simulation:
    """The cluster, network and clock of one simulated run. `simulate` passes it to a test, as does `run_simulation`.

    For example:

        @simulate(seeds=1)
        async def test_sends_go_on_without_the_leader(sim):
            async with sim.client() as mq:
                sim.isolate(sim.leader("broker-a"))
                await mq.send("orders", "a lamp")
    """

    def __init__(
        self, clock: VirtualClock, trace: Trace, nursery: trio.Nursery, seed: object, settings: SimSettings
    ) -> None:
        self.clock, self.trace, self.nursery, self.seed, self.settings = clock, trace, nursery, seed, settings
        self.rng = random.Random(f"{seed}/scenario")
        """Seeded randomness for the scenario."""
        self.groups = [f"broker-{chr(ord('a') + n)}" for n in range(settings.groups)]
        self.net = SimNetwork(
            clock,
            random.Random(f"{seed}/net"),
            trace,
            latency_ms=settings.latency_ms,
            jitter_ms=settings.jitter_ms,
        )
        self.nodes = [SimNode(self, n) for n in range(settings.nodes)]
        self.processes: list[SimProcess[Any]] = []
        """The application's processes, including those that have exited."""
        self.failures: list[str] = []
        rates = settings.rates or (1.0,) * settings.nodes
        clock.rates.update({node.name: rate for node, rate in zip(self.nodes, rates, strict=True) if rate != 1.0})
        self._clients: HostNetwork | None = None
        self._client_count = 0
        self.name_server_ips = [f"10.0.1.{n + 1}" for n in range(settings.name_servers)]
        self.name_servers = tuple(f"{ip}:{NAMESRV_PORT}" for ip in self.name_server_ips)
        self._name_server_scopes: dict[str, trio.CancelScope] = {}

    async def start(self) -> None:
        """Boot the name servers and all nodes."""
        for ip in self.name_server_ips:
            await self.nursery.start(self._serve_names, ip)
        for node in self.nodes:
            await node.start()

    async def _serve_names(self, ip: str, task_status: trio.TaskStatus[int]) -> None:
        with trio.CancelScope() as self._name_server_scopes[ip]:
            await serve_namesrv(NamesrvConfig(bind_address=ip), self.net.boot(ip), task_status=task_status)

    async def restart_name_server(self, number: int = 0) -> None:
        """Kill a name server, and start it again with empty tables."""
        ip = self.name_server_ips[number]
        self.net.kill(ip, dark=False)
        self._name_server_scopes[ip].cancel()
        await trio.sleep(0.2)
        await self.nursery.start(self._serve_names, ip)

    def dying(self, node: SimNode) -> None:
        """Hook called when a node is killed, before any of its state changes. Does nothing by default."""

    def clients(self) -> HostNetwork:
        """Return the network of the clients' host, which never fails."""
        if self._clients is None:
            self._clients = self.net.boot(CLIENT_IP)
        return self._clients

    def client(self, *, default_timeout: float = 10.0) -> AbstractAsyncContextManager[Client]:
        """Open a client of the simulated cluster, like `trimq.connect`. All such clients share one host."""
        number = self._client_count
        self._client_count += 1
        return open_client(
            self.name_servers,
            self.clients(),
            SimClock(),
            random.Random(f"{self.seed}/client/{number}"),
            client_id=f"sim-{number}",
            default_timeout=default_timeout,
        )

    def worker(self, number: int) -> tuple[str, AbstractAsyncContextManager[Client]]:
        """Boot a separate host that can be killed, and return its address and a client on it."""
        host = f"10.0.3.{number}"
        rng = random.Random(f"{self.seed}/worker/{number}")
        return host, open_client(self.name_servers, self.net.boot(host), SimClock(), rng, client_id=f"worker-{number}")

    async def spawn(self, block: Callable[[], AbstractAsyncContextManager[T]]) -> SimProcess[T]:
        """Start a process that stays in `async with block()` until it is stopped or killed, as in `spawn(app.open)`.

        Returns once the block has been entered, or raises its error. The process has a host of its own, from which
        `trimq.connect` and an `App` connect. Plain `def` handlers run in place, so they cannot use the blocking API.
        """
        subnet, number = divmod(len(self.processes), 250)
        ip = f"10.1.{subnet}.{number + 1}"
        self.net.copy_partitions(CLIENT_IP, to=ip)
        process = SimProcess[T](self._client_host(self.net.boot(ip)), self.net, self.nursery)
        self.processes.append(process)
        await self.nursery.start(process._run, block)
        return process

    def _client_host(self, network: HostNetwork) -> ClientHost:
        return ClientHost(network, self.name_servers, self.clock, SimClock(), self.seed)

    def leader(self, group: str) -> SimNode | None:
        """Return the node that is the ready leader of `group` in the highest term, or None."""
        found: list[tuple[int, SimNode]] = []
        for node in self.nodes:
            for replica in node.replicas():
                if replica.config.broker_name == group and replica.ready:
                    found.append((replica.replicator.status().term, node))
        return max(found, key=lambda pair: pair[0])[1] if found else None

    def replica(self, node: SimNode, group: str) -> Replica | None:
        return next((r for r in node.replicas() if r.config.broker_name == group), None)

    async def until(self, holds: Callable[[], bool], seconds: float) -> bool:
        """Poll until `holds()` is true. Return False if it is still false after `seconds`."""
        deadline = trio.current_time() + seconds
        while not holds():
            if trio.current_time() >= deadline:
                return False
            await trio.sleep(0.1)
        return True

    async def deliver(
        self,
        messages: Sequence[Message],
        handler: Handler,
        *,
        loop: Literal["trio", "asyncio"] = "trio",
        concurrency: int = 20,
    ) -> None:
        """Send `messages` and deliver them to `handler`, while workers crash and a leader loses power.

            @simulate(seeds=1)
            async def test_each_order_is_billed_once(sim):
                billed = {}

                async def bill(message):
                    billed[message.keys[0]] = int(message.body)

                await sim.deliver([trimq.Message.of("orders", "30", keys=["42"])], bill)
                assert billed == {"42": 30}

        `handler` gets a `trimq.Received`; to test a task, pass a function that calls it.

        Returns when every message has been handled and acknowledged. At least one message is handled to completion
        *twice*.

        With `loop="asyncio"`, the handler runs under asyncio, one message at a time. Simulated time is frozen
        meanwhile, so the handler may use real databases and files.

        If the handler raises three times for the same message, its exception propagates.
        """
        await DeliveryRun(self, messages, handler, loop=loop, concurrency=concurrency).run()

    def isolate(self, node: SimNode, *, from_clients: bool = True) -> None:
        """Partition `node` from the other nodes and, by default, from the clients, until `heal` is called."""
        others = [other.ip for other in self.nodes if other is not node]
        if from_clients:
            others += [CLIENT_IP, *(process.ip for process in self.processes)]
        for other in others:
            self.net.partition(node.ip, other)
            self.net.partition(other, node.ip)

    async def heal(self) -> None:
        """Clear all network and disk faults, resume paused nodes and processes, and restart killed nodes."""
        self.net.heal()
        for process in self.processes:
            process.resume()
        for node in self.nodes:
            node.resume()
            for disk in node.disks.values():
                disk.heal()
        for node in self.nodes:
            await node.start()


def run_simulation(
    scenario: Callable[[Simulation], Awaitable[None]],
    *,
    seed: int,
    settings: SimSettings | None = None,
    limit_s: float = 3600.0,
    keep: Callable[[str], object] | None = None,
) -> str:
    """Start a simulated cluster, wait until it is ready, and run `scenario` in it.

    Args:
        seed: Determines the whole run.
        limit_s: Simulated seconds after which `trio.TooSlowError` is raised.
        keep: Called with each line of the trace.

    Returns the digest of the trace, which is equal for identical runs. An exception from the scenario is raised in an
    exception group, as from any nursery.
    """
    trace = Trace(keep)

    async def main(clock: VirtualClock) -> None:
        ID_SOURCE.set(IdSource(random.Random(f"{seed}/ids"), SimClock()))  # set here, so that every task inherits it
        with clock.limit(limit_s):
            async with trio.open_nursery() as nursery:
                sim = Simulation(clock, trace, nursery, seed, settings or SimSettings())
                await sim.start()
                if not await sim.until(partial(_all_lead, sim), READY_WITHIN_S):
                    raise trio.TooSlowError("the cluster did not become ready")
                SIMULATED_HOST.set(sim._client_host(sim.clients()))
                try:
                    await scenario(sim)
                finally:  # a paused process could not be cancelled
                    for node in sim.nodes:
                        node.resume()
                    for process in sim.processes:
                        process._kill(power=False)
                nursery.cancel_scope.cancel()

    run_deterministic(main, seed)
    return trace.digest


def _all_lead(sim: Simulation) -> bool:
    return all(sim.leader(group) is not None for group in sim.groups)


def _is_start_error(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(_is_start_error(each) for each in error.exceptions)
    return isinstance(error, StartError)


def _text(error: BaseException) -> str:
    error = first_cause(error)
    return f"{type(error).__name__}: {error}"


def simulate(
    seeds: int = 20, *, first_seed: int = 0, settings: SimSettings | None = None
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Turn an async function into a test that runs once per seed, each time in a new simulation.

        @simulate(seeds=2)
        async def test_a_job_survives_its_leader(sim):
            await sim.spawn(app.open)
            async with app.sending():
                job = await bill.send(42, Decimal(30))
                await sim.leader("broker-a").kill(power=True)
                assert await job.result() == Invoice(order_id=42, total=30)

    The function's first argument is the `Simulation`. Any others are pytest fixtures, shared by all seeds. A failure
    carries a note with its seed.
    """

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(*args: Any, **fixtures: Any) -> None:  # Any: the test's own parameters
            for seed in range(first_seed, first_seed + seeds):
                try:
                    run_simulation(lambda sim: test(*args, sim, **fixtures), seed=seed, settings=settings)
                except BaseException as error:
                    found = _only(error)
                    found.add_note(f"seed {seed}; to run it alone: @simulate(seeds=1, first_seed={seed})")
                    raise found from None

        signature = inspect.signature(test)
        simulated = next(name for name in signature.parameters if name != "self")
        rest = [each for name, each in signature.parameters.items() if name != simulated]
        run.__signature__ = signature.replace(parameters=rest)  # type: ignore[attr-defined]  # pytest finds fixtures here
        del run.__wrapped__
        return run

    return decorate


def _only(error: BaseException) -> BaseException:
    """Unwrap exception groups that contain a single exception."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
