"""A store with logical queues opens in every later version, with its chains, messages and offsets.

    python -m tests.compat.test_stored_logical_queues COMMIT

writes a new data set. Queue 0 is in its snapshot. Queue 1 moved in from another replica group later, and is only in the
log.
"""

from __future__ import annotations

import json
import sys
import tarfile
import tempfile
from pathlib import Path

import pytest
import trio

import trimq
from broker.config import BrokerConfig, FlushDiskType
from tests.compat.stored import unpack
from trimq.admin.placement import Placement
from trimq.admin.session import Session
from trimq.client.requests import BrokerApi
from trimq.message.names import LOGICAL_GROUP
from trimq.standalone import open_standalone
from trimq.wire.codes import RequestCode

HERE = Path(__file__).parent
CONFIG = BrokerConfig(broker_name="stored", segment_bytes=8 << 20, flush_disk_type=FlushDiskType.SYNC_FLUSH)
OWN, CAME = (trimq.Queue("T", LOGICAL_GROUP, number) for number in (0, 1))


@pytest.mark.parametrize("archive", sorted(HERE.glob("logical-*.tar.xz")), ids=lambda path: path.name.split(".")[0])
def test_stored_logical_queues_go_on(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)

    async def read_back() -> None:
        async with (
            open_standalone(tmp_path / "store", configure=CONFIG) as server,
            trimq.connect(server.namesrv) as mq,
            mq.pull() as reader,
        ):
            chain = (await Placement.of(Session(mq.instance.remoting, server.namesrv), "T")).chains[1]
            assert [(each.bname, each.logicOffset) for each in chain] == [("other", 0), ("stored", 7)]
            for queue, offset, body in ((OWN, 0, b"before"), (CAME, 7, b"behind")):
                (message,) = (await reader.read(queue, offset)).messages
                assert (message.offset, message.body) == (offset, body)
            assert await BrokerApi(mq.instance).committed("G", CAME) == 5

    trio.run(read_back)


async def fill(store: Path, archive: Path) -> None:
    async with open_standalone(store, configure=CONFIG) as server, trimq.connect(server.namesrv) as mq:
        await (await Placement.of(Session(mq.instance.remoting, server.namesrv), "T")).change({0: "stored"})
        await mq.send("T", b"before")
    async with open_standalone(store, configure=CONFIG) as server, trimq.connect(server.namesrv) as mq:
        session = Session(mq.instance.remoting, server.namesrv)
        await (await Placement.of(session, "T"))._notify("stored", 2, range(0))
        handed = {
            "topic": "T",
            "chains": {1: [[0, "other", 0, 0, 7, 1], [1, "stored", 0, 7, -1, 0]]},
            "readers": {1: {"G": {"offset": 5, "reset": False, "owner": ""}}},
            "settings": {},
        }
        await session.request(server.broker, RequestCode.HAND_OVER_QUEUES, {}, json.dumps(handed).encode())
        async with mq.producer() as producer:
            await producer.send(trimq.Message(topic="T", body=b"behind"), queue=CAME)
        with tarfile.open(archive, "w:xz") as packed:
            packed.add(store, "store")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        trio.run(fill, Path(folder), HERE / f"logical-{sys.argv[1]}.tar.xz")
