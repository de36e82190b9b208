"""Graceful shutdown on Ctrl-C and SIGTERM, for the process that asked for it and not for those that it forks."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

__all__ = ["stopping_at_signals"]

_replaced: dict[signal.Signals, Any] = {}
"""The handlers that `stopping_at_signals` has replaced."""
_masks: dict[int, set[int | signal.Signals]] = {}
"""The signal mask of each thread that is in the middle of a fork."""


@contextmanager
def stopping_at_signals(stop: threading.Event) -> Iterator[None]:
    """Set `stop` on the first Ctrl-C or SIGTERM. A second signal ends the process immediately."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def first(*_: object) -> None:
        for number in _replaced:
            signal.signal(number, signal.SIG_DFL)
        stop.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        _replaced[number] = signal.signal(number, first)
    try:
        yield
    finally:
        _restore_handlers()


def _restore_handlers() -> None:
    while _replaced:
        number, handler = _replaced.popitem()
        signal.signal(number, handler or signal.SIG_DFL)


if sys.platform != "win32":

    def _before_fork() -> None:
        """Block the signals. Python would discard one that reaches the child before its handlers are restored."""
        if _replaced:
            _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, list(_replaced))

    def _unblock() -> None:
        if (mask := _masks.pop(threading.get_ident(), None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _after_fork_in_child() -> None:
        _restore_handlers()
        _unblock()

    os.register_at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_after_fork_in_child)
