"""Tiered storage as clients and operators see it."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import trio

from broker.admin.http_status import make_pages
from broker.config import ConfigError, parse_settings
from broker.object_stores import Folder
from broker.store.tier import ObjectStore
from tests.broker.helpers import maintenance
from tests.broker.helpers.tiering import BODIES, KEYS, WithTier, send_all
from tests.broker.machines import open_cluster, until
from tests.broker.pop_user import PopUser
from tests.broker.support import drained, messages, open_local, open_user
from trimq.wire.codes import RequestCode as Code
from trimq.wire.codes import ResponseCode

QUERY = {"topic": "T", "key": "k0", "maxNum": "9", "beginTimestamp": "0", "endTimestamp": str(1 << 60)}


@pytest.mark.trio
@pytest.mark.parametrize("fault", ["away", "hangs"])
async def test_readers_of_tiered_messages_get_an_error_in_an_outage_and_miss_nothing(
    fault: str, autojump_clock: object
) -> None:
    world = WithTier()
    async with open_local(world, **KEYS) as (_, user, _):
        await user.send("later", b"level", props={"DELAY": "3"})
        await user.send("later", b"timer", props={"TIMER_DELAY_SEC": "10"})
        await send_all(user)
    world.objects.fault = fault
    async with open_local(world, **KEYS) as (replica, user, _):
        await trio.sleep(15)
        popper = PopUser(user, "poppers", "T")
        for response in (
            await user.pull("T", 0, 0),
            await popper.request(),
            await user.request(Code.QUERY_MESSAGE, QUERY),
            await user.request(Code.SEARCH_OFFSET_BY_TIMESTAMP, {"topic": "T", "queueId": "0", "timestamp": "1"}),
        ):
            assert (response.code, "is unavailable" in response.remark) == (ResponseCode.SYSTEM_ERROR, True), response
        with trio.fail_after(0.1):
            await user.send("T", b"new")
            assert [each.body for each in await drained(user, "T", 0, 25, start=23)] == [BODIES[23], b"new"]
        page = (await make_pages(replica.parts)["/metrics"]({}))[2].decode()
        assert [line[-2:] for line in page.splitlines() if line.startswith("trimq_tier_away")] == [" 1"]
        world.objects.fault = ""
        await trio.sleep(6)
        assert {each.body for each in await drained(user, "later", 0, 2)} == {b"level", b"timer"}
        assert [each.body for each in messages(await user.request(Code.QUERY_MESSAGE, QUERY))] == BODIES[:1]
        assert [each.body for _ in range(25) for each in await popper.pop(1)] == [*BODIES, b"new"]


@pytest.mark.trio
@pytest.mark.parametrize("by", ["entries", "files"])
async def test_an_empty_replica_is_rebuilt_and_serves_all_after_a_failover(by: str, autojump_clock: object) -> None:
    world = WithTier()
    async with open_cluster(world=world, admin_allow=("10.0.0.0/16",), **KEYS) as cluster:
        leader = await cluster.ready()
        async with open_user(world, leader.replica().address) as user:
            await send_all(user)
        for node in cluster.nodes:
            await node.replica().store.log.drop_first_segments(int(by == "files"))
            await node.kill(keep=0.0)
            await node.start()
        leader = await cluster.ready()
        fresh, first = cluster.followers()[-1], 5 if by == "files" else 0
        await maintenance.replace(cluster, fresh)
        await trio.sleep(3)
        await leader.kill()
        await cluster.ready()
        world.objects.held = {
            name: data for name, data in world.objects.held.items() if name.endswith(f"@n{fresh.number}")
        }
        await fresh.kill(keep=0.0)
        await fresh.start()
        async with open_user(world, fresh.replica().address) as user:
            assert [each.body for each in await drained(user, "T", 0, 24, start=first)] == BODIES[first:]
        assert (tier := fresh.replica().store.tier) is not None
        assert tier.read_bytes > 3 << 20


@pytest.mark.trio
async def test_an_installation_outlasts_slow_moves(autojump_clock: object) -> None:
    world = WithTier()
    async with open_cluster(world=world, **KEYS) as cluster:
        leader = await cluster.ready()
        behind, other = cluster.followers()
        await behind.stop()
        async with open_user(world, leader.replica().address) as user:
            await send_all(user)
        for node in (leader, other):
            await node.replica().store.log.drop_first_segments(3)
        world.objects.put_s = 35
        await behind.start()
        await until(lambda: behind.broker and [r for r in behind.broker.replicas if r.store.log.first_index > 1], 44)


@pytest.mark.parametrize(
    "keys",
    [
        {"tierLocation": "relative/s3cret"},
        {"tierLocation": "http://me:s3cret@127.0.0.1/bucket"},
        {"tierLocation": "s3://bucket"},
        {"tierLocation": "http://127.0.0.1/bucket"},
        {"tierLocation": "/folder", "tierCredentials": '{"accessKey":"me","secretKey":"s3cret-1"}'},
        {"tierLocation": "http://127.0.0.1/bucket", "tierCredentials": "me:s3cret-1"},
    ],
)
def test_endpoint_and_account_are_explicit_and_errors_show_no_secret(keys: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"^tier") as refused:
        parse_settings(keys)
    assert "s3cret" not in str(refused.value)


async def keeps_its_promises(objects: ObjectStore) -> None:
    data = random.Random(0).randbytes(9 << 20)

    async def read(at: int, size: int) -> bytes:
        return data[at : at + size]

    async def breaks(at: int, size: int) -> bytes:
        if at:
            raise OSError("bad sector")
        return bytes(size)

    assert await objects.names("c%1/g/") == []
    for name in ("c%1/g/a@n0", "c%1/g/b@n0"):
        await objects.put(name, len(data), read)
    with pytest.raises(OSError, match="bad sector"):
        await objects.put(name, len(data), breaks)
    for at in (0, 5, len(data) - 3, len(data) + 3):
        assert await objects.get(name, at, 10) == data[at : at + 10]
    assert await objects.names("c%1/g/b") == [name]
    for _ in range(2):
        await objects.delete(name)
    assert await objects.get(name, 0, 1) == b""


@pytest.mark.trio
async def test_a_folder_stores_objects_and_is_unavailable_without_its_root(tmp_path: Path) -> None:
    await keeps_its_promises(Folder(tmp_path))
    with pytest.raises(OSError, match="the directory does not exist"):
        await Folder(tmp_path / "unmounted").get("a", 0, 1)
