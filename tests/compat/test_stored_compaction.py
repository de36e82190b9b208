"""A store with a compacted topic and an expired message opens in every later version.

    python -m tests.compat.test_stored_compaction COMMIT

writes a new data set. The compacted block of queue 0 is referenced in its snapshot, and that of queue 1 only in the
log.
"""

from __future__ import annotations

import sys
import tarfile
import tempfile
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

import trimq
from broker.config import BrokerConfig, FlushDiskType
from broker.topics import compaction
from tests.compat.stored import unpack
from trimq.standalone import open_standalone

HERE = Path(__file__).parent
CONFIG = BrokerConfig(broker_name="stored", segment_bytes=8 << 20, flush_disk_type=FlushDiskType.SYNC_FLUSH)
QUEUES = [trimq.Queue("T", "stored", number) for number in (0, 1)]


@pytest.mark.parametrize("archive", sorted(HERE.glob("compaction-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_stored_blocks_and_times_to_live_hold(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)

    async def read_back() -> None:
        async with (
            open_standalone(tmp_path / "store", configure=CONFIG) as server,
            trimq.connect(server.namesrv) as mq,
            mq.pull() as reader,
        ):
            for queue in QUEUES:
                found = [(each.offset, *each.keys, each.body) for each in (await reader.read(queue, 0)).messages]
                assert found == [(1, "b", b"1"), (2, "a", b"2")]
            assert [each.body async for each in reader.iterate("plain")] == [b"stays"] * 2

    trio.run(read_back)


async def fill(store: Path, archive: Path) -> None:
    for queue in QUEUES:
        async with (
            open_standalone(store, configure=CONFIG) as server,
            trimq.connect(server.namesrv) as mq,
            mq.producer() as producer,
            mq.pull() as reader,
        ):
            await mq.admin.create_topic("T", queues=2, compacted=True)
            await mq.send("plain", "stays")
            await mq.send("plain", "goes", ttl=timedelta(seconds=1))
            messages = [trimq.Message(topic="T", body=b"%d" % n, keys=[key]) for n, key in enumerate("aba")]
            await producer.send_batch(messages, queue=queue)
            while (await reader.read(queue, 0)).messages[0].offset == 0:  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(0.1)
            with tarfile.open(archive, "w:xz") as packed:
                packed.add(store, "store")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, patch.object(compaction, "NEW_BYTES_MIN", 1):
        trio.run(fill, Path(folder), HERE / f"compaction-{sys.argv[1]}.tar.xz")
