"""What uWSGI's options allow a background thread.

uWSGI forks in C. Unless it is told to call Python's hooks, a worker inherits the GIL in whatever state another thread
has left it, and then hangs before any Python code can say why.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from trimq.logs import library_log

__all__ = ["check_lasting_thread", "forks_without_python"]

log = library_log(__name__)

_FORK_HOOKS = "py-call-uwsgi-fork-hooks"


def _server() -> Any:  # Any: the module exists only inside the server
    """Return uWSGI's module, or None outside uWSGI."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None


def forks_without_python() -> bool:
    """Return whether uWSGI is going to fork its workers from this process, without calling Python's hooks."""
    server = _server()
    if server is None or server.worker_id() != 0:
        return False
    if server.has_threads and _FORK_HOOKS in server.opt:
        return False
    if server.masterpid() == 0:  # without a master, this process becomes the first worker
        return bool(server.numproc > 1)
    return bool(server.masterpid() == os.getpid())  # mules and spoolers have no worker id either


def check_lasting_thread() -> None:
    """Warn if a thread that runs until the process exits may cause trouble."""
    server = _server()
    if server is None:
        return
    if forks_without_python():
        advice = f"start uWSGI with --enable-threads, and with --lazy-apps or --{_FORK_HOOKS}"
        log.warning("a client stays open while uWSGI forks, so a worker can hang at its start: %s", advice)
    elif not server.has_threads:
        log.warning("clients send no heartbeats and renew no leases between requests: run uWSGI with --enable-threads")
