"""A list of servers that share no state, in which each address of a host name counts as a server of its own.

A connection by name would reach only one of them, as with the pods behind a headless Kubernetes service.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

import anyio

from trimq.remoting.client import RemotingClient

__all__ = ["RESOLVE_S", "ServerList"]

RESOLVE_S: Final = 5.0
"""How long the addresses of a name are used before it is resolved again."""


class ServerList:
    def __init__(self, client: RemotingClient, given: Sequence[str]) -> None:
        self.given = tuple(given)
        self._client = client
        self._resolved: dict[str, list[str]] = {}
        self._resolved_at = -inf

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(each for given in self.given for each in self._resolved.get(given, [given])))

    @property
    def has_names(self) -> bool:
        return any(map(self._client.is_named, self.given))

    @property
    def is_unresolved(self) -> bool:
        return self._resolved_at == -inf

    def replace(self, given: Sequence[str]) -> None:
        self.given, self._resolved_at = tuple(given), -inf

    async def resolve(self) -> None:
        """Resolve the names, unless that was done a moment ago. One that does not resolve keeps its addresses."""
        if anyio.current_time() < self._resolved_at + RESOLVE_S:
            return
        if self.has_names:
            async with anyio.create_task_group() as tasks:
                for given in filter(self._client.is_named, self.given):
                    tasks.start_soon(self._resolve, given)
        self._resolved_at = anyio.current_time()

    async def _resolve(self, given: str) -> None:
        if found := await self._client.each_address(given):
            self._resolved[given] = found
