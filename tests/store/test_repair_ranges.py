"""Corruption is repaired in ranges, with one detection, one outage of the replica and few requests to its peers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio

from broker.replication.storage import RaftStorage
from broker.store.commit_log import CommitLog, open_commit_log
from broker.store.errors import EntryDamaged
from broker.store.fs_memory import MemoryFileSystem
from broker.store.segment import HEADER_BLOCK_BYTES, segment_path, side_path
from raft.repair import REPAIR_REQUEST, REPAIR_RESPONSE, Repairer, RepairServer
from tests.store.support import LINEAGE, chain, data, fill, memory, open_store, whole

pytestmark = pytest.mark.trio

SEGMENT = 4 << 20


async def _copies(entries: int, size: int) -> tuple[MemoryFileSystem, MemoryFileSystem]:
    """Return two stores with the same log."""
    stores = memory(1), memory(2)
    for fs in stores:
        async with open_commit_log(fs) as log:
            await log.form(LINEAGE, SEGMENT)
            while log.last.index < entries:
                await log.append(chain(log.last, 64, size=size, segment_bytes=SEGMENT))
            await log.quiet()  # its side files are written
            await log.marks.put(floor=log.last, dispatched=log.last.index)
    return stores


def _storage(log: CommitLog, fs: MemoryFileSystem) -> RaftStorage:
    own: Any = None
    detail: Any = None  # both are needed only to form a group
    return RaftStorage(log, fs, own, detail, lambda: 0, lambda: 0)


async def _repair(log: CommitLog, fs: MemoryFileSystem, peer: CommitLog, peer_fs: MemoryFileSystem) -> int:
    """Repair the log from a peer, and return the number of requests that it took."""
    questions = 0

    def to_peer(_: str, fields: Sequence[Any], __: Sequence[bytes]) -> bool:
        nonlocal questions
        assert fields[0] == REPAIR_REQUEST
        questions += 1
        session.request("n0", fields)
        return True

    def back(_: str, fields: Sequence[Any], body: Sequence[bytes]) -> bool:
        assert fields[0] == REPAIR_RESPONSE
        repairer.reported(fields, memoryview(b"".join(body)))
        return True

    session = RepairServer(_storage(peer, peer_fs), lambda: peer.last.index, back)
    repairer = Repairer(_storage(log, fs), lambda: ["n1"], to_peer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        assert await repairer.run()
        nursery.cancel_scope.cancel()
    return questions


async def test_the_whole_segment_is_repaired_after_corruption_is_found() -> None:
    fs, peer_fs = await _copies(3000, 500)
    async with open_commit_log(fs) as log, open_commit_log(peer_fs) as peer:
        rotten = [50, 51, 52, 90, *range(200, 2000, 24), 2500]
        for index in rotten:
            fs.flip(segment_path(0), HEADER_BLOCK_BYTES + log.position_of(index) + 200)
        with pytest.raises(EntryDamaged):
            await log.check(90, 1)
        found: list[int] = []
        log.on_fault = lambda fault: found.append(fault.damage.first_index if fault.damage else 0)
        await _repair(log, fs, peer, peer_fs)
        assert data(await whole(log)) == data(await whole(peer))
        for index in rotten:
            await log.check(index, 1)
        assert found == []  # no corrupt entry is left


@pytest.mark.parametrize("found_by", ["a reader", "the opening"])
async def test_entries_missing_after_a_truncation_are_requested_in_ranges(found_by: str) -> None:
    fs, peer_fs = await _copies(4300, 1000)
    fs.replace(segment_path(0), fs.content(segment_path(0))[:10_000])
    if found_by == "the opening":
        fs.remove(side_path(0))  # otherwise opening would not read the segment
    async with open_commit_log(fs) as log, open_commit_log(peer_fs) as peer:
        peer_entries = await whole(peer)  # cached entries must not make the peer's responses smaller
        if found_by == "a reader":
            with pytest.raises(EntryDamaged):
                await log.read(3000, 1)
        assert log.fault is not None
        assert await _repair(log, fs, peer, peer_fs) <= 6  # 4 MiB, at 1 MiB per response
        assert data(await whole(log)) == data(peer_entries)


async def test_retention_that_meets_corruption_logs_one_line(caplog: pytest.LogCaptureFixture) -> None:
    fs = memory()
    async with open_store(fs) as writer:
        log = writer.store.log
        await fill(log, 3)
        fs.flip(segment_path(0), HEADER_BLOCK_BYTES + 200)

        async def retain() -> None:
            await log.check(1, 1)

        await writer.store._try(retain, "retention failed")
    [line] = [record for record in caplog.records if record.message == "retention failed"]
    assert line.exc_info is None
    assert "checksum" in line.__dict__["error"]
