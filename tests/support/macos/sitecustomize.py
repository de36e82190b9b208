"""Put this directory on PYTHONPATH to hide the APIs that macOS lacks. Sockets still behave as on Linux."""

import os
from pathlib import Path

import trimq.platform

LINUX_ONLY = (
    "eventfd", "EFD_", "fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_", "RWF_", "sched_getaffinity",
    "sched_setaffinity", "pipe2", "memfd_create", "copy_file_range", "splice", "getrandom", "O_DIRECT ", "O_TMPFILE",
    "O_NOATIME", "O_PATH",
)  # fmt: skip

for name in dir(os):
    if f"{name} ".startswith(LINUX_ONLY):
        delattr(os, name)
trimq.platform.PROC = Path("/no/proc")
