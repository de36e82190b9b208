"""Structured logging: one line per event, with a constant message followed by `key=value` fields.

Code logs `log.info("leader elected", extra={"term": 7})`. The standard formatter would print the message and drop the
fields. Only `__main__` modules call `setup`, so applications that embed the library keep their own logging
configuration.
"""

from __future__ import annotations

import logging
import sys
from typing import Final, TextIO

import trio

from trimq.escape import escape

__all__ = ["FieldsFormatter", "ThrottledLog", "library_log", "setup"]


_STANDARD = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None))) | {"message", "asctime", "taskName"}
PERIOD_S: Final = 60.0
LINES_MAX: Final = 10
"""The maximum number of lines that a `ThrottledLog` writes per period."""


class FieldsFormatter(logging.Formatter):
    """A formatter for lines such as `2031-05-01 12:00:00,123 INFO namesrv.server: listening  port=9876`."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape(_with_facts(super().formatMessage(record), record))

    def format(self, record: logging.LogRecord) -> str:
        """Indent the lines of a traceback, so that text in an exception cannot pass for a log line."""
        return "\n  ".join(map(escape, super().format(record).split("\n")))


def library_log(name: str) -> logging.Logger:
    """Return a logger for library code. Its warnings include their fields in the message, for any formatter."""
    log = logging.getLogger(name)
    log.addFilter(_spell_out)
    return log


def _spell_out(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.WARNING:
        record.msg, record.args = escape(_with_facts(record.getMessage(), record)), ()
    return True


def _with_facts(line: str, record: logging.LogRecord) -> str:
    facts = " ".join(f"{key}={_text(value)}" for key, value in vars(record).items() if key not in _STANDARD)
    return line if line.endswith(facts) else f"{line}  {facts}"


def _text(value: object) -> str:
    """Format a value on one line, quoting it unless it is a single word."""
    text = str(value)
    return text if text and text.isprintable() and not any(c in ' "=' for c in text) else repr(text)


def setup(level: int | str = logging.INFO, *, stream: TextIO | None = None) -> None:
    """Log to `stream` (by default standard error) at `level` and above, replacing any earlier configuration."""
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(FieldsFormatter())
    logging.basicConfig(level=level, handlers=[handler], force=True)


class ThrottledLog:
    """A rate-limited log for client events, so that no client can flood the log by reconnecting.

    For a port scan, an HTTP health check or a client that repeats an error every second, the first line is all that an
    operator needs. Each client host gets one line a minute for each kind of event, and all hosts together get ten.
    Suppressed lines are counted, and the next line reports the count.
    """

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._logged: set[tuple[str, str]] = set()
        self._period_end = 0.0
        self._left_out = 0

    def info(self, event: str, peer: str, **facts: object) -> None:
        """Log an event, or count it if it is suppressed. `peer` is the client's `ip:port`."""
        self._line(logging.INFO, event, peer, facts)

    def warning(self, event: str, peer: str, **facts: object) -> None:
        """Like `info`, for an event that may need an operator's attention."""
        self._line(logging.WARNING, event, peer, facts)

    def _line(self, level: int, event: str, peer: str, facts: dict[str, object]) -> None:
        now = trio.current_time()
        if now >= self._period_end:
            self._period_end = now + PERIOD_S
            self._logged.clear()
        kind = (event, peer.rpartition(":")[0])
        if kind in self._logged or len(self._logged) >= LINES_MAX:
            self._left_out += 1
            return
        self._logged.add(kind)
        if self._left_out:
            facts["left_out_before"] = self._left_out
            self._left_out = 0
        self._log.log(level, event, extra={"peer": peer, **facts})
