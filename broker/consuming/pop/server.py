"""Serves pops of every kind, once they are decoded.

A pop's messages are selected in the leader's view, and leased in the log in the same step, without an `await`. The
response is sent when the lease is committed. No two consumers therefore hold the same message at once, and a handle
stays valid under the next leader (decision 0004). A pop that finds nothing is held until messages are available.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Final

import trio

from broker.auth.rights import CONSUME
from broker.config import BrokerConfig
from broker.consuming.jobs.workers import Workers
from broker.consuming.pop.checks import check_permissions
from broker.consuming.pop.parts import Fetch, Gathered
from broker.consuming.pop.responses import TYPES, PopResponses
from broker.consuming.pop.subscription import PopWait
from broker.consuming.pop.waits import SLICE, PopWaits, PopWaking
from broker.consuming.position.change import Change
from broker.consuming.position.cursor import Cursors
from broker.hooks import Component, background_task, on_accounts_changed
from broker.log.admission import Admission, Pace
from broker.log.requests import Response, leader_ext
from broker.metadata.leases import Lease, LeaseState
from broker.replication.base import NotLeading, Overloaded
from broker.replication.forwarding import ForwardReply
from broker.server.metrics import Counters
from broker.server.request import QueueElsewhere, Refused, Request
from broker.server.routes import Needs, route
from broker.server.worker_pool import WorkerPools
from broker.slices import Sliced
from broker.store.errors import StoreError, is_disk_error
from trimq.env import Clock
from trimq.remoting.server import ReplyTo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pop import CancelPopHeader

__all__ = ["PopServer", "hold_deadline"]

log = logging.getLogger(__name__)

HOLD_MAX_S: Final = 30.0
FORWARDED_HOLD_MAX_S: Final = 10.0
"""The limit for a forwarded pop. The forwarding replica waits 15 s before it reports the outcome as unknown."""


def hold_deadline(reply: ReplyTo, poll_ms: int) -> float:
    """Return the time until which a request may be held."""
    longest = FORWARDED_HOLD_MAX_S if isinstance(reply, ForwardReply) else HOLD_MAX_S
    return trio.current_time() + min(max(0.0, poll_ms / 1000), longest)


class PopServer(Component):
    """Responds to the pops of one replica, or holds them. Requires a leader that admits writes."""

    def __init__(
        self,
        config: BrokerConfig,
        admission: Admission,
        clock: Clock,
        counters: Counters,
        pools: WorkerPools,
        cursors: Cursors,
        workers: Workers,
    ) -> None:
        self.waits = PopWaits(total_max=config.held_pulls_max)
        self.waking = PopWaking(self.waits, admission, self.serve)
        self._config = config
        self._admission = admission
        self._counters = counters
        self._pools = pools
        self._cursors = cursors
        self._workers = workers
        self._responses = PopResponses(config.broker_name, clock)
        self._dismiss, self._dismissed = trio.open_memory_channel[list[PopWait]](math.inf)
        cursors.on_available.append(self.waking.visible_again)
        cursors.on_settled.append(self.waking.settled)
        admission.leader_term.on_end.append(self._end_held)

    def serve(self, wait: PopWait, *, may_hold: bool = True) -> bool:
        """Respond with messages, or else hold the pop or send an empty response. Return False if it is now held."""
        if wait.reply.closed:  # no close event is raised if a replica that forwarded the pop crashes
            self.waits.release(wait)
            return True
        if wait.is_over_rate:
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "skipped messages have used up the account's read rate")
            return True
        try:
            check_permissions(self._config, self._admission.view, wait.subscription)
            return self._use(wait, wait.subscription.strategy.gather(wait), may_hold=may_hold)
        except Exception as error:  # this also runs in the task that wakes held pops
            self._fail(wait, error)
            return True

    def _use(self, wait: PopWait, got: Gathered, *, may_hold: bool) -> bool:
        wait.unacknowledged = got.unacknowledged
        if wait.query_only:
            if got.count or got.more or got.refusal is not None:
                self.waits.release(wait)
                wait.reply.send(self._responses.something(wait))
                return True
        elif self._take(wait, got):
            return True
        if got.fetch is not None:
            self._start_fetch(wait, got.fetch)
            return True
        if got.refusal is not None:
            raise got.refusal
        if got.more and may_hold:
            self.waking.run_soon(wait.pair)
        if may_hold and (got.is_preparing or trio.current_time() < wait.deadline):
            return not self._hold(wait)
        self._respond(wait, ResponseCode.POLLING_TIMEOUT, _why_empty(wait))
        return True

    def _hold(self, wait: PopWait) -> bool:
        """Hold a pop and return True, or respond that too many are held."""
        if wait.active:
            return True
        if not self.waits.add(wait):
            self._respond(wait, ResponseCode.POLLING_FULL, self.waits.full)
            return False
        self._counters.pops_held += 1
        return True

    def _take(self, wait: PopWait, got: Gathered) -> bool:
        """Log the parts, and return whether they have messages, which are sent once that is committed."""
        if not got.parts:
            return False
        now, change = self._cursors.log_time(), Change()
        pop_ms = max(now, *(part.cursor.earliest_pop_ms(part.returned) for part in got.parts))
        self._cursors.reach(pop_ms)
        state = LeaseState.FETCHED if wait.reports_starts else LeaseState.STARTED
        request = wait.attempt if wait.ordered else ""
        until_ms = self._cursors.steady_time() + wait.invisible_ms
        lease = Lease(state, pop_ms, until_ms, ordered=wait.ordered or wait.by_key, request=request, keyed=wait.by_key)
        found, responses = [part for part in got.parts if part.offsets], []
        if found:
            frame = self._responses.found(wait, found, got.rest, pop_ms)
            responses.append(Response(wait.reply, wait.opaque, TYPES[wait.serialize], ok_frame=frame))
        for part in got.parts:
            part.lease(change, lease)
        self._cursors.write(change, responses, Pace.DELIVERING if wait.unwritten else Pace.PROMPT)
        wait.subscription.strategy.taken(wait, got.parts)
        if not found:
            return False
        for part in found:
            self._workers.note(part.cursor, pop_ms, part.offsets, wait.reply)
        self.waits.release(wait)
        self._counters.pop_messages += got.count
        self._counters.gave(got.count, sum(part.size for part in found), wait.topic, wait.group)
        if got.rest:
            self.waking.wake(*wait.pair)
        return True

    def _start_fetch(self, wait: PopWait, fetch: Fetch) -> None:
        """Read in a worker, and then lease the result or serve the pop again. It is not held meanwhile."""
        reading = wait.subscription.reading

        async def work() -> None:
            try:
                got = await fetch.run()
                is_served = not wait.reply.closed and self._take(wait, got)
                if not is_served and got.refusal is not None:
                    raise got.refusal
            except Exception as error:
                self._fail(wait, error)
                return
            finally:
                reading.difference_update(fetch.reserves)
                self.waking.wake(*wait.pair)
            if not is_served:
                self.serve(wait)

        self.waits.release(wait)
        pool = self._pools.remote if fetch.is_remote else self._pools.disk
        if pool.offer(work, 0):
            reading.update(fetch.reserves)
        else:
            self._respond(wait, ResponseCode.SYSTEM_BUSY, pool.full)

    def _fail(self, wait: PopWait, error: Exception) -> None:
        match error:
            case QueueElsewhere():
                self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the queue has moved")
            case Refused():
                self._respond(wait, error.code, error.remark, error.ext)
            case NotLeading():
                self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the leader changed", leader_ext(error.hint))
            case Overloaded():
                self._respond(wait, ResponseCode.SYSTEM_BUSY, "[OVERLOAD]system busy, try again later")
            case OSError() | StoreError():
                self._counters.read_failures += is_disk_error(error)
                self._respond(wait, ResponseCode.SYSTEM_ERROR, f"cannot read the message: {error}")
            case _:
                log.error("request failed", exc_info=error, extra={"topic": wait.topic, "peer": wait.reply.peer})
                self._respond(wait, ResponseCode.SYSTEM_ERROR, f"{type(error).__name__}: {error}")

    def _respond(self, wait: PopWait, code: int, remark: str, ext: Mapping[str, str] | None = None) -> None:
        """Send a response without messages."""
        self.waits.release(wait)
        wait.reply.send(self._responses.empty(wait, code, remark, ext))

    @route(RequestCode.CANCEL_POP, pool="client", needs=Needs.ADMITTING, right=CONSUME)
    async def cancel(self, request: Request) -> bytes:
        """End a held pop, because its consumer no longer has a free handler or is leaving.

        This may overtake a pop that is being read from disk, so consumers repeat it.
        """
        header = CancelPopHeader.from_ext(request.ext)
        for wait in self.waits.waiting((header.consumer_group, header.topic)) if header.poller else ():
            if wait.poller == header.poller:
                self._respond(wait, ResponseCode.POLLING_TIMEOUT, "cancelled")
        return request.success()

    @on_accounts_changed
    def accounts_changed(self) -> None:
        """End the held pops, so that their clients retry and are authorized again."""
        self._dismiss.send_nowait(self.waits.take_all())

    @background_task
    async def respond_to_dismissed(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        async for waits in self._dismissed:
            async for wait in Sliced(waits, SLICE):
                self._respond(wait, ResponseCode.POLLING_TIMEOUT, "accounts changed")

    def _end_held(self) -> None:
        """End the held pops with the term, so that their clients retry at the new leader."""
        leader = leader_ext(self._admission.leader_term.owner.leader)
        for wait in self.waits.take_all():
            self._respond(wait, ResponseCode.POLLING_TIMEOUT, "the leader changed", leader)


def _why_empty(wait: PopWait) -> str:
    if not wait.unacknowledged:
        return "NO_MESSAGE_IN_QUEUE"
    return (
        f"a queue has {wait.unacknowledged} messages in flight: acknowledge them, or wait until their invisible time "
        "expires"
    )
