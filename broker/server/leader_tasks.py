"""Runs the background tasks that are active only while this replica is the ready leader.

One loop follows the replicator's role events. The tasks start when the replica becomes ready, and are cancelled before
the next role starts. A task does not need to check its role, because all its effects go through the admission, which
rejects writes unless the replica is the leader.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from broker.hooks import Component, Hook, background_task, leader_task, on_role_change, on_term_begin, on_term_end
from broker.log.requests import Refused
from broker.replication.base import GroupFailed, NotLeading, Overloaded, Replicator, RoleEvent
from broker.server.metrics import Counters
from broker.store.errors import StoreBroken

__all__ = ["LeaderTasks"]

log = logging.getLogger(__name__)

RESTART_S = 0.2
"""Delay before restarting a task whose write was refused during the term."""
FAILED_RESTART_S = 1.0
"""Delay before restarting a task after an unexpected error."""


class LeaderTasks(Component):
    """Runs the components' leader tasks, and calls their hooks for roles and terms."""

    def __init__(self, replicator: Replicator, counters: Counters, components: Sequence[Component]) -> None:
        self._replicator = replicator
        self._counters = counters
        self._components = components
        self._hooks: dict[Hook, list[Any]] = {}  # Any: see each hook
        """Looked up before the first event, so that a failover does not wait for it."""

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Follow role events until cancelled."""
        for hook in on_role_change, on_term_begin, leader_task, on_term_end:
            self._hooks[hook] = hook.methods(self._components)
        task_status.started()
        events = self._replicator.subscribe()
        event = await anext(events)
        while True:
            for observe in self._hooks[on_role_change]:
                observe(event)
            if not event.ready:
                event = await anext(events)
                continue
            event = await self._lead(event, events.__anext__)

    async def _lead(self, event: RoleEvent, following: Callable[[], Awaitable[RoleEvent]]) -> RoleEvent:
        """Run the tasks for one term as ready leader, and return the event that ended it."""
        for begin in self._hooks[on_term_begin]:
            begin()
        newer = event
        try:
            async with trio.open_nursery() as nursery:
                for task in self._hooks[leader_task]:
                    nursery.start_soon(self._keep, task)
                while newer.ready and newer.term == event.term:
                    newer = await following()
                nursery.cancel_scope.cancel()
        finally:
            for end in self._hooks[on_term_end]:
                end()
        return newer

    async def _keep(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task until it returns. A failure restarts it, and leaves the replica and other tasks running."""
        logged = ""
        while True:
            pause_s = RESTART_S
            try:
                await task()
            except (NotLeading, Overloaded) as error:
                log.debug("a leader task was refused", extra={"error": str(error)})
            except Refused as error:
                if str(error) != logged:
                    logged = str(error)
                    log.warning("a leader task was refused and will be restarted", extra={"error": logged})
            except (StoreBroken, GroupFailed):
                raise
            except Exception as error:
                if isinstance(error, ExceptionGroup) and error.split((NotLeading, Overloaded))[1] is None:
                    await trio.sleep(pause_s)
                    continue
                self._counters.task_failures += 1
                pause_s = FAILED_RESTART_S
                if repr(error) != logged:
                    logged = repr(error)
                    log.exception("a background task failed and will be restarted")
            else:
                return
            await trio.sleep(pause_s)
