"""A replica returns with a corrupt log, while its group has lost messages or lacks another replica."""

from __future__ import annotations

import errno
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import pytest
import trio

from broker.config import Strategy
from broker.store.entry import MARKER
from broker.store.fs_memory import _MemoryFile
from broker.store.segment import segment_path
from tests.broker.helpers.lost_tails import expire_log, saved_by
from tests.broker.machines import in_sync, open_cluster, open_master_slave, until
from tests.broker.support import open_user
from tests.replication.raft_cluster import bring_back, copy_of

pytestmark = pytest.mark.trio


async def send_each(cluster, node, *bodies, wait=2):
    async with open_user(cluster.world, node.replica().address) as user:
        for body in bodies:
            assert (await user.send("T", body)).code == 0
    await trio.sleep(wait)


def corrupt(cluster, node, body, part):
    disk, path = cluster.world.disk(f"n{node.number}/broker-a"), segment_path(0)
    at = disk.content(path).index(body)
    disk.flip(path, at if part == "body" else disk.content(path).rindex(MARKER, 0, at))


@pytest.mark.parametrize("after_retention", [False, True])
@pytest.mark.parametrize("part", ["header", "body"])
@pytest.mark.parametrize("hit", [b"shared 1", b"alone 1", b"alone 2", b"alone 3"])
async def test_a_former_master_with_a_corrupt_log_saves_what_is_intact(autojump_clock, hit, part, after_retention):
    alone = [b"alone 1", b"alone 2", b"alone 3"]
    async with open_master_slave(Strategy.ASYNC, slaves=1, reserved_s=30) as cluster:
        master, slave = cluster.nodes
        await send_each(cluster, master, b"shared 1", b"shared 2")
        await slave.kill()
        await send_each(cluster, master, *alone)
        await master.kill()
        await slave.start()
        await trio.sleep(1)
        await slave.replica().replicator.promote(force=True)
        if after_retention:
            await expire_log(cluster, await cluster.ready())
        corrupt(cluster, master, hit, part)
        await master.start()
        await until(lambda: len(in_sync(cluster)) == 2, 60)
        assert await saved_by(cluster, master) == [[body for body in alone if body != hit]]


@pytest.mark.parametrize("has_lost", [False, True])
async def test_a_corrupt_raft_replica_saves_only_what_its_group_lost(autojump_clock, has_lost):
    async with open_cluster(reserved_s=30) as cluster:
        witness = await cluster.ready()
        restored, absent = cluster.followers()
        await send_each(cluster, witness, b"shared")
        disk = cluster.world.disk(f"n{restored.number}/broker-a")
        backup = copy_of(disk)
        await absent.kill()
        await send_each(cluster, witness, b"first", b"second", b"third", wait=0)
        await witness.kill(keep=0.0)
        await restored.kill()
        if has_lost:
            bring_back(disk, backup)
        await restored.start()
        await absent.start()
        await cluster.ready()
        corrupt(cluster, witness, b"second", "header")
        await witness.start()
        await trio.sleep(30)
        assert witness.replica().store.log.last == (await cluster.ready()).replica().store.log.last
        assert await saved_by(cluster, witness) == ([[b"first", b"third"]] if has_lost else [])


async def test_a_repaired_replica_votes_while_another_is_down(autojump_clock):
    async with open_cluster() as cluster:
        await send_each(cluster, await cluster.ready(), b"first", b"second", b"third")
        repaired, absent = cluster.followers()
        await absent.kill()
        await repaired.stop()
        await trio.sleep(10)
        corrupt(cluster, repaired, b"first", "header")
        await repaired.start()
        await send_each(cluster, await cluster.ready(), b"fourth")


async def test_a_log_that_was_truncated_before_the_fork_rejoins_an_idle_group(autojump_clock, caplog):
    async with open_master_slave(Strategy.ASYNC, slaves=1) as cluster:
        master, slave = cluster.nodes
        await send_each(cluster, master, b"shared")
        await slave.kill()
        await send_each(cluster, master, *[b"alone"] * 20)
        await master.kill()
        await slave.start()
        await trio.sleep(1)
        await slave.replica().replicator.promote(force=True)
        disk = master.disks["broker-a"]
        disk.replace(segment_path(0), disk.content(segment_path(0)).partition(b"shared")[0])
        await master.start()
        await until(lambda: len(in_sync(cluster)) == 2, 60)
    assert "committed entries are missing here" in caplog.text


@contextmanager
def bad_sector(disk, path, offset):
    """Fail the reads that cover one byte of a file, until the file is replaced."""

    async def pread(file, at, size):
        if file._inode is inode and at <= offset < at + size:
            raise OSError(errno.EIO, "bad sector")
        return await healthy(file, at, size)

    healthy, inode = _MemoryFile.pread, disk._names[path]
    with patch.object(_MemoryFile, "pread", pread):
        yield


@pytest.mark.parametrize("is_readable", [False, True])
async def test_a_running_master_saves_from_memory_what_its_disk_has_lost(autojump_clock, is_readable):
    alone = [b"alone 1", b"alone 2", b"alone 3"]
    async with open_master_slave(Strategy.ASYNC, slaves=1) as cluster:
        master, slave = cluster.nodes
        disk, path = master.disks["broker-a"], segment_path(0)
        cluster.world.network.partition(master.ip, [slave.ip])
        await send_each(cluster, master, *alone)
        await slave.replica().replicator.promote(force=True)
        at = disk.content(path).index(b"alone 2")
        disk.flip(path, at)
        with nullcontext() if is_readable else bad_sector(disk, path, at):
            cluster.world.network.heal()
            await trio.sleep(10)
        await until(lambda: len(in_sync(cluster)) == 2, 60)
        assert await saved_by(cluster, master) == [alone]


async def test_a_tail_is_kept_while_a_sector_of_it_is_unreadable(autojump_clock):
    async with open_master_slave(Strategy.ASYNC, slaves=1) as cluster:
        master, slave = cluster.nodes
        disk, path = master.disks["broker-a"], segment_path(0)
        cluster.world.network.partition(master.ip, [slave.ip])
        await send_each(cluster, master, b"alone")
        await master.stop()
        await master.start()
        await trio.sleep(2)
        await slave.replica().replicator.promote(force=True)
        with bad_sector(disk, path, disk.content(path).index(b"alone")):
            cluster.world.network.heal()
            await trio.sleep(10)
        await until(lambda: len(in_sync(cluster)) == 2, 60)
        assert await saved_by(cluster, master) == [[b"alone"]]


async def test_a_bad_sector_after_the_end_of_a_log_does_not_delay_its_replacement(autojump_clock):
    async with open_cluster(reserved_s=30) as cluster:
        leader = await cluster.ready()
        lagging, other = cluster.followers()
        await send_each(cluster, leader, b"early")
        cluster.world.network.partition(lagging.ip, [leader.ip, other.ip])
        await expire_log(cluster, leader)
        with bad_sector(lagging.disks["broker-a"], segment_path(0), 500_000):
            cluster.world.network.heal()
            await trio.sleep(20)
            assert lagging.replica().store.log.last == leader.replica().store.log.last


@pytest.mark.parametrize("is_used", [False, True])
async def test_a_damaged_log_is_replaced_once_its_entries_are_readable(autojump_clock, caplog, is_used):
    async with open_cluster() as cluster:
        leader = await cluster.ready()
        damaged, _ = cluster.followers()
        await send_each(cluster, leader, *[bytes(1 << 20)] * 16, b"newest")
        disk, log = damaged.disks["broker-a"], leader.replica().store.log
        path = segment_path(log.last.end - log.last.end % log.segment_bytes)
        at = disk.content(path).index(b"newest")
        await damaged.stop()
        disk.remove(segment_path(log.segment_bytes))
        with bad_sector(disk, path, at if is_used else at + 200_000):
            await damaged.start()
            for _ in range(4):
                await send_each(cluster, leader, b"more")
            assert ("the log is not replaced yet" in caplog.text) is is_used
            assert (damaged.replica().store.log.last != log.last) is is_used
        await trio.sleep(20)
        assert damaged.replica().store.log.last == log.last
    assert caplog.text.count("installing from a peer") == 1


@pytest.mark.parametrize("is_raft", [False, True])
async def test_a_returning_leader_resumes_and_brings_back_what_was_saved(autojump_clock, is_raft):
    async with open_cluster() if is_raft else open_master_slave(Strategy.ASYNC) as cluster:
        leader = await cluster.ready()
        damaged, lagging = cluster.followers()
        await send_each(cluster, leader, *[bytes(1 << 20)] * 16)
        await lagging.kill()
        await send_each(cluster, leader, b"late")
        damaged_segment = segment_path(leader.replica().store.log.segment_bytes)
        await damaged.kill()
        await leader.kill()
        damaged.disks["broker-a"].remove(damaged_segment)
        await lagging.start()
        await damaged.start()
        await trio.sleep(20)
        assert await saved_by(cluster, damaged) == [[b"late"]]
        await leader.start()
        if not is_raft:  # the slave cannot know that the master has all that it had
            await trio.sleep(5)
            assert cluster.leader() is None
            await damaged.replica().replicator.trust_log(accept_loss=True)
        await cluster.ready()
        await trio.sleep(10)
        assert await saved_by(cluster, damaged) == []
        assert damaged.replica().store.log.last == leader.replica().store.log.last
