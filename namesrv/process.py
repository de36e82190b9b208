"""Opens a name server on this machine's network, within its process's limit of open files."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from namesrv.config import NamesrvConfig
from namesrv.kv_config import KVFile
from namesrv.server import serve_namesrv
from trimq.remoting.listening import Descriptors, ServerLimits
from trimq.remoting.system import TrioNetwork, connection_limit

__all__ = ["open_name_server"]

RESERVED_DESCRIPTORS = 64
"""What a process without stores keeps for itself, and for the connections that it is refusing."""


@asynccontextmanager
async def open_name_server(
    config: NamesrvConfig, kv: KVFile | None = None, *, sharing: Descriptors | None
) -> AsyncIterator[int]:
    """Run a name server for the duration of the block, and yield its port.

    `sharing` has the descriptors of a broker that the process opens next, or is None if there is no broker. The name
    server takes up to half of them for good, so that the clients of one server cannot lock out those of the other.

    Raises the errors of `serve_namesrv`, in an exception group.
    """
    if sharing is None:
        connections_max = connection_limit(reserve=RESERVED_DESCRIPTORS)
    else:
        connections_max = max(1, min(ServerLimits().connections_max, sharing.free // 2))
        sharing.free -= connections_max
    limits = ServerLimits(connections_max=connections_max)
    async with trio.open_nursery() as nursery:
        yield await nursery.start(partial(serve_namesrv, config, TrioNetwork(), kv=kv, limits=limits))
        nursery.cancel_scope.cancel()
