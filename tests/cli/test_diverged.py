"""A replica returns with acknowledged messages that its group has lost."""

from __future__ import annotations

import json
import random
from base64 import b64decode
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import permutations
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

import trimq
from broker.config import Strategy
from broker.stopped_stores import open_stopped
from broker.store.fs import read_whole
from tests.broker.helpers.lost_tails import expire_log, saved_by
from tests.broker.machines import in_sync, open_master_slave, until
from tests.broker.support import open_user
from tests.cli.site import Site, open_site
from tests.replication.raft_cluster import bring_back, copy_of
from tests.support.world import LoopClock
from trimq.admin.placement import Placement
from trimq.message.record import unpack_records

pytestmark = pytest.mark.trio

QUEUE = trimq.Queue("T", "broker-a", 0)


async def bodies(site: Site) -> list[bytes]:
    async with site.connect() as mq, mq.pull() as reader:
        return [message.body for message in (await reader.read(QUEUE, 2, max=32, wait=0.0)).messages]


async def test_the_last_acknowledged_message_of_a_lost_leader_is_reported_saved_and_resent(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        witness = await site.a.ready()
        restored, absent = site.a.followers()
        name, disk = f"n{witness.number}", site.world.disk(f"n{witness.number}/broker-a")
        backup = copy_of(site.world.disk(f"n{restored.number}/broker-a"))
        await absent.kill()
        async with open_user(site.world, witness.replica().address) as user:
            assert (await user.send("T", b"acknowledged \xff", props={"UNIQ_KEY": "LOST", "KEYS": "k"})).code == 0
            await witness.kill()
        await restored.kill()
        bring_back(site.world.disk(f"n{restored.number}/broker-a"), backup)
        await restored.start()
        await absent.start()
        await site.a.ready()
        await witness.start()
        await trio.sleep(5)

        doctor = await site.run("doctor")
        assert doctor.exit_code == 1
        assert f"{name} (broker-a) has messages that its replica group lost" in doctor.output
        assert "messages that only this replica has were saved" in caplog.text

        assert (await site.run(f"broker trust-log broker-a {name}")).exit_code == 1
        await site.succeed(f"broker trust-log broker-a {name} --accept-loss")
        await trio.sleep(10)
        assert await bodies(site) == []
        ((path, count),) = witness.replica().replicator.status().diverged
        assert count == 1, "the file outlives the log that it was taken from"

        file = tmp_path / "saved.records"
        await trio.Path(file).write_bytes(await read_whole(disk, path))
        (listed,) = json.loads(await site.succeed(f"admin diverged list {file} --json"))
        assert (listed["id"], b64decode(listed["body_base64"])) == ("LOST", b"acknowledged \xff")
        assert "LOST" in await site.succeed(f"admin diverged list {file}")
        assert "1 message resent" in await site.succeed(f"admin diverged resend {file} -g broker-a")
        assert await bodies(site) == [b"acknowledged \xff"]
        assert json.loads(await site.succeed(f"broker diverged list {file} --json")) == [listed]
        assert "1 message resent" in await site.succeed(f"broker diverged resend {file} -b broker-a")
        assert await bodies(site) == [b"acknowledged \xff"] * 2

        await disk.unlink(path)
        await trio.sleep(2)
        assert "its replica group lost" not in (await site.run("doctor")).output

        await trio.Path(file).write_bytes(b"not records")
        assert (await site.run(f"admin diverged list {file}")).exit_code == 1


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
@pytest.mark.parametrize("count", [1, 9])
async def test_two_histories_in_one_term_are_reported_and_the_advice_keeps_the_newer(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, order, count
) -> None:
    async def advises(text):
        return text in (await site.run("doctor --json")).stdout

    def stopped(node):
        return open_stopped(site.a.config(node.number, 0), site.world.env(node.ip, "1"))

    async def send(body, times):
        async with open_user(site.world, (await site.a.ready()).replica().address) as user:
            for _ in range(times):
                assert (await user.send("T", body, born_timestamp=LoopClock().wall_ms())).code == 0
        await trio.sleep(1)

    async with open_site(monkeypatch, autojump_clock) as site:
        await site.a.ready()
        witness, restored, absent = nodes = [site.a.nodes[number] for number in order]
        for node in nodes:
            await node.kill()
        disk = site.world.disk(f"n{restored.number}/broker-a")
        backup = copy_of(disk)
        await witness.start()
        await restored.start()
        await send(b"old", 5)
        await witness.kill()
        await restored.kill()
        bring_back(disk, backup)  # it votes a second time in that term
        await restored.start()
        await absent.start()
        await send(b"new", count)
        await witness.start()
        await trio.sleep(10)

        if await advises("choose a history"):
            last_writes = {}
            for node in nodes:
                await node.stop()
                async with stopped(node) as survivor:
                    last_writes[node.number] = survivor.newest_ms
            assert last_writes[absent.number] > last_writes[witness.number]
            async with stopped(absent) as survivor:
                await survivor.recover(random.Random(1))
            await absent.start()
        else:
            for node in (restored, witness) if await advises("has no leader and") else (witness,):
                command = f"broker trust-log broker-a n{node.number} --accept-loss"
                assert await advises(command)
                await site.succeed(command)
                await trio.sleep(10)
            assert [saved for _, saved in witness.replica().replicator.status().diverged] == [5]
        await trio.sleep(15)
        assert await bodies(site) == [b"new"] * count
        assert absent.replica().replicator.status().diverged == (), "to resend those would store them twice"


async def test_an_unacknowledged_tail_is_no_divergence(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async with open_site(monkeypatch, autojump_clock) as site:
        leader, followers = await site.a.ready(), site.a.followers()
        for node in followers:
            await node.kill()
        async with open_user(site.world, leader.replica().address) as user:
            with trio.move_on_after(0.2):
                await user.send("T", b"never acknowledged")
        await leader.kill()
        for node in followers:
            await node.start()
        await site.a.ready()
        await leader.start()
        await trio.sleep(5)
        status = leader.replica().replicator.status()
        assert (status.detail, status.diverged) == ("", ())
        assert await bodies(site) == []


@pytest.mark.parametrize("after_retention", [False, True])
@pytest.mark.parametrize("alone", [[], [b"last"], [b"alone 1", b"alone 2"]])
async def test_a_former_master_saves_the_messages_that_no_slave_had(autojump_clock, alone, after_retention) -> None:
    async with open_master_slave(Strategy.ASYNC, slaves=1, reserved_s=30) as cluster:
        master, slave = cluster.nodes
        async with open_user(cluster.world, master.replica().address) as user:
            assert (await user.send("T", b"shared")).code == 0
            await trio.sleep(1)
            await slave.kill()
            for body in alone:
                assert (await user.send("T", body)).code == 0
        await master.kill()
        await slave.start()
        await trio.sleep(1)
        await slave.replica().replicator.promote(force=True)
        if after_retention:
            await expire_log(cluster, await cluster.ready())
        await master.start()
        await until(lambda: len(in_sync(cluster)) == 2, 60)
        assert await saved_by(cluster, master) == ([alone] if alone else [])


@asynccontextmanager
async def lost(site, file):
    """Make broker-a lose what is sent in the block, and copy the saved messages to `file`."""
    await trio.sleep(2)
    witness = await site.a.ready()
    restored, absent = site.a.followers()
    disk = site.world.disk(f"n{restored.number}/broker-a")
    backup = copy_of(disk)
    await absent.kill()
    async with site.connect() as mq, mq.producer("p", check=lambda _: None) as producer:
        yield producer
    await witness.kill()
    await restored.kill()
    bring_back(disk, backup)
    await restored.start()
    await absent.start()
    await site.a.ready()
    await witness.start()
    await trio.sleep(5)
    await site.succeed(f"broker trust-log broker-a n{witness.number} --accept-loss")
    await trio.sleep(10)
    ((path, count),) = witness.replica().replicator.status().diverged
    saved = await read_whole(site.world.disk(f"n{witness.number}/broker-a"), path)
    assert len(unpack_records(saved)) == count
    await trio.Path(file).write_bytes(saved)


async def stored(site, topic):
    async with site.connect() as mq, mq.pull() as reader:
        return sorted([message.text async for message in reader.iterate(topic)])


@pytest.mark.parametrize("kind", ["plain", "logical", "moved"])
async def test_each_kind_of_message_is_resent_once(monkeypatch, autojump_clock, tmp_path, kind):
    async def place(group):
        async with site.connect() as mq:
            await (await Placement.of(mq.admin.session, "pay")).change({0: group})

    async with open_site(monkeypatch, autojump_clock) as site:
        await (site.succeed("topic create pay -q 1 -b broker-a") if kind == "plain" else place("broker-a"))
        async with lost(site, file := tmp_path / "saved") as producer:
            await producer.send(trimq.Message.of("pay", "now"))
            await producer.send(trimq.Message.of("pay", "level", delay_level=1))
            for body, seconds in ("due", 1), ("pending", 60), ("recalled", 60):
                receipt = await producer.send(trimq.Message.of("pay", body, delay=timedelta(seconds=seconds)))
            await producer.recall(receipt)
            async with producer.transaction(trimq.Message.of("pay", "committed")):
                pass
            await trio.sleep(3)
        if kind == "moved":
            await place("broker-b")
        assert "5 messages resent" in await site.succeed(f"broker diverged resend {file} -b broker-a")
        assert await stored(site, "pay") == ["committed", "due", "level", "now"]
        await trio.sleep(60)
        assert await stored(site, "pay") == ["committed", "due", "level", "now", "pending"]


async def test_rejected_messages_stop_no_others_and_can_be_resent_alone(monkeypatch, autojump_clock, tmp_path):
    async with open_site(monkeypatch, autojump_clock) as site:
        for topic in "good", "bad":
            await site.succeed(f"topic create {topic} -q 1 -b broker-a")
        async with lost(site, file := tmp_path / "saved") as producer:
            for number, topic in enumerate(["good", "bad"] * 2):
                await producer.send(trimq.Message.of(topic, str(number)))
        await site.succeed("topic update bad --permission read")
        result = await site.run(f"broker diverged resend {file} -b broker-a")
        assert result.exit_code == 1
        assert f"resend only {file}.unsent" in result.output
        assert await stored(site, "good") == ["0", "2"]
        await site.succeed("topic update bad --permission read-write")
        await site.succeed(f"broker diverged resend {file}.unsent -b broker-a")
        assert (await stored(site, "good"), await stored(site, "bad")) == (["0", "2"], ["1", "3"])


async def test_a_resend_keeps_the_newer_values_of_a_compacted_topic(monkeypatch, autojump_clock, tmp_path):
    async with open_site(monkeypatch, autojump_clock) as site:
        await site.succeed("topic create prices -q 2 -b broker-a --compacted")
        async with lost(site, file := tmp_path / "saved") as producer:
            for number, key in enumerate(["kept", "changed", "deleted", "kept"]):
                await producer.send(trimq.Message.of("prices", str(number), keys=[key]))
        async with site.connect() as mq, mq.table("prices") as prices:
            await prices.put("changed", "new")
            await prices.delete("deleted")
        assert "does not exist" in (await site.run(f"broker diverged resend {file} -b broker-x")).output
        result = json.loads(await site.succeed(f"broker diverged resend {file} -b broker-a --json"))
        assert result == {"resent": 2, "present": 0, "skipped": 0, "outdated": 2, "unsent": 0}
        async with site.connect() as mq, mq.table("prices") as prices:
            assert prices.copy() == {"kept": b"3", "changed": b"new"}
