"""System calls that differ between Linux, macOS and Windows.

Each is selected by whether the standard library has it, so tests can reach the fallbacks on Linux by removing names.
"""

from __future__ import annotations

import errno
import mmap
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

__all__ = [
    "SOCKETS_ARE_FILES",
    "allocate",
    "boot_id",
    "evict_from_cache",
    "first_ephemeral_port",
    "make_private_directory",
    "open_counter",
    "open_private",
    "raise_open_files_limit",
    "resident_bytes",
    "return_free_pages",
    "return_large_blocks",
    "runs_with",
    "sync_data",
    "sync_file",
    "sync_path",
    "write_parts",
]

PROC = Path("/proc")

SOCKETS_ARE_FILES = hasattr(os, "writev")
"""Whether `os.read` and `os.write` accept a socket's descriptor. They do not on Windows."""

if sys.platform != "win32" and SOCKETS_ARE_FILES:
    write_parts = os.writev
else:

    def write_parts(fd: int, parts: Sequence[bytes | memoryview], /) -> int:  # type: ignore[misc, unused-ignore]
        return os.write(fd, b"".join(parts))


def resident_bytes() -> int | None:
    """Return the memory that this process occupies, or None if the system has no `/proc`."""
    with suppress(OSError):
        return int((PROC / "self/statm").read_text().split()[1]) * mmap.PAGESIZE
    return None


def return_large_blocks(size: int) -> None:
    """Make glibc return freed blocks of `size` bytes or more to the system. Other C libraries already do.

    By default, glibc raises that threshold to the largest block freed so far, up to 32 MiB, and keeps smaller ones.
    """
    if sys.platform == "linux":
        import ctypes

        if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
            trim_threshold, mmap_threshold, arena_max = -1, -3, -8
            mallopt(mmap_threshold, size)
            mallopt(trim_threshold, 4 * size)
            mallopt(arena_max, 1)  # `malloc_trim` never returns the free end of a thread's own heap


def return_free_pages() -> None:
    """Make glibc return the free pages in the middle of its heaps to the system."""
    if sys.platform == "linux":
        import ctypes

        if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
            malloc_trim(0)


def raise_open_files_limit() -> int | None:
    """Raise the soft limit on open files as far as allowed, and return it, or None if there is no limit."""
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


def open_private(path: str, flags: int) -> int:
    """An `opener` for `open` that creates files which only their owner can read, whatever the umask."""
    return os.open(path, flags, 0o600)


def make_private_directory(path: Path) -> None:
    """Create a directory and its parents if necessary, and close it to other users. Its parents stay as they are."""
    path.mkdir(0o700, parents=True, exist_ok=True)
    with suppress(PermissionError):  # it belongs to another user, or its file system has no modes
        path.chmod(0o700)


def sync_file(fd: int) -> None:
    """Make a file or directory durable. On macOS, `fsync` alone leaves the data in the drive's cache."""
    if not _full_sync(fd):
        os.fsync(fd)


def sync_path(path: Path) -> None:
    """Make a closed file, or a directory, durable. Windows syncs only writable files, and cannot open a directory."""
    if not path.is_dir():
        flags = os.O_WRONLY
    elif hasattr(os, "O_DIRECTORY"):
        flags = os.O_RDONLY
    else:
        return
    descriptor = os.open(path, flags)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def sync_data(fd: int) -> None:
    """Like `sync_file`, but may skip metadata that reading does not need."""
    if not _full_sync(fd):
        getattr(os, "fdatasync", os.fsync)(fd)


def _full_sync(fd: int) -> bool:
    """Sync with `F_FULLFSYNC`, or return False if it is unsupported. Raise other errors, which a retry may hide."""
    command = getattr(fcntl, "F_FULLFSYNC", None)
    if sys.platform == "win32" or command is None:
        return False
    try:
        fcntl.fcntl(fd, command)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
            raise
        return False
    return True


def allocate(fd: int, at: int, size: int) -> bool:
    """Extend a file with zeros without writing them. Return False if the platform cannot. Raises `OSError`."""
    fallocate = getattr(os, "posix_fallocate", None)
    if fallocate is not None:
        fallocate(fd, at, size)
    return fallocate is not None


def evict_from_cache(fd: int) -> None:
    """Drop a synced file from the page cache, where the platform can."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def open_counter() -> tuple[int, ...]:
    """Open the descriptors through which a thread wakes an event loop: an eventfd, or the two ends of a pipe.

    The thread writes 64-bit numbers to the last one. The loop reads and sums them from the first, which never blocks.
    """
    if sys.platform == "linux" and hasattr(os, "eventfd"):
        return (os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK),)
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)  # type: ignore[attr-defined, unused-ignore]
    return read_end, write_end


def boot_id() -> str:
    """Return an id that changes whenever the machine boots, or an empty string if it is unknown."""
    with suppress(OSError):
        return (PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return _output("sysctl", "-n", "kern.bootsessionuuid").decode().strip()


def first_ephemeral_port() -> int:
    """Return the lowest port that outgoing connections use."""
    try:
        return int((PROC / "sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return 32_768  # Linux's default; those of macOS and Windows are higher


def runs_with(pid: int, variable: str) -> bool:
    """Return whether a process is alive and was started with `variable` (`NAME=VALUE`) in its environment."""
    wanted = os.fsencode(variable)
    if not (PROC / "self").exists():
        state, _, line = _output("ps", "eww", "-o", "stat=", "-o", "command=", "-p", str(pid)).strip().partition(b" ")
        return not state.startswith(b"Z") and b" %b " % wanted in b" %b " % line
    try:
        environment = (PROC / f"{pid}/environ").read_bytes()
        state = (PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except (OSError, IndexError):
        return False
    return state != b"Z" and wanted in environment.split(b"\0")


def _output(program: str, *arguments: str) -> bytes:
    """Run a program and return its output, which is empty if it is missing or fails."""
    import shutil
    import subprocess

    path = shutil.which(program, path=f"{os.environ.get('PATH', '')}:/bin:/usr/sbin")
    try:
        return subprocess.run([path or program, *arguments], capture_output=True, check=True).stdout  # noqa: S603
    except (OSError, subprocess.CalledProcessError):
        return b""
