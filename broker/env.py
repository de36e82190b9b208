"""The broker's interface to the outside world: time, network, disk and randomness. The simulator supplies its own."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from broker.object_stores import object_store
from broker.store.fs import open_file_system
from trimq.platform import boot_id, resident_bytes
from trimq.remoting.listening import Descriptors
from trimq.remoting.spare_ports import offer_port
from trimq.remoting.system import SystemClock, TrioNetwork, connection_limit
from trimq.version import VERSION, full_version

if TYPE_CHECKING:
    import trio

    from broker.config import BrokerConfig
    from broker.store.fs import FileSystem
    from broker.store.tier import ObjectStore
    from trimq.env import Clock, Network

__all__ = ["Env", "system_env"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Env:
    """The external dependencies of a broker process."""

    clock: Clock
    network: Network
    open_fs: Callable[[str], AbstractAsyncContextManager[FileSystem]]
    """Opens a file system rooted at a `storePathRootDir`, exclusively. In production, `store.fs.open_file_system`."""
    open_tier: Callable[[BrokerConfig], ObjectStore] = object_store
    """Returns the object store for a `tierLocation`."""
    seed: str
    """The seed from which each component derives its own random stream.

    Every process run needs a new seed, because store ids, message ids and election timeouts are derived from it.
    """
    connections_max: int = 10_000
    """The maximum number of client connections. `open_broker` divides it among the configured replicas."""
    descriptors: Descriptors = field(default_factory=Descriptors)
    """Limits the connections of all replicas together, including those that are added at run time."""
    node_ports: frozenset[int] = frozenset()
    """The ports that the node's other processes need, whether or not they are running."""
    offer_port: Callable[[str, int, trio.Event], AbstractAsyncContextManager[None]] = lambda *_: nullcontext()
    """Lets other servers on the machine ask for a host's port, which sets the event (`trimq.remoting.spare_ports`)."""
    boot_id: str = ""
    """Changes when the machine reboots, after which unsynced writes may be lost. Empty if unknown."""
    memory_bytes: int = 4 << 30
    """The machine's memory. A consumer's lag counts as large when it exceeds a share of this."""
    resident_bytes: Callable[[], int | None] = lambda: None
    """Returns the memory that the process occupies, or None if that is unknown."""
    pid: int = 0
    """The process id reported to operators, or 0 if not applicable."""
    version: str = VERSION
    """The version reported to operators. A real process appends its commit; a simulation must not depend on it."""
    copied_groups: tuple[str, ...] = ()
    """If the process runs on private copies of stores, their replica groups. It cannot reach any others."""

    def rng(self, node: str, purpose: str) -> random.Random:
        """Return a reproducible random stream for one purpose on one node, independent of all other streams."""
        return random.Random(f"{self.seed}/{node}/{purpose}")


def system_env(seed: str | None = None) -> Env:
    """Return this machine's clock, network, disks and limits. Every broker outside a simulation starts from this."""
    return Env(
        clock=SystemClock(),
        network=TrioNetwork(),
        open_fs=open_file_system,
        seed=seed or f"{random.SystemRandom().getrandbits(128):032x}",
        descriptors=Descriptors(connection_limit(most=sys.maxsize)),
        offer_port=offer_port,
        pid=os.getpid(),
        version=full_version(),
        boot_id=boot_id(),
        resident_bytes=resident_bytes,
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
    )
