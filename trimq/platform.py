"""Calls that differ between Linux, macOS and Windows.

Each is chosen by whether the standard library has it, so tests can reach the fallbacks on Linux by removing names.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

__all__ = ["SOCKETS_ARE_FILES", "raise_open_files_limit", "write_parts"]

SOCKETS_ARE_FILES = hasattr(os, "writev")
"""Whether `os.read` and `os.write` accept a socket's descriptor. They do not on Windows."""

if sys.platform != "win32" and SOCKETS_ARE_FILES:
    write_parts = os.writev
else:

    def write_parts(fd: int, parts: Sequence[bytes | memoryview], /) -> int:  # type: ignore[misc, unused-ignore]
        return os.write(fd, b"".join(parts))


def raise_open_files_limit() -> int | None:
    """Raise the soft limit of open files as far as allowed, and return it; None if there is no limit."""
    if sys.platform == "win32":
        return None
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, 10_240):  # macOS reports an unlimited hard limit, and may refuse more than OPEN_MAX
        if soft != resource.RLIM_INFINITY and (wanted == resource.RLIM_INFINITY or wanted > soft):
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                soft = wanted
    return None if soft == resource.RLIM_INFINITY else soft
