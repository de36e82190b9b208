"""A deterministic Trio scheduler with virtual time, and a trace for checking that two runs were identical.

**Determinism.** Trio shuffles each batch of runnable tasks. Two private switches make that shuffle a function of the
seed: one sorts the batch, and the other seeds the shuffle. Both are needed. A test runs the same seed in two processes
with different hash seeds, to detect a Trio release that removes these hooks.

**Speed.** Time advances only when no task is runnable (`VirtualClock`), so simulated code must not use threads, sockets
or files. Disk and network events and every `trio.sleep` are entries in the clock's own heap, instead of cancel scopes
with deadlines. The kernel is almost never polled, and instruments are disabled. This is twice as fast as
`trio.testing.MockClock`, and tasks cannot observe the difference.

**Hosts.** A task belongs to the host named by `HOST` in the context that started it. The tasks of a paused host do not
run. As with SIGSTOP, their wakeups take effect when the host resumes. A host's clock may run fast or slow, which
affects its sleeps and its Raft timers.
"""

from __future__ import annotations

import gc
import hashlib
import heapq
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

import anyio.to_thread
import sniffio
import trio
import trio._core._run as trio_run  # private API, used only in this module

import raft.node

__all__ = ["HOST", "THREADS_IN_PLACE", "Trace", "VirtualClock", "drop_shields", "run_deterministic", "wait_s"]

HOST: ContextVar[str] = ContextVar("HOST", default="")
"""The host that a task runs on. Tasks with the default, "", are never paused."""
THREADS_IN_PLACE: ContextVar[bool] = ContextVar("THREADS_IN_PLACE", default=False)
"""Whether a function that is passed to AnyIO's worker threads runs in its task instead, while time stands still."""


class Trace:
    """A running digest of all observable events, in order. If given, `keep` is called with each line."""

    def __init__(self, keep: Callable[[str], object] | None = None) -> None:
        self._hash = hashlib.sha256()
        self._keep = keep
        self.count = 0

    def __call__(self, *parts: object) -> None:
        line = f"{trio.current_time():.9f} {' '.join(map(str, parts))}\n"
        self._hash.update(line.encode())
        self.count += 1
        if self._keep is not None:
            self._keep(line)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()


class _RunQueue(deque[Any]):
    """Trio's queue of runnable tasks, modified to hold back the tasks of paused hosts."""

    def __init__(self) -> None:
        super().__init__()
        self.paused: set[str] = set()  # never iterated, so hash order does not matter
        self._held: list[tuple[str, Any]] = []

    def append(self, task: Any) -> None:
        if self.paused:
            host = task.context.get(HOST, "")
            if host in self.paused:
                self._held.append((host, task))
                return
        super().append(task)

    def resume(self, host: str) -> None:
        self.paused.discard(host)
        held, self._held = self._held, []
        for where, task in held:
            if where == host:
                super().append(task)
            else:
                self._held.append((where, task))


class VirtualClock(trio.abc.Clock):
    """A clock that is frozen while any task is runnable, and then jumps to the next event."""

    def __init__(self) -> None:
        self.now = 0.0
        self.over = False
        self.rates: dict[str, float] = {}
        """Speed of each host's monotonic clock. The default is 1.0."""
        self.runq: _RunQueue = _RunQueue()
        self._heap: list[tuple[float, int, Callable[[], object]]] = []
        self._serial = 0

    def pause(self, host: str) -> None:
        """Stop scheduling the host's tasks until `resume` is called."""
        self.runq.paused.add(host)

    def resume(self, host: str) -> None:
        self.runq.resume(host)

    def runs_caller(self) -> bool:
        """Return whether the caller is a task of this run, and not of an asyncio loop inside one."""
        return _inside(self) and sniffio.current_async_library() == "trio"

    def rate(self) -> float:
        """Return the clock speed of the calling task's host."""
        return self.rates.get(HOST.get(), 1.0) if self.rates else 1.0

    def now_ms(self) -> int:
        """Return the monotonic time of the calling task's host, in milliseconds, for Raft."""
        return int(self.now * self.rate() * 1000)

    def at(self, when: float, call: Callable[[], object]) -> None:
        """Schedule `call` for time `when`. Calls with equal times run in the order they were scheduled."""
        self._serial += 1
        heapq.heappush(self._heap, (when, self._serial, call))

    @contextmanager
    def limit(self, seconds: float) -> Iterator[None]:
        """Like `trio.fail_after`, but without a deadline, which clients would use instead of their default timeout."""
        if not seconds >= 0:
            raise ValueError(f"the time limit must be non-negative, not {seconds}")
        with trio.CancelScope() as scope:
            if seconds < math.inf:
                self.at(self.now + seconds, scope.cancel)
            yield
        if scope.cancelled_caught:
            raise trio.TooSlowError(f"the run took more than {seconds:g} simulated seconds")

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance to the next event. Trio calls this only when no task is runnable."""
        heap = self._heap
        due = heap[0][0] if heap else math.inf
        if due > deadline:
            self.now = max(self.now, deadline)
            return 0.0
        if due == math.inf:
            if self.over:
                return math.inf  # Trio's shutdown uses a real pipe
            raise RuntimeError("deadlock: every task is blocked and no event is scheduled")
        self.now = now = max(self.now, due)
        while heap and heap[0][0] <= now:
            heapq.heappop(heap)[2]()
        return 0.0


async def wait_s(clock: VirtualClock, seconds: float) -> None:
    """Sleep uncancellably, like a blocking call in a thread."""
    task = trio.lowlevel.current_task()
    clock.at(clock.now + seconds, lambda: trio.lowlevel.reschedule(task))
    await trio.lowlevel.wait_task_rescheduled(_refuse_abort)


def _refuse_abort(_raise: object) -> trio.lowlevel.Abort:
    return trio.lowlevel.Abort.FAILED


def _inside(clock: VirtualClock) -> bool:
    """Return whether the caller is in the simulated run. Other threads may have their own event loops."""
    runner = getattr(trio_run.GLOBAL_RUN_CONTEXT, "runner", None)
    return runner is not None and runner.clock is clock


class _Randomness:
    """Replacement for Trio's random generator: seeded in the simulated run, unchanged elsewhere."""

    def __init__(self, clock: VirtualClock, seeded: random.Random, original: random.Random) -> None:
        self._clock = clock
        self._seeded = seeded
        self._original = original

    def __getattr__(self, name: str) -> Any:  # Any: any attribute of random.Random
        return getattr(self._seeded if _inside(self._clock) else self._original, name)


def _sleepers(clock: VirtualClock) -> dict[str, Any]:
    """Return replacements for `trio.current_time`, `trio.sleep` and `trio.sleep_until` that use the clock's heap.

    Outside the simulated run, they call the originals.
    """
    their_time, their_sleep, their_sleep_until = trio.current_time, trio.sleep, trio.sleep_until

    def current_time() -> float:
        return clock.now if _inside(clock) else their_time()

    async def sleep_until(deadline: float) -> None:
        if not _inside(clock):
            await their_sleep_until(deadline)
            return
        task = trio.lowlevel.current_task()
        waits = True

        def wake() -> None:
            if waits:
                trio.lowlevel.reschedule(task)

        def abort(_raise: object) -> trio.lowlevel.Abort:
            nonlocal waits
            waits = False
            return trio.lowlevel.Abort.SUCCEEDED

        if deadline < math.inf:
            clock.at(clock.now + (deadline - clock.now) / clock.rate() if clock.rates else deadline, wake)
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def sleep(seconds: float) -> None:
        if not _inside(clock):
            await their_sleep(seconds)
            return
        if seconds < 0 or math.isnan(seconds):
            raise ValueError(f"`seconds` must be non-negative, not {seconds}")
        if seconds == 0:
            await trio.lowlevel.checkpoint()
        else:
            await sleep_until(clock.now + seconds)

    return {"current_time": current_time, "sleep": sleep, "sleep_until": sleep_until}


def _threads(clock: VirtualClock) -> dict[str, Any]:
    """Return a replacement for `anyio.to_thread.run_sync` that honours `THREADS_IN_PLACE`."""
    their_run_sync = anyio.to_thread.run_sync

    async def run_sync(function: Callable[..., object], *arguments: object, **options: Any) -> object:
        if not (THREADS_IN_PLACE.get() and clock.runs_caller()):
            return await their_run_sync(function, *arguments, **options)
        await trio.lowlevel.checkpoint()
        library, sniffio.thread_local.name = sniffio.thread_local.name, None  # as in a thread, it may start a loop
        try:
            return copy_context().run(function, *arguments)
        finally:
            sniffio.thread_local.name = library

    return {"run_sync": run_sync}


def drop_shields(task: trio.lowlevel.Task, within: trio.CancelScope) -> None:
    """Let the cancellation of a scope that `task` is in reach the task and all its descendants."""
    status: trio_run.CancelStatus | None = task._cancel_status
    while status is not None and status._scope is not within:
        status._scope.shield = False
        status = status.parent
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            drop_shields(child, within)


class _NoPolling:
    """Wrapper that skips most polls of Trio's I/O manager. The remaining ones pick up signals such as Ctrl-C."""

    EVERY = 4096

    def __init__(self, real: Any) -> None:  # Any: private to Trio
        self._real = real
        self._calls = 0

    def get_events(self, timeout: float) -> Any:
        self._calls += 1
        if self._calls % self.EVERY:
            return ()
        return self._real.get_events(0)

    def process_events(self, events: Any) -> None:
        if events:
            self._real.process_events(events)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)


@contextmanager
def _patched(seed: int, clock: VirtualClock) -> Iterator[None]:
    patches: list[tuple[dict[str, Any], dict[str, Any]]] = [
        (
            vars(trio_run),
            {
                "_ALLOW_DETERMINISTIC_SCHEDULING": True,
                "_r": _Randomness(clock, random.Random(f"{seed}/scheduling"), vars(trio_run)["_r"]),
            },
        ),
        (vars(trio), _sleepers(clock)),
        (vars(anyio.to_thread), _threads(clock)),
    ]
    saved = [(where, {name: where[name] for name in names}) for where, names in patches]
    for where, names in patches:
        where.update(names)
    now_ms = vars(raft.node.RaftNode)["now_ms"]
    their_ms = raft.node.RaftNode.now_ms
    raft.node.RaftNode.now_ms = staticmethod(  # type: ignore[method-assign]
        lambda: clock.now_ms() if _inside(clock) else their_ms()
    )
    collecting = gc.isenabled()
    gc.collect()
    gc.disable()  # otherwise the timing of finalisers would depend on earlier runs
    try:
        yield
    finally:
        if collecting:
            gc.enable()
        raft.node.RaftNode.now_ms = now_ms  # type: ignore[method-assign]
        for where, names in saved:
            where.update(names)


def run_deterministic(main: Callable[[VirtualClock], Awaitable[None]], seed: int) -> None:
    """Run `main` deterministically, with a new virtual clock that starts at 0."""
    clock = VirtualClock()

    async def run() -> None:
        runner = trio_run.GLOBAL_RUN_CONTEXT.runner
        clock.runq.extend(runner.runq)
        runner.runq = clock.runq
        runner.instruments = {}  # type: ignore[assignment]  # a plain dict is faster: checked five times per step
        polling = runner.io_manager
        runner.io_manager = _NoPolling(polling)  # type: ignore[assignment]
        try:
            await main(clock)
        finally:
            runner.io_manager = polling
            clock.over = True

    with _patched(seed, clock):
        trio.run(run, clock=clock)
