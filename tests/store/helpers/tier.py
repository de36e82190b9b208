"""Helpers that `test_tier.py` shares with other tests."""

from __future__ import annotations

import trio

from broker.store.tier import Read


class Objects:
    """An object store in memory, with faults on command."""

    def __init__(self) -> None:
        self.held: dict[str, bytes] = {}
        self.fault = ""
        self.put_s = 0.0
        self.unreadable: dict[str, str] = {}
        """The objects that are "archived" or that hang, while all else works."""

    async def _call(self) -> None:
        await trio.sleep(1e6 if self.fault == "hangs" else 0)
        if self.fault == "away":
            raise OSError("no route")

    async def put(self, name: str, size: int, read: Read) -> None:
        await self._call()
        if self.fault == "full":
            raise OSError("QuotaExceeded")
        data = await read(0, size)
        await trio.sleep(self.put_s)
        self.held[name] = data[:-1] + b"?" if self.fault == "garbles" else data

    async def get(self, name: str, at: int, size: int) -> bytes:
        await self._call()
        if name in self.unreadable:
            await trio.sleep(1e6 if self.unreadable[name] == "hangs" else 0)
            raise OSError("InvalidObjectState: archived")
        return self.held.get(name, b"")[at : at + size]

    async def names(self, prefix: str) -> list[str]:
        await self._call()
        return [name for name in self.held if name.startswith(prefix)]

    async def delete(self, name: str) -> None:
        await self._call()
        self.held.pop(name, None)
