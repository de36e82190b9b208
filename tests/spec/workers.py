"""Members that consume as applications do: with `run` or an `App`, concurrently, and several to a group."""

from __future__ import annotations

from functools import partial
from typing import Any

import trio

import trimq
from tests.spec.deployment import Deployment
from tests.spec.members import LibraryMember, raise_for
from tests.spec.model import LITE, PUSH, RACE_S, Model, Run, Subscription, Violation
from trimq.app import App

SHUTDOWN_S = 60
"""Longer than any handler takes."""
PROCESS_S = 6
"""The time limit of a worker that has one. Only handlers that hang exceed it."""


class Worker(LibraryMember):
    """A process whose handlers take time. The library extends their leases, and acknowledges in the background."""

    def __init__(
        self,
        deployment: Deployment,
        model: Model,
        sub: Subscription,
        host: str,
        *,
        concurrency: int,
        app: bool,
        time_limit: bool,
    ) -> None:
        super().__init__(deployment, model, sub, host)
        self.is_poisoned = False
        """Whether it runs a message that kills it."""
        self._concurrency = concurrency
        self._has_time_limit = time_limit and sub.mode not in LITE
        self._is_app = app and sub.mode not in LITE  # an App has no lite handlers
        self._stopping = trio.Event()
        self._runs: list[Run] = []

    async def leave(self) -> None:
        self._stopping.set()
        await self._ended.wait()

    async def crash(self) -> None:
        await super().crash()
        for run in self._runs:
            self._model.interrupt(run)

    def break_connections(self) -> None:
        sim = self._deployment.sim
        for node in sim.nodes:
            sim.net.reset(self._host, node.ip)

    def successor(self) -> Worker:
        """Return the process that replaces this one, on the same host."""
        options = {"concurrency": self._concurrency, "app": self._is_app, "time_limit": self._has_time_limit}
        return Worker(self._deployment, self._model, self._sub, self._host, **options)

    def _options(self) -> dict[str, Any]:
        options = super()._options()
        if self._has_time_limit:
            options["process_s"] = PROCESS_S
        return options

    async def _consume(self, task_status: trio.TaskStatus[None]) -> None:
        with self._scope:
            await (self._run_app if self._is_app else self._run_consumer)(task_status)

    def _connect(self) -> Any:
        return self._deployment.connect("worker", network=self._network, client_id=self._host)

    async def _run_consumer(self, task_status: trio.TaskStatus[None]) -> None:
        async with self._connect() as mq, self._open(mq) as self._consumer, trio.open_nursery() as nursery:
            await nursery.start(partial(self._consumer.run, self._work, concurrency=self._concurrency))
            task_status.started()
            await self._stopping.wait()
            self._consumer.stop()

    async def _run_app(self, task_status: trio.TaskStatus[None]) -> None:
        app = App(self._connect, shutdown_timeout=SHUTDOWN_S)  # `simulated_tools` calls the address to connect
        pop = self._sub.mode not in PUSH
        app.on(self._sub.source, concurrency=self._concurrency, pop=pop, **self._options())(self._work)
        async with app.open():
            (self._consumer,) = app._current_run().consumers
            task_status.started()
            await self._stopping.wait()

    async def _work(self, message: trimq.Received) -> None:
        try:
            action = await self._take_time(message)
        except Exception as error:  # the library would log it and retry the message
            self._deployment.sim.nursery.start_soon(_raise, error)
        else:
            raise_for(action, self._sub)

    async def _take_time(self, message: trimq.Received) -> str:
        await self._wait_while_stalled()
        if not message.body or self._crashed:  # a tombstone, or a crashed process whose tasks are still ending
            return "ack"
        text = message.properties.get("text", "")
        run = self._model.begin(self._sub.group, int(message.body), message.attempt, message.topic, message.tag, text)
        self._runs.append(run)
        if run.message.kills == self._sub.group:
            self.is_poisoned = True
            await trio.sleep_forever()
        if run.message.hangs and self._has_time_limit and self._model.will_fail(run):
            await self._hang(run)
        await trio.sleep(run.message.takes)
        return self._finish(run)

    def _finish(self, run: Run, *, timed_out: bool = False) -> str:
        if self._crashed:
            return "ack"
        self._runs.remove(run)
        return self._model.end(run, timed_out=timed_out)

    async def _hang(self, run: Run) -> None:
        """Block until the library cancels the handler, which it must do at the time limit."""
        due = trio.current_time() + PROCESS_S
        try:
            await trio.sleep_until(due + RACE_S)
        except trio.Cancelled:
            if trio.current_time() >= due - RACE_S:
                self._model.reached["time limits"] += 1
                self._finish(run, timed_out=True)
            raise
        raise Violation("time limit", f"{self._sub.group} did not stop the handler of {run.message}")


async def _raise(error: Exception) -> None:
    raise error
