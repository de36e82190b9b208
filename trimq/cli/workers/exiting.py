"""Ends a worker whose application has closed. Python would wait for the threads that its jobs have left behind."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Set
from contextlib import suppress
from typing import Final

__all__ = ["enforce_exit"]

THREADS_S: Final = 5.0
"""The time that other threads get. They may belong to the application, or to an executor that a job has used."""


def enforce_exit(lost: Set[threading.Thread], error: BaseException | None) -> None:
    """Exit soon, with the status for `error`. `lost` are the threads of jobs that have timed out, which get no time."""
    code = error.code if isinstance(error, SystemExit) else error
    status = code if isinstance(code, int) else int(code is not None)
    threading.Thread(target=_watch, args=(lost, status), daemon=True).start()


def _watch(lost: Set[threading.Thread], status: int) -> None:
    deadline = time.monotonic() + THREADS_S  # noqa: TID251  (the event loop is ending)
    for thread in threading.enumerate():  # the main thread counts as ended once it waits for the others
        if not thread.daemon and thread not in lost:
            thread.join(max(0, deadline - time.monotonic()))  # noqa: TID251
    main = threading.main_thread()
    if left := [each.name for each in threading.enumerate() if not each.daemon and each is not main]:
        with suppress(OSError, ValueError):
            sys.stderr.write(f"trimq: exiting without waiting for threads: {', '.join(left)}\n")
        atexit._run_exitfuncs()
        for stream in sys.stdout, sys.stderr:
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(status)
