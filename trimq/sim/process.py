"""The application's side of a simulation: the hosts from which `trimq.connect` connects, and processes that can die."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Generic, TypeVar

import trio

from trimq.client.callbacks import failure_observers
from trimq.client.client import SIMULATED_HOST, Client, open_client
from trimq.client.runner import Isolation
from trimq.env import Clock
from trimq.sim.deterministic import HOST, THREADS_IN_PLACE, VirtualClock, drop_shields
from trimq.sim.net import HostNetwork, SimNetwork
from trimq.wire.signature import Credentials

__all__ = ["ClientHost", "SimProcess"]

T = TypeVar("T")


class ClientHost:
    """A simulated machine that runs clients. It implements `trimq.client.client.SimulatedHost`."""

    def __init__(
        self, network: HostNetwork, namesrv: Sequence[str], clock: VirtualClock, wall: Clock, seed: object
    ) -> None:
        self.ip = network.host
        self._network = network
        self._namesrv = namesrv
        self._clock = clock
        self._wall = wall
        self._seed = seed
        self._clients = 0
        self._isolation = Isolation()

    def runs_caller(self) -> bool:
        return self._clock.runs_caller()

    def open_client(
        self, *, client_id: str | None, default_timeout: float, trace: bool | str, credentials: Credentials | None
    ) -> AbstractAsyncContextManager[Client]:
        self._clients += 1
        name = f"{self.ip}@{self._clients}"
        return open_client(
            self._namesrv,
            self._network,
            self._wall,
            random.Random(f"{self._seed}/{name}"),
            client_id=client_id or name,
            default_timeout=default_timeout,
            trace=trace,
            credentials=credentials,
            isolation=lambda: self._isolation,
        )


class SimProcess(Generic[T]):
    """A process of the application, on a host of its own. `Simulation.spawn` creates it.

    For example:

        @simulate(seeds=1)
        async def test_a_job_waits_for_the_next_worker(sim):
            worker = await sim.spawn(app.open)
            await worker.kill()
            async with app.sending():
                job = await bill.send(42, Decimal(30))
                await sim.spawn(app.open)
                assert await job.result() == Invoice(order_id=42, total=30)
    """

    value: T
    """What its block has yielded."""

    def __init__(self, host: ClientHost, net: SimNetwork, nursery: trio.Nursery) -> None:
        self.ip = host.ip
        self.up = True
        """False once it has exited or was killed."""
        self._host = host
        self._net = net
        self._nursery = nursery
        self._task: trio.lowlevel.Task
        self._scope = trio.CancelScope()
        self._stopping = trio.Event()
        self._ended = trio.Event()

    async def stop(self) -> None:
        """Leave the block, as an `App` does at SIGTERM, and wait until the process has exited."""
        self._stopping.set()
        await self._ended.wait()

    async def kill(self, *, power: bool = False) -> None:
        """Kill the process, which then sends nothing more. A handler may kill its own.

        With `power`, the brokers see silence instead of a connection reset. The process's tasks are cancelled, so
        their `finally` blocks run, unlike in a real crash.
        """
        self._kill(power=power)
        await self._ended.wait()

    def _kill(self, *, power: bool) -> None:
        if self.up:
            self._exit(dark=power)
            self._scope.cancel()
            self._nursery.start_soon(self._end_without_grace)  # the caller may be one of its tasks
            self.resume()  # SIGKILL also kills a stopped process

    def pause(self) -> None:
        """Freeze the process, as SIGSTOP does. Its connections stay open."""
        if self.up:
            self._net.clock.pause(self.ip)

    def resume(self) -> None:
        """Resume a paused process, as SIGCONT does."""
        self._net.clock.resume(self.ip)

    async def _run(
        self, block: Callable[[], AbstractAsyncContextManager[T]], task_status: trio.TaskStatus[None]
    ) -> None:
        self._task = trio.lowlevel.current_task()
        HOST.set(self.ip)
        SIMULATED_HOST.set(self._host)
        THREADS_IN_PLACE.set(True)
        has_started = False
        failure_observers.append(self._fail_at_assertion)
        try:
            with self._scope:
                async with block() as self.value:
                    has_started = True
                    task_status.started()
                    await self._stopping.wait()
        except Exception:
            if self.up:  # errors in a killed process are expected
                raise
        finally:
            failure_observers.remove(self._fail_at_assertion)
            self._exit(dark=False)
            self._ended.set()
        if not has_started:  # a handler has killed it before its block was entered
            task_status.started()

    def _fail_at_assertion(self, _message_id: str, error: Exception | None) -> None:
        """A consumer would turn a handler's failed `assert` into a retry, and the test would pass."""

        async def fail(error: AssertionError) -> None:
            raise error

        if isinstance(error, AssertionError) and HOST.get() == self.ip and self.up:
            self._nursery.start_soon(fail, error)

    async def _end_without_grace(self) -> None:
        """A cancelled `App` would give its jobs time to finish, and its consumers time to commit."""
        with trio.CancelScope(shield=True):  # the simulation may be ending
            while not self._ended.is_set():
                drop_shields(self._task, within=self._scope)
                await trio.sleep(1e-6)

    def _exit(self, *, dark: bool) -> None:
        if self.up:
            self.up = False
            self._net.kill(self.ip, dark=dark)
