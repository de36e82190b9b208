"""Partial reads of an entry are validated like whole ones."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from broker.store.errors import EntryDamaged
from broker.store.fs_memory import _MemoryFile
from broker.store.scattered_reads import ScatteredReads
from tests.broker.support import open_local
from trimq.message.ids import parse_offset_message_id


@pytest.mark.trio
async def test_damage_after_the_first_read_is_found(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_local() as (replica, user, _world):
        sent = await user.send("T", b"x" * 20_000)
        position, log = parse_offset_message_id(sent.ext["msgId"])[1] + 10_000, replica.store.log
        reads, pread = ScatteredReads(log), _MemoryFile.pread

        async def read() -> bytes:
            log._recent.clear()
            log._cold.clear()
            return await reads.read(position, 3_000)

        async def damaged(file: _MemoryFile, at: int, size: int) -> bytes:
            return (await pread(file, at, size)).replace(b"x", b"y")

        assert await read() == await read() == b"x" * 3_000
        monkeypatch.setattr(_MemoryFile, "pread", damaged)
        with pytest.raises(EntryDamaged):
            await read()
