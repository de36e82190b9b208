"""A single-replica Raft group commits whatever is on its disk, despite disk faults, and opens pre-Raft stores."""

from __future__ import annotations

import errno
import random
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from broker.replication.base import (
    EntryFate,
    GroupFailed,
    NotLeading,
    ReplicaRole,
    StorageHealth,
    TransferFailed,
)
from broker.replication.membership import GroupDetail, first_entry
from broker.replication.recovery import open_survivor
from broker.replication.replicator import GroupConfig, RaftPeer, RaftReplicator
from broker.store.commit_log import open_commit_log
from broker.store.errors import StoreRefused
from broker.store.fs_memory import MemoryFileSystem
from broker.store.message_store import StoreConfig
from raft.core.types import Member, Membership
from raft.env import PeerStream
from raft.node import RaftNode
from tests.replication.helpers.members import change, removal
from tests.replication.helpers.raft_group import put_all
from tests.replication.raft_cluster import cluster
from tests.replication.small import SEGMENT_BYTES, SmallSource, SmallStore, memory_fs, open_small_store
from tests.support.network import MemoryNetwork

pytestmark = pytest.mark.trio


class Running:
    def __init__(self, store: SmallStore, source: SmallSource, replicator: RaftReplicator) -> None:
        self.store, self.source, self.replicator = store, source, replicator

    def ok(self) -> list[bytes]:
        return [payload for payload, outcome in self.source.outcomes.items() if outcome.ok]


@asynccontextmanager
async def running(
    fs: MemoryFileSystem,
    *,
    flush_sync: bool = True,
    node_id: str = "n0",
    peers: Sequence[RaftPeer] = (),
    network: MemoryNetwork | None = None,
    segment_bytes: int = SEGMENT_BYTES,
) -> AsyncIterator[Running]:
    async with open_small_store(fs) as store, trio.open_nursery() as nursery:
        source = SmallSource()
        source.log = store.log
        config = GroupConfig(
            cluster="c",
            group="g",
            node_id=node_id,
            peers=tuple(peers) or (RaftPeer(node_id),),
            client_addr="a:1",
            segment_bytes=segment_bytes,
            lone_async_flush=not flush_sync,
        )
        node = RaftNode((network or MemoryNetwork()).host("n0"), random.Random(1))
        await nursery.start(node.run)
        replicator = RaftReplicator(node, store, source, config, fs, random.Random(1))
        await nursery.start(replicator.run)
        yield Running(store, source, replicator)
        nursery.cancel_scope.cancel()


async def test_an_empty_store_is_formed_and_ready(autojump_clock: MockClock) -> None:
    async with running(memory_fs(1)) as r:
        assert r.replicator.is_ready
        status = r.replicator.status()
        assert (status.role, status.term, status.health) == (ReplicaRole.LEADER, 2, StorageHealth.OK)
        assert (status.last, status.commit, status.dispatched) == (2, 2, 2)
        assert r.replicator.replicas.voters == (("n0", "a:1"),)
        assert r.replicator.leader.addr == "a:1"


async def test_proposals_are_synced_acknowledged_and_dispatched_in_order(autojump_clock: MockClock) -> None:
    fs = memory_fs(2)
    sent = [b"%d" % number for number in range(5000)]
    async with running(fs) as r:
        for payload in sent:
            assert r.source.put(payload)
        await trio.sleep(1)
        assert r.ok() == sent
        assert [payload for _index, payload in r.store.applied] == sent
        assert r.source.batches < 20
        assert r.replicator.visible() == r.store.log.last.end
        fs.crash(keep=0.0)
    async with running(fs) as r:
        assert [payload for _index, payload in r.store.applied] == sent


async def test_entries_that_do_not_fit_a_segment_begin_the_next(autojump_clock: MockClock) -> None:
    fs = memory_fs(3)
    async with running(fs) as r:
        for number in range(60):
            r.source.put(bytes([number]) * 50_000)
            await trio.sleep(0.01)
        assert len(r.ok()) == 60
        assert len(r.store.log.sealed_segments()) >= 2
    async with running(fs) as r:
        assert len(r.store.applied) == 60


async def test_asynchronous_flush_acknowledges_before_the_sync_and_syncs_soon(autojump_clock: MockClock) -> None:
    fs = memory_fs(4)
    async with running(fs, flush_sync=False) as r:
        fs.stall("sync", 0.2)
        r.source.put(b"x")
        await trio.sleep(0.05)
        assert r.ok() == [b"x"]
        assert r.store.log.durable.index < r.store.log.last.index
        await trio.sleep(1)
        assert r.store.log.durable == r.store.log.last
        fs.crash(keep=0.0)
    async with running(fs) as r:
        assert [payload for _index, payload in r.store.applied] == [b"x"]


async def test_a_full_disk_acknowledges_nothing_and_recovers_with_space(autojump_clock: MockClock) -> None:
    fs = memory_fs(5)
    async with running(fs) as r:
        r.source.put(b"before")
        await trio.sleep(0.1)
        fs.capacity = sum(len(fs.content(path)) for path in fs.paths())
        for number in range(40):
            r.source.put(bytes([number]) * 200_000)
        await trio.sleep(1)
        status = r.replicator.status()
        assert status.health is StorageHealth.IMPAIRED
        assert status.detail.startswith("disk full")
        assert not r.replicator.admitting
        done = len(r.ok())
        assert done < 41
        await trio.sleep(5)
        assert any(outcome.result is EntryFate.UNKNOWN for outcome in r.source.outcomes.values())
        fs.capacity = 1 << 40
        await trio.sleep(2)
        assert r.replicator.status().health is StorageHealth.OK
        r.source.put(b"after")
        await trio.sleep(0.5)
        assert b"after" in r.ok()
        tried = [payload for payload, outcome in r.source.outcomes.items() if outcome.result is not EntryFate.LOST]
        assert [payload for _index, payload in r.store.applied] == tried


async def test_a_disk_error_is_final_and_never_acknowledged(autojump_clock: MockClock) -> None:
    fs = memory_fs(6)
    async with running(fs) as r:
        r.source.put(b"good")
        await trio.sleep(0.1)
        fs.fail("write", "commitlog/*", error=errno.EIO)
        r.source.put(b"bad")
        await trio.sleep(0.1)
        assert b"bad" not in r.ok()
        assert r.replicator.status().health is StorageHealth.IMPAIRED
        assert not r.replicator.is_ready
        assert not r.source.put(b"refused")
        with pytest.raises(NotLeading):
            await r.replicator.barrier()
        await trio.sleep(3.5)
        assert r.source.outcomes[b"bad"].result is EntryFate.UNKNOWN
        assert r.store.applied == [(3, b"good")]


async def test_a_stalled_disk_makes_the_outcome_unknown_after_three_seconds(autojump_clock: MockClock) -> None:
    fs = memory_fs(7)
    async with running(fs) as r:
        fs.stall("write", 10, "commitlog/*", times=1)
        r.source.put(b"slow")
        await trio.sleep(2.5)
        assert not r.source.outcomes
        await trio.sleep(1)
        assert r.source.outcomes[b"slow"].result is EntryFate.UNKNOWN
        await trio.sleep(10)
        assert [payload for _index, payload in r.store.applied] == [b"slow"]


async def test_admission_pauses_while_the_dispatcher_lags(autojump_clock: MockClock) -> None:
    async with running(memory_fs(8)) as r:
        r.store.held = True
        for number in range(40):
            r.source.put(bytes([number]) * 250_000)
            await trio.sleep(0.01)
        assert not r.replicator.has_capacity


async def test_drain_settles_everything(autojump_clock: MockClock) -> None:
    async with running(memory_fs(9)) as r:
        for number in range(100):
            r.source.put(b"%d" % number)
        await r.replicator.drain()
        assert len(r.ok()) == 100
        assert not r.replicator.admitting


async def test_a_single_replica_has_no_transfer_target(autojump_clock: MockClock) -> None:
    async with running(memory_fs(10)) as r:
        with pytest.raises(TransferFailed, match="no healthy follower"):
            await r.replicator.transfer()
        assert await r.replicator.barrier() == r.store.log.last.end
        event = await anext(r.replicator.subscribe())
        assert (event.role, event.ready) == (ReplicaRole.LEADER, True)


async def test_after_a_disk_error_the_group_stops_to_be_reopened(autojump_clock: MockClock) -> None:
    fs = memory_fs(11)

    async def until_it_ends() -> None:
        async with running(fs) as r:
            r.source.put(b"good")
            await trio.sleep(0.1)
            fs.fail("write", "commitlog/*", error=errno.EIO)
            r.source.put(b"bad")
            await trio.sleep(60)

    with pytest.raises(ExceptionGroup) as caught:
        await until_it_ends()
    assert caught.group_contains(GroupFailed, match="disk error")
    fs.heal()
    async with running(fs) as r:
        assert r.replicator.is_ready
        assert r.store.applied[0] == (3, b"good")


async def test_a_damaged_log_is_read_only(autojump_clock: MockClock) -> None:
    fs = memory_fs(12)
    async with running(fs) as r:
        for number in range(40):
            r.source.put(bytes([number]) * 60_000)
            await trio.sleep(0.01)
    first = min(path for path in fs.paths() if path.startswith("commitlog/"))
    fs.remove(next(path for path in fs.paths() if path.startswith("side/")))
    fs.flip(first, 4096 + 10)
    async with running(fs) as r:
        assert not r.replicator.is_ready
        assert r.replicator.status().health is StorageHealth.DAMAGED
        assert r.replicator.serves_reads
        assert not r.source.put(b"refused")


async def test_it_leads_at_once(autojump_clock: MockClock) -> None:
    fs = memory_fs(13)
    for _ in range(3):
        began = trio.current_time()
        async with running(fs) as r:
            assert r.replicator.is_ready
            assert trio.current_time() - began < 0.05
            await trio.sleep(0.1)
            fs.crash(keep=1.0)


async def test_a_single_replica_does_not_connect_to_its_former_address(autojump_clock: MockClock) -> None:
    fs, network = memory_fs(18), MemoryNetwork()
    async with running(fs, peers=[RaftPeer("n0", "h", 1000)]) as r:
        assert r.replicator.status().peer_address == "h:1000"

    async def greet(stream: PeerStream) -> None:
        await stream.receive_some(1)

    async with trio.open_nursery() as nursery:
        await nursery.start(network.host("h").serve, greet, "h", 1000)
        async with running(fs, network=network) as r:
            await trio.sleep(5)
            assert r.replicator.is_ready
        assert network.connections == 0
        nursery.cancel_scope.cancel()


async def test_entries_lost_to_power_loss_under_asynchronous_flush_do_not_block_startup(
    autojump_clock: MockClock,
) -> None:
    fs = memory_fs(14)
    async with running(fs, flush_sync=False) as r:
        r.source.put(b"on the disk")
        await trio.sleep(1)
        r.source.put(b"written")
        await trio.sleep(0.05)
        assert r.ok() == [b"on the disk", b"written"]
        fs.crash(keep=0.0)
    async with running(fs, flush_sync=False) as r:
        assert (r.replicator.is_ready, r.replicator.status().health) == (True, StorageHealth.OK)
        assert r.store.applied[0][1] == b"on the disk"


async def test_power_loss_under_asynchronous_flush_and_load_leaves_no_corruption(autojump_clock: MockClock) -> None:
    fs = memory_fs(19)
    async with running(fs, flush_sync=False, segment_bytes=32 << 20) as r:
        for megabytes in (10, 18):  # the first round makes the background task extend and sync the whole file
            for number in range(4 * megabytes):
                assert r.source.put(b"%d" % number + bytes(250_000))
                await trio.sleep(0.001)
            await trio.sleep(1 if megabytes == 10 else 0)
        fs.crash(keep=0.7)
    async with running(fs, flush_sync=False) as r:
        assert (r.replicator.is_ready, r.replicator.status().health) == (True, StorageHealth.OK)


async def old_store(seed: int, payloads: Sequence[bytes]) -> MemoryFileSystem:
    """Return a store as pre-Raft single replicas wrote it: all in term 1, with no votes and no member notes."""
    fs = memory_fs(seed)
    async with open_commit_log(fs) as log:
        detail = GroupDetail(strategy="local", segment_bytes=SEGMENT_BYTES)
        first = first_entry(77, Membership((Member("n0", client_address="a:1"),)), detail, 1)
        await log.form(first.lineage, SEGMENT_BYTES)
        await log.append([first], sync=True)
        source = SmallSource()
        source.log = log
        source.attach(SimpleNamespace(wake=lambda: None))
        source.begin_term(1, log.last)
        for payload in payloads:
            source.put(payload)
            await log.append(source.take(log.last, 0, 0.0, short=False), sync=True)
    return fs


@pytest.mark.parametrize("count", [0, 3])
async def test_a_legacy_store_opens_intact_and_accepts_writes(autojump_clock: MockClock, count: int) -> None:
    expected = [b"old %d" % number for number in range(count)]
    fs = await old_store(15, expected)
    for incarnation in range(3):
        async with running(fs) as r:
            assert r.replicator.is_ready
            assert (r.replicator.strategy, r.replicator.replicas.voters) == ("raft", (("n0", "a:1"),))
            expected.append(b"new %d" % incarnation)
            assert r.source.put(expected[-1])
            await trio.sleep(0.1)
            assert [payload for _index, payload in r.store.applied] == expected
            fs.crash(keep=0.0)


async def test_a_legacy_store_opens_when_its_first_entry_is_deleted(autojump_clock: MockClock) -> None:
    fs = await old_store(16, [bytes([number]) * 100_000 for number in range(20)])
    async with open_small_store(fs) as store:
        store.allow(store.log.last.index)
        await store.wait_dispatched(store.log.last.index)
        await store.snapshot()
        await store.log.drop_first_segments(1)
        assert store.log.first_index > 1
    for incarnation in range(3):
        async with running(fs) as r:
            assert r.replicator.is_ready
            assert r.source.put(b"new")
            await trio.sleep(0.1)
            assert len(r.store.applied) == 21 + incarnation


async def test_a_store_of_another_replica_is_refused_with_a_remedy(autojump_clock: MockClock) -> None:
    fs = await old_store(17, [b"old"])
    with pytest.raises(ExceptionGroup) as caught:
        async with running(fs, node_id="n1"):
            pass
    assert caught.group_contains(StoreRefused, match="set dLegerSelfId=n0")


async def test_the_last_of_three_replicas_goes_on_alone(autojump_clock: MockClock) -> None:
    async with cluster(start=False) as c:
        c.config_cluster = "c"
        await c.start()
        await put_all(await c.ready("g"), [b"three"])
        for name in ("n1", "n2"):
            await change(c, removal(name, maintenance=True))
        await put_all(await c.ready("g"), [b"one"])
        await c.machines["n0"].kill()
    async with running(c.machines["n0"].disks["g"]) as r:
        assert r.source.put(b"alone")
        await trio.sleep(0.5)
        assert [payload for _index, payload in r.store.applied] == [b"three", b"one", b"alone"]


@pytest.mark.parametrize(
    ("strategy", "name", "remedy"),
    [
        (
            "raft",
            "n1",
            "enableDLegerCommitLog=true, dLegerSelfId=n1 and dLegerPeers=n0-n0:40911;n1-n1:40911;n2-n2:40911",
        ),
        ("async", "n0", "brokerRole=ASYNC_MASTER"),
        ("sync", "n0", "brokerRole=SYNC_MASTER"),
        ("async", "n2", "brokerRole=SLAVE and brokerId=2"),
    ],
)
async def test_a_store_of_a_larger_group_is_refused_with_the_keys_that_open_it(
    autojump_clock: MockClock, strategy: str, name: str, remedy: str
) -> None:
    async with cluster(strategy=strategy) as c:
        await c.until(lambda: c.leader("g") is not None and len(c.leader("g").replicator.replicas.voters) == 3, 20)
        await c.settled("g")
        machine = c.machines[name]
        await machine.kill()
        with pytest.raises(ExceptionGroup) as caught:
            async with running(machine.disks["g"]):
                pass
    assert caught.group_contains(StoreRefused, match=f"replace that key with {re.escape(remedy)}$")


@pytest.mark.parametrize("strategy", ["raft", "async"])
async def test_a_store_whose_peers_are_gone_runs_alone_after_the_recovery_that_its_refusal_names(
    autojump_clock: MockClock, strategy: str
) -> None:
    async with cluster(start=False, strategy=strategy) as c:
        c.config_cluster = "c"
        await c.start()
        await c.until(lambda: c.leader("g") is not None and len(c.leader("g").replicator.replicas.voters) == 3, 20)
        await c.settled("g")
        await c.machines["n1"].kill()
    fs = c.machines["n1"].disks["g"]
    with pytest.raises(ExceptionGroup) as caught:
        async with running(fs):
            pass
    assert caught.group_contains(StoreRefused, match="if they are gone for good, run trimq broker recover")

    alone = GroupConfig(cluster="c", group="g", node_id="n0", peers=(RaftPeer("n0"),), client_addr="a:1")
    async with open_small_store(fs) as store:
        clock = store.clock
    async with open_survivor(fs, clock, StoreConfig(), alone) as survivor:
        await survivor.recover(random.Random(1))
    async with running(fs) as r:
        assert r.source.put(b"alone")
        await trio.sleep(0.5)
        assert r.ok() == [b"alone"]
