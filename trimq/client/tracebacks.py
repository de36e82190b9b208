"""The traceback of a handler's exception, as its author wants to read it."""

from __future__ import annotations

import re
import traceback
from types import TracebackType
from typing import Final

from trimq.message.retry import TRACEBACK_MAX

__all__ = ["exc_info_of", "text_of"]

_CALLERS: Final = frozenset({"trimq", "anyio", "trio", "asyncio", "outcome", "concurrent", "contextlib", "threading"})
"""The packages whose frames lead to a handler."""
LINE_MAX: Final = 2_048
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f]")
"""JSON would write each as six bytes, which could exceed the limit of a request's header."""
_CUT: Final = b"\n  [...]\n"


def exc_info_of(error: BaseException) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return an exception for `logging`, starting at the application's first frame if it has any."""
    trace = error.__traceback__
    while trace is not None and str(trace.tb_frame.f_globals.get("__name__")).partition(".")[0] in _CALLERS:
        trace = trace.tb_next
    return type(error), error, trace or error.__traceback__


def text_of(error: BaseException) -> str:
    """Return the same as text, without its middle if it is too long."""
    try:
        lines = traceback.format_exception(*exc_info_of(error))
    except Exception:  # an exception's attributes may raise anything, and must not crash the consumer
        return ""
    text = "".join(line if len(line) < LINE_MAX else f"{line[:LINE_MAX]} [...]\n" for line in lines)
    raw = _CONTROL.sub("?", text).encode(errors="replace")
    if len(raw) > TRACEBACK_MAX:
        head = TRACEBACK_MAX // 4
        raw = raw[:head] + _CUT + raw[head + len(_CUT) - TRACEBACK_MAX :]
    return raw.decode(errors="ignore")
