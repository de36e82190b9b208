"""`trimq machine` on two replica groups in memory. `tests.drills.machines` does the same with processes and TLS."""

import json
import random
import shutil
from contextlib import asynccontextmanager
from functools import partial
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from msgspec import structs

import trimq
from broker.admin.http_status import make_pages
from broker.config import Peer
from broker.peers import Peers
from broker.replication.readiness import why_not_ready
from broker.stopped_stores import open_copies, open_stopped, read_only
from broker.supervisor import StartError
from namesrv.config import NamesrvConfig
from namesrv.server import serve_namesrv
from tests.broker.machines import Node, node_ip, open_cluster
from tests.broker.support import SLOW_TIMERS
from tests.cli.site import OPERATOR, Processes, Site, login, run_commands_in
from trimq.admin.machines import shortcoming
from trimq.admin.replica_groups import BrokerAdmin
from trimq.admin.session import Session
from trimq.deploy.directory import ClusterDirectory
from trimq.deploy.files import metrics_address
from trimq.errors import NoRoute, first_cause
from trimq.remoting.client import open_remoting_client
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

pytestmark = [pytest.mark.trio, pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")]
SERVERS = tuple(f"{node_ip(number)}:9876" for number in range(3))


@asynccontextmanager
async def open_machines(monkeypatch, clock, folder):
    world = Processes()
    run_commands_in(world, monkeypatch, clock)
    monkeypatch.chdir(folder)
    async with trio.open_nursery() as nursery:
        for number in range(5):
            await nursery.start(
                partial(serve_namesrv, NamesrvConfig(admin_allow_from=OPERATOR), world.at(node_ip(number)))
            )
        async with open_cluster(2, world=world, namesrv=SERVERS, admin_allow=(OPERATOR,), **SLOW_TIMERS) as cluster:
            site = Site(world, cluster, clock, trio.CancelScope(), {"NAMESRV_ADDR": ";".join(SERVERS)})
            await cluster.ready(1)
            await trio.sleep(5)
            await site.succeed("init 10.0.0.1 10.0.0.2 10.0.0.3")
            await site.succeed("send jobs one two three")
            yield site
            assert len((await site.succeed("consume jobs --no-follow")).splitlines()) == 3
        nursery.cancel_scope.cancel()


async def start_another(site):
    number = len(site.a.nodes)
    site.a.changes["nodes"] = number + 1
    site.a.nodes.append(Node(site.a, number))
    await site.a.nodes[-1].start()


async def voters(site):
    rows = json.loads(await site.succeed("machine list --json"))
    assert all(len(row["roles"]) == 2 and set(row["roles"].values()) <= {"leader", "follower"} for row in rows)
    return [row["node"] for row in rows]


async def refusal(site, line):
    result = await site.run(line)
    assert result.exit_code == 1, result.output
    return " ".join(result.output.split())


async def test_machines_are_added_after_an_interruption_and_removed(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        assert "run the command again" in await refusal(site, "machine add 10.0.0.4 10.0.0.5 --wait 3")
        assert ClusterDirectory(Path("trimq-cluster")).node_of("10.0.0.5") == "n4"
        await start_another(site)
        await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        assert await voters(site) == ["n0", "n1", "n2", "n3", "n4"]
        assert "10.0.0.5:10939" in await trio.Path("trimq-cluster/prometheus/prometheus.yml").read_text()

        assert "one failure would stop" in await refusal(site, "machine remove n0 n1 n2 --yes")
        assert "still has the cluster's secrets" in await site.succeed("machine remove n1 10.0.0.1 --yes")
        assert await voters(site) == ["n2", "n3", "n4"]
        assert ClusterDirectory(Path("trimq-cluster")).hosts == ["10.0.0.3", "10.0.0.4", "10.0.0.5"]


async def test_a_replacement_is_repeated_after_it_has_removed_the_dead_voter(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.a.nodes[0].kill()
        await trio.sleep(10)
        await start_another(site)
        with patch.object(BrokerAdmin, "promote_learner", side_effect=NoRoute("interrupted")):
            assert "broker-a: removed n0" in await refusal(site, "machine replace n0 --with 10.0.0.4")
        await site.succeed("machine replace n0 --with 10.0.0.4")
        assert await voters(site) == ["n1", "n2", "n3"]


async def test_a_new_machine_joins_a_group_that_lacks_voters(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("broker remove-replica broker-b n2 --maintenance --yes")
        await start_another(site)
        assert "broker-b: n3 is a voter" in await site.succeed("machine add 10.0.0.4")


async def test_an_outdated_copy_of_the_directory_drops_no_name_server(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        shutil.copytree("trimq-cluster", "copy")
        await start_another(site)
        await site.succeed("machine add 10.0.0.4")
        await start_another(site)
        await site.succeed("machine add 10.0.0.5 --dir copy")
        await site.succeed("machine remove 10.0.0.2 --yes")
        servers = ";".join(f"10.0.0.{number}:9876" for number in (1, 3, 4, 5))
        assert servers in await site.succeed("broker config -k clusterNamesrvAddr --json")


async def test_a_dead_machine_is_replaced(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.a.nodes[0].kill()
        await trio.sleep(10)
        await start_another(site)
        steps = await site.succeed("machine replace n0 --with 10.0.0.4")
        assert steps.index("broker-a: removed n0") < steps.index("broker-a: n3 is a voter"), "never three of four"
        assert "trust-log" not in steps
        assert await voters(site) == ["n1", "n2", "n3"]


@pytest.mark.parametrize("group", ["broker-a", "broker-b"])
async def test_a_refill_is_repeated_after_it_has_removed_the_lost_store(monkeypatch, autojump_clock, tmp_path, group):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.a.nodes[1].kill()
        site.a.nodes[1].wipe()
        await site.a.nodes[1].start()
        await trio.sleep(10)
        await site.succeed(f"broker remove-replica {group} n1 --maintenance --yes")
        for _ in range(3):  # n1 and n2 now take the same broker id from each other
            await trio.sleep(5)
            assert f"n1 is waiting to join {group}" in await refusal(site, "doctor")
        await site.succeed("machine replace n1 --wait 60")
        assert await voters(site) == ["n0", "n1", "n2"]


async def test_a_machine_joins_the_group_that_it_waits_for_although_others_lack_it(
    monkeypatch, autojump_clock, tmp_path
):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await refusal(site, "machine add 10.0.0.4 10.0.0.5 --wait 1")
        await start_another(site)
        await start_another(site)
        await trio.sleep(5)
        await site.succeed("broker add-replica broker-b 10.0.0.5:10931")
        await site.succeed("machine add 10.0.0.4")
        assert len(json.loads(await site.succeed("machine list --json"))[3]["roles"]) == 2


async def test_no_change_skips_a_group_that_only_another_name_server_lists(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        cluster = Session.cluster

        async def without_b(self, *arguments, **named):
            info = await cluster(self, *arguments, **named)
            return structs.replace(info, brokerAddrTable={"broker-a": info.brokerAddrTable["broker-a"]})

        with patch.object(Session, "cluster", without_b):
            assert "a name server is missing broker-b" in await refusal(site, "machine maintenance n0")


async def test_the_founders_of_a_grown_group_do_not_form_it_again(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await start_another(site)
        await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        founders = site.a.nodes[:3]
        await site.a.nodes[3].kill()
        await site.succeed("topic create missed-by-n3")
        for node in founders:
            await node.kill()
            node.wipe()
        await site.a.nodes[3].start()
        site.a.changes["nodes"] = 3
        for node in founders:
            await node.start()
        await trio.sleep(20)
        assert "3 of 5 stores lost" in (advice := await refusal(site, "doctor"))
        assert "trimq broker recover DIRECTORY --broker broker-a on n4" in advice

        for node in site.a.nodes[3:]:
            await node.kill()
        await trio.sleep(20)
        assert not any(replica.replicator.formed for replica in founders[0].broker.replicas)
        await founders[0].kill()
        await founders[0].start()  # now nothing tells it of the others
        await trio.sleep(20)
        site.a.changes["nodes"] = 5
        for node in site.a.nodes[3:]:
            await node.start()
        await trio.sleep(10)
        assert "unrelated logs: n0, n1, n2; n3, n4" in await refusal(site, "doctor")
        for node in site.a.nodes:
            await node.kill()
        for node in founders:
            node.wipe()
        survivor = site.a.nodes[3]
        for group in range(2):
            async with open_stopped(site.a.config(3, group), site.world.env(survivor.ip, "1")) as store:
                await store.recover(random.Random(1))
        await survivor.start()
        await trio.sleep(10)


async def test_a_disk_is_replaced_after_all_configured_peers_have_left(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await start_another(site)
        await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        await site.succeed("machine remove n1 10.0.0.2 n2 --yes")
        for node in site.a.nodes[:3]:
            await node.kill()
        site.a.nodes[0].wipe()
        site.a.changes["nodes"] = 3
        await site.a.nodes[0].start()
        await trio.sleep(10)
        await site.succeed("machine replace n0 --wait 60")
        assert await voters(site) == ["n0", "n3", "n4"]
        await site.succeed("machine remove n1 --yes")


async def test_the_survivor_of_a_recovery_is_reported_as_alone_and_can_be_replaced_by_its_host(
    monkeypatch, autojump_clock, tmp_path
):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        *lost, survivor = site.a.nodes
        for node in site.a.nodes:
            await node.kill()
        for group in range(2):
            async with open_stopped(site.a.config(2, group), site.world.env(survivor.ip, "1")) as store:
                await store.recover(random.Random(1))
        for node in lost:
            node.wipe()
        for node in site.a.nodes:
            await node.start()
        await trio.sleep(10)
        assert "has too few voters" in await refusal(site, "doctor")
        await site.succeed("machine add 10.0.0.1 10.0.0.2")
        await survivor.kill()
        await trio.sleep(10)
        assert "10.0.0.3" in await refusal(site, "machine list")
        assert "one failure would stop" in await refusal(site, "machine remove 10.0.0.3 --yes")
        await start_another(site)
        await site.succeed("machine replace 10.0.0.3 --with 10.0.0.4")
        assert await voters(site) == ["n0", "n1", "n3"]


async def test_maintenance_moves_leadership_and_never_risks_the_majority(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("machine maintenance n0")
        await trio.sleep(90)  # n0 is the preferred leader
        assert site.a.leader().name != "n0"
        assert "n0 is in maintenance" in await refusal(site, "machine maintenance n1")
        assert "but n0 is" in await refusal(site, "machine maintenance n1 --end")
        assert "n0 is in maintenance" in await refusal(site, "broker transfer broker-a --to n0")
        await site.a.nodes[0].stop()
        assert "n0 is not responding" in await refusal(site, "machine maintenance n0 --end --wait 10")
        await site.a.nodes[0].start()
        await site.succeed("machine maintenance n0 --end")
        await site.a.nodes[2].kill()
        await trio.sleep(10)
        assert "no healthy majority" in await refusal(site, "machine maintenance n0")


@pytest.mark.long
@pytest.mark.parametrize("line", ["machine maintenance n0", "machine remove n0 --yes"])
async def test_a_leader_stays_if_the_others_cannot_reach_each_other(monkeypatch, autojump_clock, tmp_path, line):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        others = range(1, 4 if "remove" in line else 3)
        if len(others) == 3:
            await start_another(site)
            await site.succeed("machine add 10.0.0.4")
        for group in "ab":
            await site.run(f"broker transfer broker-{group} --to n0")
        for one, other in combinations(others, 2):
            site.world.network.partition(node_ip(one), [node_ip(other)])
        await trio.sleep(10)
        assert "no healthy majority without n0" in await refusal(site, line)
        assert "maintenance" not in await site.succeed("machine list")
        await refusal(site, f"{line} --wait 5")
        assert "no healthy majority without n0" in await refusal(site, line), "also after an interruption"


async def test_maintenance_does_not_count_on_a_disk_that_hangs_in_an_idle_cluster(
    monkeypatch, autojump_clock, tmp_path
):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        disk = site.a.nodes[2].disks["broker-a"]
        await trio.sleep(15)
        disk.stall("sync", 60)
        assert "no healthy majority without n1" in await refusal(site, "machine maintenance n1")
        assert "maintenance" not in await site.succeed("machine list")


async def test_a_follower_whose_disk_hangs_is_not_ready(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        follower = next(node for node in site.a.nodes if node is not site.a.leader())
        follower.disks["broker-a"].stall("sync", 20)
        await site.succeed("topic create written")
        await trio.sleep(8)
        assert "disk hangs" in why_not_ready(follower.replica().replicator.status(), 0)
        await trio.sleep(20)


async def test_a_removal_does_not_count_on_such_a_disk_either(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        for _ in range(2):
            await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        await trio.sleep(50)
        for node in site.a.nodes[2:4]:
            node.disks["broker-a"].stall("sync", 100)
        assert "no healthy majority without n4" in await refusal(site, "machine remove n4 --yes --wait 60")
        await site.succeed("topic create still-writable")


async def test_doctor_names_a_permission_that_one_name_server_has_wiped(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed(f"admin wipeWritePerm -b broker-a -n {SERVERS[2]}")
        assert "trimq admin addWritePerm -b broker-a" in await refusal(site, "doctor")
        await site.succeed("admin addWritePerm -b broker-a")
        assert "gets no sends" not in (await site.run("doctor")).output


async def test_leadership_is_not_transferred_to_a_node_that_has_just_stopped(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await trio.sleep(1)
        assert site.a.leader().name == "n0"
        await site.a.nodes[1].kill()
        await trio.sleep(0.1)
        await site.succeed("broker transfer broker-a")
        assert site.a.leader().name == "n2"
        await trio.sleep(2)  # the name server of that machine has lost its connections


async def test_nor_to_one_in_maintenance(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("machine maintenance n1")
        assert "n2" in await site.succeed("broker transfer broker-a")


async def test_a_new_machine_is_told_of_the_groups_that_it_lacks(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await refusal(site, "machine add 10.0.0.4 --wait 1")
        site.a.groups, both = 1, site.a.groups
        await start_another(site)
        site.a.groups = both
        await trio.sleep(5)
        assert "broker-b is left out: to join it too, run trimq machine add 10.0.0.4" in await site.succeed(
            "machine replace n3"
        )
        await site.succeed("machine add 10.0.0.4")
        assert await voters(site) == ["n0", "n1", "n2", "n3"]


@pytest.mark.parametrize("fault", ["its disk hangs", "it is cut off"])
async def test_a_follower_with_outdated_accounts_keeps_no_service_away(monkeypatch, autojump_clock, tmp_path, fault):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("account create root --admin --secret secret-of-root")
        site.environment = {**login("root"), "NAMESRV_ADDR": ";".join(SERVERS[:2])}
        if fault == "its disk hangs":
            for disk in site.a.nodes[2].disks.values():
                disk.stall("sync", 90, times=1)
        else:
            site.world.network.partition("10.0.0.3", ["10.0.0.1", "10.0.0.2"])
        await trio.sleep(60)
        await site.succeed("account create new --read jobs --secret secret-of-new")
        for servers in SERVERS[:1], SERVERS, SERVERS[::-1]:
            async with (
                trimq.connect(servers, user="new", secret="secret-of-new") as mq,
                mq.pop("jobs", group="new", start=trimq.Start.FIRST) as jobs,
            ):
                with trio.fail_after(10):
                    await (await anext(jobs)).ack()
        site.world.network.heal()


async def test_a_topic_that_a_cut_off_name_server_has_missed_is_found(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        site.world.network.partition("10.0.0.3", ["10.0.0.1", "10.0.0.2"])
        await trio.sleep(10)
        site.environment = {"NAMESRV_ADDR": SERVERS[0]}
        await site.succeed("topic create new -q 1 --broker broker-b")
        async with trimq.connect(SERVERS[2]) as mq:
            mq.instance.namesrv.replace(SERVERS)
            assert {(await mq.send("new", "x")).queue for _ in range(8)} == {trimq.Queue("new", "broker-b", 0)}
        async with trimq.connect(SERVERS[2]) as mq:
            mq.instance.namesrv.replace(SERVERS)
            assert (await mq.instance.routes.route("new")).has_leaders  # as for `trimq consume`
        site.world.network.heal()


@pytest.mark.parametrize("replica", ["runs", "is stopped"])
async def test_clients_and_commands_leave_a_name_server_that_is_cut_off(monkeypatch, autojump_clock, tmp_path, replica):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        site.world.network.partition("10.0.0.3", ["10.0.0.1", "10.0.0.2"])
        if replica == "is stopped":
            await site.a.nodes[2].kill()
        await trio.sleep(150)
        site.environment = {"NAMESRV_ADDR": ";".join(SERVERS[::-1])}
        assert "jobs" in await site.succeed("topic list")
        await site.succeed("topic create other")
        async with trimq.connect(SERVERS[2]) as mq:
            mq.instance.namesrv.replace(SERVERS)  # it stays with the one that it has
            with trio.fail_after(10):
                async with mq.pop("jobs", group="g", start=trimq.Start.FIRST) as jobs:
                    assert {(await anext(jobs)).body for _ in range(3)} == {b"one", b"two", b"three"}
        async with trimq.connect(SERVERS[2]) as mq:
            mq.instance.namesrv.replace(SERVERS)
            await mq.send("other", "x")
        site.world.network.heal()


async def test_an_empty_or_removed_replica_neither_keeps_requests_nor_serves_reads(
    monkeypatch, autojump_clock, tmp_path
):
    async def ask(code, body=b"", **ext):
        async with open_remoting_client(site.world.at(OPERATOR)) as client:
            with trio.fail_after(15):
                return (await client.invoke("10.0.0.3:10911", Command(code=code, ext=ext, body=body))).code

    pull = {
        "consumerGroup": "g",
        "topic": "own",
        "queueId": "0",
        "queueOffset": "0",
        "maxMsgNums": "1",
        "sysFlag": "4",
    }
    pull |= {"commitOffset": "0", "suspendTimeoutMillis": "0", "subscription": "*", "subVersion": "0"}
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("topic create own -q 1 --broker broker-a")
        await site.succeed("send own x")
        await trio.sleep(1)
        assert await ask(RequestCode.PULL_MESSAGE, **pull) == ResponseCode.SUCCESS
        await site.succeed("broker remove-replica broker-a n2 --maintenance --yes")
        await trio.sleep(10)
        assert await ask(RequestCode.PULL_MESSAGE, **pull) == ResponseCode.PULL_RETRY_IMMEDIATELY
        assert "broker-a is left out" in await site.succeed("machine replace n2")
        await site.a.nodes[2].kill()
        site.a.nodes[2].wipe()
        await site.a.nodes[2].start()
        assert await ask(RequestCode.DELETE_TOPIC_IN_BROKER, topic="own") == ResponseCode.SERVICE_NOT_AVAILABLE
        await trio.sleep(10)
        await site.succeed("machine replace n2")


async def test_retention_runs_although_the_brokers_cannot_compare_clocks(monkeypatch, autojump_clock, tmp_path, caplog):
    monkeypatch.setattr(Peers, "_others", lambda _: {"n9": "10.0.0.9:10911"})
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await trio.sleep(30)
        assert all(replica.store.ages.now_ms() for node in site.a.nodes for replica in node.broker.replicas)
        assert "relies on this clock alone" in caplog.text


async def test_a_preferred_leader_that_has_left_is_dropped_from_the_files(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        files = [tmp_path / f"trimq-cluster/10.0.0.{number}/broker.conf" for number in (2, 3)]
        for file, node in zip(files, ("n0", "n1"), strict=True):
            file.write_text(f"{file.read_text()}preferredLeaderId={node}\n")
        await start_another(site)
        await site.succeed("machine replace n0 --with 10.0.0.4")
        assert [file.read_text().split()[-1] for file in files] == ["preferredLeaderId=", "preferredLeaderId=n1"]


async def test_maintenance_does_not_count_on_a_full_disk(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        disk = site.a.nodes[1].disks["broker-a"]
        free, total = await disk.space()
        disk.capacity = total - free
        await trio.sleep(10)
        assert "the disk of n1 is nearly full" in await refusal(site, "machine maintenance n0")
        await site.succeed("machine maintenance n1")
        await site.succeed("machine maintenance n1 --end")
        await site.a.nodes[0].kill()
        await trio.sleep(10)
        await site.succeed("machine maintenance n0")


async def test_no_machine_is_added_while_the_disks_could_not_store_that(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await trio.sleep(10)
        for disk in [node.disks["broker-a"] for node in site.a.nodes]:
            free, total = await disk.space()
            disk.capacity = total - free + 20_000
        await start_another(site)
        await trio.sleep(2)
        assert "too full to store a change of members" in await refusal(site, "machine add 10.0.0.4")
        for node in site.a.nodes[:3]:
            node.disks["broker-a"].capacity = total


async def test_a_broker_with_a_members_node_id_is_not_taken_for_it(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        site.a.changes["self_id"] = "n1"
        site.a.changes["peers"] = (Peer("n0", "10.0.0.1", 40911), Peer("n1", "10.0.0.4", 40911))
        await start_another(site)
        await trio.sleep(10)
        findings = await refusal(site, "doctor")
        assert "the one at 10.0.0.4:10911 is not a member" in findings
        assert "lost its store" not in findings
        assert "10.0.0.2" in await site.succeed("machine list")


async def test_maintenance_counts_against_a_removal_and_ends_with_the_membership(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await start_another(site)
        await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        await site.succeed("machine maintenance n0")
        assert "n0 is in maintenance" in await refusal(site, "broker set maintenanceNode n1")
        assert "n0 at 10.0.0.1:10911 is in maintenance" in await refusal(site, "broker create new --on 10.0.0.1:10911")
        await site.a.nodes[4].kill()
        await trio.sleep(10)
        assert "n0 is in maintenance" in await refusal(site, "machine remove n1 --yes")
        await site.a.nodes[4].start()
        await trio.sleep(10)
        for group in "broker-a", "broker-b":
            await site.succeed(f"broker remove-replica {group} n0 --yes")
        await trio.sleep(5)
        assert (await make_pages(site.a.nodes[0].replica().parts)["/readyz"]({}))[0] == 503
        await site.succeed("machine maintenance n1")


@pytest.mark.long
async def test_prometheus_follows_the_replica_groups(monkeypatch, autojump_clock, tmp_path):
    async def targets():
        text = await trio.Path("trimq-cluster/prometheus/prometheus.yml").read_text()
        return set(json.loads(text.partition("- targets: ")[2].splitlines()[0]))

    hosts = " ".join(f"--on {node_ip(number)}:10911" for number in range(3))
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        made = json.loads(await site.succeed(f"broker create new {hosts} --json"))["replicas"]
        new = set(map(metrics_address, made.values()))
        before = await targets()
        assert (len(before), len(before & new)) == (9, 3)
        await trio.sleep(10)
        await site.succeed("broker delete new --force --dry-run")
        assert await targets() == before
        await site.succeed("broker delete new --force --yes")
        assert await targets() == before - new

        await site.succeed("init 10.0.1.1 10.0.1.2 10.0.1.3 --dir other")
        untouched = await trio.Path("other/prometheus/prometheus.yml").read_text()
        for name in ("other", "absent"):
            result = await site.run(f"broker create in-{name} {hosts} --dir {name}")
            assert (result.exit_code, "10.0.0.1:10919" in result.stderr) == (0, True), result.output
            assert f"trimq topic extend TOPIC --to in-{name}" in result.stdout
        assert await trio.Path("other/prometheus/prometheus.yml").read_text() == untouched

        ClusterDirectory(Path("trimq-cluster")).set_targets(["10.0.0.9:1"], keep=True)
        assert await targets() == before - new | {"10.0.0.9:1"}


async def test_a_machine_that_would_keep_less_than_its_group_is_refused(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        site.a.changes |= {"reserved_hours": 24, "auto_create_group": False}
        await start_another(site)
        assert "fileReservedTime is 24, and 72 on the leader" in await refusal(site, "machine add 10.0.0.4")
        await site.succeed("broker set fileReservedTime 500")  # it overrides every file
        assert "n3 has other settings: autoCreateSubscriptionGroup" in await site.succeed("machine add 10.0.0.4")
        assert await voters(site) == ["n0", "n1", "n2", "n3"]


async def test_a_new_replica_group_has_the_settings_that_were_changed(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("broker set fileReservedTime 500")
        await site.succeed("broker set autoCreateTopicEnable false")
        create = "broker create new " + " ".join(f"--on {node_ip(number)}:10911" for number in range(3))
        await site.succeed(create)
        async with trimq.connect(SERVERS) as mq:
            config = await mq.admin.replica_config("new")
        assert (config["fileReservedTime"], config["autoCreateTopicEnable"]) == ("500", "false")
        await site.succeed("broker set fileReservedTime '' --broker new")  # as if it had been interrupted
        assert "other settings" not in (await site.run("doctor")).output
        assert "trimq broker set fileReservedTime 500 --broker new" in await refusal(site, create)


async def test_a_store_without_its_log_is_refused_with_advice_that_works(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        node = site.a.nodes[1]
        await node.stop()
        for path in node.disks["broker-a"].paths():
            if path.startswith("commitlog/"):
                await node.disks["broker-a"].unlink(path)
        with pytest.raises(BaseException) as raised:
            await node.start()
        assert "files are missing. Move the rest of this store away" in str(first_cause(raised.value))
        node.wipe()
        await node.start()
        await site.succeed("machine replace n1")


async def test_the_copy_of_a_stopped_store_deletes_and_sends_nothing(monkeypatch, autojump_clock, tmp_path):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("topic create brief -q 1 --broker broker-a")
        await site.succeed("topic retention brief --age 1m --yes")
        await site.succeed("send brief one two")
        await site.succeed("schedule create brief tick --cron '* * * * *' --body tick")
        await site.a.nodes[2].stop()
        configs, env = [site.a.config(2, 0)], site.world.env("127.0.0.1", "1")
        async with trio.open_nursery() as nursery, read_only(configs, env, "scratch") as unchanged:
            await nursery.start(partial(serve_namesrv, NamesrvConfig(), env.network))
            async with open_copies(configs, unchanged, "127.0.0.1:9876") as copies:
                await trio.sleep(120)
                (copy,) = copies.replicas
                (key,) = copy.state.topics.get(b"brief").keys()
                assert (copy.store.queues.first_offset(key), copy.store.queues.next_offset(key)) == (0, 2)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("fault", ["is down", "is empty"])
async def test_a_removal_leaves_a_spare_voter_beside_a_weak_one(monkeypatch, autojump_clock, tmp_path, fault):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        for _ in range(2):
            await start_another(site)
        await site.succeed("machine add 10.0.0.4 10.0.0.5")
        await site.a.nodes[2].kill()
        if fault == "is empty":
            site.a.nodes[2].wipe()
            await site.a.nodes[2].start()
        await trio.sleep(10)
        for machines in "n3", "n3 n4":
            assert "one failure would stop broker-a, because n2" in await refusal(
                site, f"machine remove {machines} --yes"
            )
        await site.succeed("machine maintenance n3")
        assert "one failure would stop broker-a" in await refusal(site, "machine remove n3 n4 --yes")
        await site.succeed("machine remove n3 n2 --yes")
        assert await voters(site) == ["n0", "n1", "n4"]


@pytest.mark.parametrize("later", [("later", "still-later", "last"), ("last",)])
async def test_damage_in_an_old_message_is_found_before_a_recovery(monkeypatch, autojump_clock, tmp_path, later):
    async with open_machines(monkeypatch, autojump_clock, tmp_path) as site:
        await site.succeed("topic create own -q 1 --broker broker-a")
        for body in "ROTTING", *later:
            await site.succeed(f"send own {body}")
            await trio.sleep(1)
        await site.a.nodes[2].stop()
        disk, path = site.a.nodes[2].disks["broker-a"], "commitlog/" + "0" * 20
        disk.flip(path, disk.content(path).index(b"ROTTING"), 1)
        with pytest.raises(BaseException) as raised:
            async with open_stopped(site.a.config(2, 0), site.world.env("10.0.0.3", "1")) as store:
                await store.verify()
        assert isinstance(cause := first_cause(raised.value), StartError)
        assert "its log is damaged, so choose another node" in str(cause)


@pytest.mark.parametrize("lag", [0, 1 << 30])
async def test_no_step_advises_giving_up_data_while_a_new_node_catches_up(lag):
    detail = "acknowledged entries may be missing; run trimq broker trust-log broker-a n3 --accept-loss"
    leader = SimpleNamespace(role="leader", lastPosition=lag)
    joining = SimpleNamespace(role="learner", lastPosition=0, suspect=True, detail=detail)
    group = SimpleNamespace(leader="n1", replicas={"n1": leader, "n3": joining})
    assert shortcoming(group, "n3") in ("n3 is catching up", "n3 is 1,024 MiB behind")
