"""Lets a request outlast a transfer of leadership, during which a replica group briefly has no leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio

from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command

__all__ = ["TRANSFER_S", "outlast_transfer"]

TRANSFER_S = 0.3
"""Longer than a replica group has no leader when it balances its leaders."""
POLL_S = 0.2


async def outlast_transfer(invoke: Callable[[Command], Awaitable[Command]], command: Command) -> Command:
    """Repeat a request that a replica refuses because it has just stepped down. It then forwards the request."""
    deadline = anyio.current_time() + TRANSFER_S
    response = await invoke(command)
    if response.ext.get("leaderAddr"):  # it may have stepped down at the end of a slow request
        deadline = anyio.current_time() + TRANSFER_S
    while response.code == ResponseCode.SERVICE_NOT_AVAILABLE and "leaderTerm" in response.ext:
        if anyio.current_time() >= deadline:
            break
        await anyio.sleep(POLL_S)
        response = await invoke(command)
    return response
