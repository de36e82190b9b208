"""The name servers, as request handlers use them."""

from __future__ import annotations

from typing import Protocol

from trimq.wire.command import Command

__all__ = ["NameServers"]


class NameServers(Protocol):
    """Implemented by the replica's registration."""

    async def request(self, command: Command) -> Command | None:
        """Return a name server's response, or None if none responds."""

    async def published(self) -> None:
        """Wait until the name servers have this replica group's current topics."""
