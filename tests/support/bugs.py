"""Makes a campaign fail if a server logs an internal error, even if the programs in it notice nothing."""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager

import trimq.sim
from broker.replication.base import GroupFailed
from broker.store.errors import StoreError
from trimq.errors import first_cause

BUG_MESSAGES = (
    "group failed and was stopped; the process keeps running",
    "replica failed with an internal error",
    "dispatch stopped",
    "request failed",
    "a background task failed and will be restarted",
    "cannot compact a queue, will retry",
)
"""Log messages that indicate a bug, unless a disk error caused them."""


def bug_in(record: logging.LogRecord) -> BaseException | None:
    """Return the exception of a record that indicates a bug."""
    if not record.exc_info or record.exc_info[1] is None or record.getMessage() not in BUG_MESSAGES:
        return None
    cause = first_cause(record.exc_info[1])
    return None if isinstance(cause, OSError | StoreError | GroupFailed) else cause


class _Bugs(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[tuple[str, BaseException]] = []
        self._thread = threading.get_ident()  # an earlier test's shared broker may log too

    def emit(self, record: logging.LogRecord) -> None:
        if record.thread == self._thread and (cause := bug_in(record)) is not None:
            self.found.append((record.getMessage(), cause))


@contextmanager
def no_internal_errors():
    """Raise `AssertionError` after a block that logs an internal error. Logging that is disabled stays silent."""
    root, bugs = logging.getLogger(), _Bugs()
    handlers, disabled = root.handlers[:], root.manager.disable
    if disabled >= logging.ERROR:
        root.handlers.clear()
        logging.disable(logging.WARNING)
    root.addHandler(bugs)
    try:
        yield
    finally:
        root.handlers[:] = handlers
        logging.disable(disabled)
    for message, cause in bugs.found:
        raise AssertionError(f"{message}: {cause!r}") from cause


def run_simulation(scenario, **options):
    with no_internal_errors():
        return trimq.sim.run_simulation(scenario, **options)
