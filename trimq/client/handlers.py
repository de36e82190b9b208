"""The tasks that call a consumer's handler."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from math import inf
from typing import Final

import anyio
import anyio.abc
import anyio.lowlevel

from trimq.client import tracebacks
from trimq.client.attempt import OUTCOME_GRACE_S, Attempt
from trimq.client.model import OUTCOMES, Received
from trimq.client.outcomes import Ending, Outcome
from trimq.client.time_limit import TimeLimit
from trimq.client.timing import cancellation_test
from trimq.client.unawaited import as_handler
from trimq.client.waits import running_delivery
from trimq.errors import BadRequest
from trimq.logs import library_log
from trimq.message.retry import Failure

__all__ = ["check_concurrency", "run_handlers"]

log = library_log(__name__)

WORKERS_AT_ONCE: Final = 1_024
"""The number of tasks that start together. More start only when all are busy."""
_EXITED: Final = Outcome(Ending.RETRY, Failure("the handler called sys.exit()"))


def check_concurrency(concurrency: int) -> None:
    """Raise `BadRequest` if `concurrency` is less than 1."""
    if concurrency < 1:
        raise BadRequest(f"concurrency must be at least 1, got {concurrency}")


def _is_failed_cleanup(error: BaseException, cancelled: type[BaseException]) -> bool:
    """Return whether an error was raised while a cancellation was being handled, and states no outcome.

    A handler's child tasks raise theirs in a group, under Trio together with their cancellations.
    """
    context = error.__context__
    while context is not None and not isinstance(context, cancelled):
        context = context.__context__
    if context is not None and isinstance(error, Exception):
        return not isinstance(error, OUTCOMES)
    errors = error.split(cancelled)[1] if isinstance(error, BaseExceptionGroup) else None
    return errors is not None and all(_is_failed_cleanup(each, cancelled) for each in errors.exceptions)


async def run_handlers(
    messages: AsyncIterator[Received],
    handler: Callable[[Received], object],
    *,
    concurrency: int,
    timeout: float = inf,
    task_status: anyio.abc.TaskStatus[None],
) -> None:
    """Call `handler` inside the block of each message, up to `concurrency` at a time, until `messages` ends.

    A call that takes more than `timeout` seconds fails; see `trimq.client.time_limit`.
    """
    check_concurrency(concurrency)
    handle = as_handler(handler, concurrency)
    limit = TimeLimit(timeout)
    workers = busy = 0
    exits: list[SystemExit] = []
    watching, cancelled = anyio.CancelScope(), anyio.get_cancelled_exc_class()
    is_being_cancelled = cancellation_test()

    def add_workers() -> None:
        nonlocal workers
        for _ in range(min(concurrency - workers, WORKERS_AT_ONCE)):
            workers += 1
            tasks.start_soon(work_until_exit)

    async def worker() -> None:
        nonlocal workers, busy
        with limit.timer() as timer:
            async for message in messages:
                attempt: Attempt = message._home  # type: ignore[assignment]  # `attempt_of` would cost a call
                attempt.is_in_run = True
                running_delivery.set(attempt)
                busy += 1
                if busy == workers < concurrency:
                    add_workers()
                async with message:
                    try:
                        if timeout == inf:
                            await handle(message)
                        else:
                            with timer.of(message):
                                await handle(message)
                    except SystemExit:  # otherwise the message would end every worker in turn
                        if attempt.take_outcome(message, _EXITED):
                            with anyio.move_on_after(OUTCOME_GRACE_S, shield=True):
                                await attempt.report_soon(message).wait()
                        raise
                    except cancelled as error:
                        if is_being_cancelled():
                            raise
                        raise RuntimeError("the handler raised CancelledError, but was not cancelled") from error
                    except (Exception, BaseExceptionGroup) as error:
                        if anyio.current_effective_deadline() == -inf and _is_failed_cleanup(error, cancelled):
                            facts, trace = {"id": message.id}, tracebacks.exc_info_of(error)
                            log.warning("a cancelled handler raised an error", extra=facts, exc_info=trace)
                            await anyio.lowlevel.checkpoint_if_cancelled()  # a shutdown uses no attempt
                        raise
                busy -= 1
        workers -= 1
        if not workers:
            watching.cancel()

    async def work_until_exit() -> None:
        try:
            await worker()
        except SystemExit as exiting:  # under asyncio, a task that raises it stops the event loop
            exits.append(exiting)
            tasks.cancel_scope.cancel()

    async def watch() -> None:
        with watching:
            await limit.enforce()

    async with anyio.create_task_group() as tasks:
        add_workers()
        if timeout != inf:
            tasks.start_soon(watch)
        task_status.started()
    if exits:
        raise BaseExceptionGroup("a handler exited", exits)
