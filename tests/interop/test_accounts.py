"""Accounts, and TLS where supported, with unmodified third-party clients and tools and with trimq's client.

Each client sends and consumes 10,000 messages while three leaders are killed. mqadmin also manages the accounts.
"""

from __future__ import annotations

import base64
import re
import urllib.request
from importlib.metadata import version
from itertools import pairwise, product
from pathlib import Path

import pytest
import trio

import trimq
from tests.interop import chromium, java_home
from tests.interop.bench import Killer, bodies, create_topic, stored
from tests.interop.drivers import CLIENTS, ThirdPartyClient
from tests.interop.helpers.accounts import ACCOUNT, ADMIN, TLS, guarded
from tests.interop.helpers.clients import KILLS, MESSAGES, send_and_push
from tests.interop.helpers.java import Bench, long, measured
from tests.interop.helpers.mqadmin import _invoke, _leader
from tests.interop.java_home import Unavailable
from tests.interop.table import FAILED, PASSED, Row, record
from trimq.testing.local_cluster import LocalCluster

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1260)]
SHOP = {"user": "shopshop", "secret": "s3cret-of-shop"}
COMMANDS5 = (
    ("createUser -b {b} -u shopshop -p s3cret-of-shop -t Normal", r"create user to \S+ success"),
    ("createUser -b {b} -u shopshop -p another-s3cret", r"exists"),
    ("createUser -c DefaultCluster -u everywhere -p s3cret-of-all", r"(?s)(create user to \S+ success.*){9}"),
    ("deleteUser -c DefaultCluster -u everywhere", r"(?s)(delete user to \S+ success.*){9}"),
    ("updateUser -b {b} -u shopshop -s disable", r"update user to \S+ success"),
    ("getUser -b {b} -u shopshop", r"shopshop\s+null\s+Normal\s+disable"),
    ("updateUser -b {b} -u shopshop -s enable", r"update user to \S+ success"),
    ("listUser -b {b}", r"shopshop\s+null\s+Normal\s+enable"),
    ("createAcl -b {b} -s User:shopshop -r Topic:*,Group:* -a Pub,Sub -d Allow", r"create acl to \S+ success"),
    ("updateAcl -b {b} -s User:shopshop -r Topic:secrets -a All -i 10.0.0.0/8 -d Deny", r"update acl to \S+ success"),
    ("getAcl -b {b} -s User:shopshop", r"User:shopshop\s+Custom\s+Topic:\*\s+\[Pub, Sub\]\s+\S*\s*Allow"),
    ("listAcl -b {b} -s shop", r"Topic:secrets\s+\[All\]\s+\[10\.0\.0\.0/8\]\s+Deny"),
    ("deleteAcl -b {b} -s User:shopshop -r Topic:secrets", r"delete acl to \S+ success"),
    ("copyUser -f {b} -t {b2} -u shopshop", r"needs a password"),
)
COMMANDS4 = (
    (
        "updateAclConfig -b {b} -a shopshop -s s3cret-of-shop -i SUB -u SUB -t orders=PUB|SUB,secrets=DENY",
        r"create or update plain access config to \S+ success",
    ),
    ("clusterAclConfigVersion -b {b}", r"config version success"),
    ("updateGlobalWhiteAddr -b {b} -g 127.0.0.1", r"addresses cannot be exempted from authentication"),
    ("deleteAclConfig -b {b} -a shopshop", r"delete plain access config account from \S+ success"),
)


def built() -> None:
    try:
        java_home.built()
    except Unavailable as reason:
        pytest.skip(str(reason))


@pytest.mark.parametrize("module", ["client4", "client55"])
def test_mqadmin_runs_accounts_and_its_messages_stay(
    module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    built()
    with (
        guarded(tmp_path, monkeypatch) as cluster,
        java_home.driver(module, cluster.namesrv_address, tmp_path) as java,
    ):
        java.start("send", topic="orders", count=1, retries=0).until("error", 60)
        java.account = dict(ADMIN)
        tool = java.admin()
        tool.until("ready", 60)
        words = {"b": _leader(cluster, "broker-a"), "b2": _leader(cluster, "broker-b")}
        for line, says in COMMANDS4 if module == "client4" else COMMANDS5:
            output = _invoke(tool, [*line.format(**words).split(), "-n", cluster.namesrv_address])
            assert re.search(says, output), (line, output)
        create_topic(cluster.namesrv_address, "checks")
        killer = Killer(cluster)
        command = ["checkMsgSendRT", "-t", "checks", "-a", str(MESSAGES), "-n", cluster.namesrv_address]
        requested = len(tool.of("ran"))
        tool.notify("\t".join(["limit_ms=400000", *command]))
        repeats: dict[str, list[int]] = {}
        for number in range(KILLS):
            trio.run(until_stored, cluster.namesrv_address, "checks", MESSAGES * (number + 1) // (KILLS + 1))
            killer.healed()
            count_repeats(cluster, repeats)
            killer.kill()
        tool.until("ran", 420, lambda _: len(tool.of("ran")) > requested)
        killer.healed()
        acked = len(re.findall(r"(?m)^broker-\S+\s+\d+\s+true\s", tool.of("ran")[-1]["output"]))
        there = sum(len(places) for places in stored(cluster.namesrv_address, "checks").places.values())
        read = _invoke(tool, ["consumeMessage", "-t", "checks", "-c", str(2 * MESSAGES), "-n", cluster.namesrv_address])
        # The tool resends one message object, so after a lost response the next send is deduplicated as a retry.
        count_repeats(cluster, repeats)
        again = sum(one for seen in repeats.values() for one, later in pairwise([*seen, 0]) if later < one)
        lost = max(0, acked - again - min(there, read.count("MSGID: ")))
        record(
            Row(
                client="mqadmin (rocketmq-tools)",
                version=java.version,
                feature=f"checkMsgSendRT, then consumeMessage{ACCOUNT}",
                result=FAILED if lost else PASSED,
                messages=acked,
                kills=killer.kills,
                lost=lost,
                errors=MESSAGES - acked,
                note=f"{there} stored; {again} taken for repeats: it sends one message object all the time",
            )
        )
        assert not lost


def count_repeats(cluster: LocalCluster, found: dict[str, list[int]]) -> None:
    """Record each replica's duplicate counter, which resets to 0 when its process restarts."""
    login = base64.b64encode("{user}:{secret}".format(**ADMIN).encode()).decode()
    for node, group in product(cluster.nodes, cluster.groups):
        host, _, port = cluster.client_address(node, group).partition(":")
        page = urllib.request.Request(
            f"http://{host}:{int(port) + 8}/metrics", headers={"Authorization": f"Basic {login}"}
        )
        with urllib.request.urlopen(page, timeout=30) as response:
            counted = re.search(r"(?m)^trimq_duplicates_total(?:\{.*\})? (\d+)", response.read().decode())
        assert counted is not None
        found.setdefault(f"{node} {group}", []).append(int(counted[1]))


async def until_stored(namesrv: str, topic: str, count: int) -> None:
    """Wait until the topic's queues hold `count` messages."""
    with trio.fail_after(200):
        async with trimq.connect(namesrv) as mq, mq.pull() as reader:
            while sum([(await reader.bounds(queue))[1] for queue in await reader.queues(topic)]) < count:  # noqa: ASYNC110
                await trio.sleep(0.2)


@pytest.mark.parametrize("how", [ACCOUNT, TLS], ids=["account", "tls"])
@pytest.mark.parametrize("module", ["client4", "client55"])
def test_java_logs_in(module: str, how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Over TLS, the client verifies the server's certificate."""
    built()
    with (
        guarded(tmp_path, monkeypatch, how) as cluster,
        java_home.driver(module, cluster.namesrv_address, tmp_path) as java,
    ):
        # A cold client's first handshake takes longer than its 3 s on a busy machine.
        java.account = {**ADMIN, "api_ms": 20_000}
        measured(Bench(java, cluster), f"send + push, 10,000{how}", long)


@pytest.mark.parametrize(
    ("client", "how"),
    [(client, how) for client in CLIENTS for how in (ACCOUNT, TLS) if how == ACCOUNT or client.tls],
    ids=lambda each: each.name.split()[0] + each.version if isinstance(each, ThirdPartyClient) else each.split()[-1],
)
def test_other_clients_log_in(
    client: ThirdPartyClient, how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        command = client.command()
    except chromium.Unavailable as reason:
        pytest.skip(str(reason))
    with guarded(tmp_path, monkeypatch, how) as cluster:
        send_and_push(client, command, cluster, tmp_path, how)


@pytest.mark.parametrize("how", [ACCOUNT, TLS], ids=["account", "tls"])
def test_trimq_client_logs_in(how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read: set[str] = set()

    async def work(cluster: LocalCluster, killer: Killer) -> None:
        numbers, one_at_a_time = iter(range(MESSAGES)), trio.CapacityLimiter(1)

        async def send() -> None:
            for number in numbers:
                if number and number % (MESSAGES // (KILLS + 1)) == 0 and killer.kills < KILLS:
                    await trio.to_thread.run_sync(killer.kill, limiter=one_at_a_time)
                await mq.send("ours", f"body-{number}")

        async def take(message: trimq.Received) -> None:
            read.add(message.body.decode())
            if len(read) == MESSAGES:
                nursery.cancel_scope.cancel()

        with trio.fail_after(600):
            async with (
                trimq.connect(cluster.namesrv_address) as mq,
                mq.subscribe("ours", group="readers", start=trimq.Start.FIRST) as consumer,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(consumer.run, take)
                for _ in range(8):
                    nursery.start_soon(send)

    with guarded(tmp_path, monkeypatch, how) as cluster:
        create_topic(cluster.namesrv_address, "ours")
        killer = Killer(cluster)
        try:
            trio.run(work, cluster, killer)
        finally:
            killer.returned()
        killer.healed()
        there = stored(cluster.namesrv_address, "ours")
    wanted = set(bodies(MESSAGES))
    lost, twice = len(wanted - (there.bodies & read)), there.twice_in_one_group + there.twice_elsewhere
    record(
        Row(
            client="trimq (Python)",
            version=version("trimq"),
            feature=f"send + subscribe{how}",
            result=FAILED if lost or twice else PASSED,
            messages=MESSAGES,
            kills=killer.kills,
            lost=lost,
            twice=twice,
            errors=0,
        )
    )
    assert not lost
    assert not twice
