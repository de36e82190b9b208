"""The failover drill: put a running cluster under load, inject faults, and check that nothing was lost.

`load` sends, consumes and reads back messages, and records what its clients observed. `runner` injects and repairs the
faults. `validation` checks the recorded history. `cluster` and `report` also serve the job drill, in `jobs`.

The faults are defined here, so that the command line can list them without importing the rest.
"""

from __future__ import annotations

from enum import Enum

__all__ = ["FAULTS", "Fault"]


class Fault(Enum):
    """The fault that each round injects into the leader. All except `restart` are repaired after 1-3 s."""

    KILL = "kill"
    """kill -9, then a restart."""
    PAUSE = "pause"
    """SIGSTOP, then SIGCONT, which resumes a stale leader."""
    RESTART = "restart"
    """kill -9 of all nodes at once, then a restart of all."""
    PARTITION = "partition"
    """A partition between the nodes, in a different pattern each round (`PATTERNS`)."""
    KERNEL_PARTITION = "kernel-partition"
    """The same partitions, enforced by the kernel, with each node in its own network namespace."""
    DISK_FULL = "disk-full"
    """Creating or extending a file fails with ENOSPC."""
    DISK_ERROR = "disk-error"
    """fdatasync fails with EIO."""
    DISK_SLOW = "disk-slow"
    """Every fdatasync takes 200 ms longer."""
    DISK_HANG = "disk-hang"
    """Writes never return."""
    STALL = "stall"
    """The event loop is blocked for 1.5 s."""
    CLOCK = "clock"
    """The wall clock jumps by an hour and later jumps back. The direction alternates between rounds."""

    @property
    def is_injected(self) -> bool:
        """Whether the fault needs brokers that run under `trimq.testing.faulty_broker`."""
        return self not in (Fault.KILL, Fault.PAUSE, Fault.RESTART, Fault.KERNEL_PARTITION)


FAULTS = tuple(fault.value for fault in Fault)
