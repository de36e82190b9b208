"""The messages that still run at a push consumer after it has released their queue.

The release lists them as *lent*, and the queue's next holder neither runs them nor commits past them. The lender
reports each as finished or failed, or gives it back. A loan that is not renewed ends, and the holder then runs
its messages.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

import anyio

from trimq.client.holds import FORGET_S, RETRY_S, Holds
from trimq.client.offset_store import COMMIT_EVERY_S, PARALLEL
from trimq.client.queue_reader import QueueLease
from trimq.client.queue_source import QueueSource
from trimq.client.timing import map_concurrently
from trimq.errors import BadRequest, Denied, TrimqError
from trimq.wire.body.holds import RENEW_S, QueueProgress, union

__all__ = ["Loan", "Loans"]

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class Loan:
    lease: QueueLease
    id: int
    """The serial of the release."""
    offsets: tuple[int, ...]


class Loans:
    """The loans of one member."""

    def __init__(self, holds: Holds, sink: QueueSource) -> None:
        self._holds = holds
        self._sink = sink
        self._open: dict[Loan, None] = {}

    def add(self, loan: Loan) -> None:
        self._open[loan] = None

    async def run(self, loan: Loan) -> None:
        """Report on a loan until its handlers have ended, or have had their time."""
        with anyio.move_on_after(self._sink.patience_s):
            while loan in self._open and (running := self._running(loan)):
                await self._until_changed(loan, running)
                if self._running(loan):
                    await self._report_patiently(loan)
        await self._sink.engine.until(lambda: not self._sink.is_storing(loan.lease))
        loan.lease.reader.drop()
        await self._report_patiently(loan)
        self._open.pop(loan, None)

    async def _until_changed(self, loan: Loan, running: tuple[int, ...]) -> None:
        with anyio.move_on_after(RENEW_S):
            await self._sink.engine.until(lambda: self._running(loan) != running)

    async def flush(self) -> bool:
        """Report on all loans once, and return whether that has succeeded."""
        return all(await map_concurrently(self._report, list(self._open), most=PARALLEL))

    async def give_back(self) -> None:
        """End all loans, because the consumer is closing."""
        for loan in self._open:
            loan.lease.reader.drop()
        await self.flush()

    def _running(self, loan: Loan) -> tuple[int, ...]:
        if loan.lease.process.dropped:
            return ()
        running = self._sink.running(loan.lease)
        return tuple(offset for offset in loan.offsets if offset in running)

    async def _report_patiently(self, loan: Loan) -> None:
        """Outlast an outage, since the next leader waits for the report."""
        with anyio.move_on_after(FORGET_S):
            while True:
                if await self._report(loan):
                    return
                await anyio.sleep(RETRY_S if self._holds.is_routed(loan.lease.reader.queue) else COMMIT_EVERY_S)
        self._give_up(loan)

    def _give_up(self, loan: Loan) -> None:
        self._open.pop(loan, None)
        facts = {"queue": str(loan.lease.reader.queue), "offsets": loan.offsets}
        log.warning("cannot report on the messages of a released queue, so they may run again", extra=facts)

    async def _report(self, loan: Loan) -> bool:
        if loan not in self._open:
            return True
        running = self._running(loan)
        finished = [(offset, offset + 1) for offset in loan.offsets if loan.lease.process.is_finished(offset)]
        attempts = tuple(
            pair for pair in loan.lease.progress().attempts if pair[0] in loan.offsets and pair[0] not in running
        )
        progress = QueueProgress(finished=union(finished), attempts=attempts, lent=running)
        try:
            is_open = await self._holds.settle(loan.lease, loan.id, progress)
        except (BadRequest, Denied):
            self._give_up(loan)
            return False
        except TrimqError:
            return False
        if not is_open:
            self._open.pop(loan, None)  # it has ended, or the group was reset
        return True
