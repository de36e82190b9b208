"""Ends a worker whose application has closed. Python would wait for the threads that its jobs have left behind."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
import traceback
from collections.abc import Set
from contextlib import suppress
from typing import Final

__all__ = ["enforce_exit"]

THREADS_S: Final = 5.0
"""The time that other threads get. They may belong to the application, or to an executor that a job has used."""


def enforce_exit(lost: Set[threading.Thread], error: BaseException | None) -> None:
    """Exit soon, with the status for `error`. `lost` are the threads of jobs that have timed out, which get no time."""
    code = error.code if isinstance(error, SystemExit) else error
    status, is_overdue = code if isinstance(code, int) else int(code is not None), threading.Event()
    # Both start now, because Python starts no thread during its shutdown.
    threading.Thread(target=_watch, args=(lost, error, is_overdue, status), daemon=True).start()
    threading.Thread(target=_exit_later, args=(is_overdue, status), daemon=True).start()


def _watch(lost: Set[threading.Thread], error: BaseException | None, is_overdue: threading.Event, status: int) -> None:
    deadline = time.monotonic() + THREADS_S  # noqa: TID251  (the event loop is ending)
    for thread in threading.enumerate():  # the main thread counts as ended once it waits for the others
        if not thread.daemon and thread not in lost:
            thread.join(max(0, deadline - time.monotonic()))  # noqa: TID251
    main = threading.main_thread()
    if left := [each.name for each in threading.enumerate() if not each.daemon and each is not main]:
        with suppress(OSError, ValueError):
            if isinstance(error, Exception) and main.is_alive():  # it has not got as far as to print it
                traceback.print_exception(error)
            sys.stderr.write(f"trimq: exiting without waiting for threads: {', '.join(left)}\n")
        is_overdue.set()
        atexit._run_exitfuncs()
        _exit(status)


def _exit_later(is_overdue: threading.Event, status: int) -> None:
    """Limit the exit functions too. That of multiprocessing waits for the jobs of a pool."""
    is_overdue.wait()
    time.sleep(THREADS_S)  # noqa: TID251
    _exit(status)


def _exit(status: int) -> None:
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(status)
