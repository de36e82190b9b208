"""A store of format 2, whose first segments are in a tier, opens in every later version.

    python -m tests.compat.test_stored_tier COMMIT

writes a new data set with the current version. Keep it alongside the others when the format changes.
"""

from __future__ import annotations

import sys
import tarfile
import tempfile
from pathlib import Path

import pytest
import trio

import trimq
from broker.config import BrokerConfig
from tests.broker.machines import until
from tests.compat.stored import unpack
from trimq.standalone import open_standalone

HERE = Path(__file__).parent
BODIES = [b"%3d" % number * 1000 for number in range(60)]


def config(directory: Path) -> BrokerConfig:
    return BrokerConfig(
        broker_name="stored",
        segment_bytes=64 << 10,
        tier=str(directory / "tier"),
        tier_local_bytes=0,
        reserved_hours=87_000,
    )


@pytest.mark.trio
@pytest.mark.parametrize("archive", sorted(HERE.glob("tier-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
async def test_tiered_segments_are_readable(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    async with (
        open_standalone(tmp_path / "store", configure=config(tmp_path)) as server,
        trimq.connect(server.namesrv) as mq,
        mq.pull() as reader,
    ):
        assert sorted([each.body async for each in reader.iterate("T")]) == BODIES


async def fill(directory: Path, archive: Path) -> None:
    (directory / "tier").mkdir()
    async with (
        open_standalone(directory / "store", configure=config(directory)) as server,
        trimq.connect(server.namesrv) as mq,
    ):
        for body in BODIES:
            await mq.send("T", body)
        await until(lambda: len(list((directory / "store").rglob("*.tier"))) > 1, 60)
    with tarfile.open(archive, "w:xz") as packed:
        for name in ("store", "tier"):
            packed.add(directory / name, name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        trio.run(fill, Path(folder), HERE / f"tier-{sys.argv[1]}.tar.xz")
