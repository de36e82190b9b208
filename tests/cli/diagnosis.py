"""Every fault that operators are told about, with its cause, its alerts, and a repair that follows the advice.

`test_diagnosis.py` checks `doctor` and the console. `tests/interop/test_alerts.py` has Prometheus judge the scrapes.
"""

from __future__ import annotations

import json
import random
import re
import shlex
import shutil
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from math import inf
from pathlib import Path

import trio

from broker.admin.http_status import make_pages
from broker.stopped_stores import open_stopped
from broker.store.message_store import SWEEP_EVERY_S
from tests.auth.helpers.new_groups import group, process
from tests.auth.helpers.quotas import RIGHTS
from tests.broker.helpers.registration import NAMESRV, name_server
from tests.broker.helpers.tiering import BODIES, KEYS
from tests.broker.machines import open_cluster
from tests.broker.support import SLOW_TIMERS, LoopClock
from tests.cli.helpers.clocks import TieredMachines
from tests.cli.site import OPERATOR, Site, login, run_commands_in
from tests.support.world import START_MS
from trimq import Start
from trimq.client.client import open_client
from trimq.console.dashboard import Dashboard
from trimq.console.drills import Drills
from trimq.deploy.certificates import issue
from trimq.errors import TrimqError
from trimq.remoting.validity import certificate_expiry
from trimq.wire.signature import Credentials

SCRAPE_S = 30
ROOT = Credentials("root", "secret-of-root")
RULES = (Path(__file__).parents[2] / "deploy/monitoring/alerts.yml").read_text()
SCRAPED = re.compile(f"(?:{'|'.join(set(re.findall(r'(?:trimq|rocketmq)_[a-z_]+', RULES)))})\\{{")


@dataclass
class Patient:
    site: Site
    patience_s: int
    """How long the fault lasts."""
    background: trio.Nursery
    """Is cancelled when the test ends."""
    finding: dict[str, str] = field(default_factory=dict)
    """The doctor's finding that names the cause."""

    @property
    def nodes(self):
        return self.site.a.nodes

    def disk(self, number):
        return self.nodes[number].disks["broker-a"]

    async def follow(self, command: str, more: str = "") -> None:
        """Run the command that the finding advises."""
        advised = re.search(f"trimq ({command})", f"{self.finding['seen']} {self.finding['next']}")
        assert advised, self.finding
        await self.site.succeed(f"{advised[1]} {more}")

    def advises(self, words: str) -> None:
        assert words in self.finding["next"], self.finding


@dataclass
class Fault:
    name: str
    """The row of the failure table in operations.md, if it has one."""
    steps: Callable[[Patient], Awaitable[None]]
    """A generator that injects the fault, yields, and repairs it."""
    cause: str
    """A pattern for one finding's problem and evidence, or "" if the cluster repairs itself at once."""
    alerts: set[str]
    settings: dict[str, object]
    minutes: int
    """How long the slowest alert takes to fire."""


FAULTS: list[Fault] = []
DOWN = {"TrimqReplicaUnreachable", "TrimqNextFailureStopsWrites"}


def fault(name, cause, alerts, minutes=3, **settings):
    def add(steps):
        FAULTS.append(Fault(name, steps, cause, alerts, settings, minutes))

    return add


async def _avoid_until_healed(p: Patient) -> None:
    await p.follow("machine maintenance n0")
    await trio.sleep(60)
    assert p.site.a.leader().name != "n0"
    p.disk(0).heal()
    await p.site.succeed("machine maintenance n0 --end")


@fault("a node crashes", "n0 of broker-a is not responding", DOWN)
async def _(p):
    await p.nodes[0].kill()
    yield
    p.advises("start it")
    await p.nodes[0].start()


@fault("a leader freezes, then resumes", "n0 of broker-a is not responding", DOWN)
async def _(p):
    p.site.world.network.partition("10.0.0.1", [OPERATOR, "10.0.0.2", "10.0.0.3", "10.0.7.1"])
    p.site.world.frozen = "10.0.0.1"
    yield
    p.site.world.network.heal()
    p.site.world.frozen = ""


@fault(
    "a disk is replaced", "n1 of broker-a has lost its store", {"TrimqReplicaUnhealthy", "TrimqNextFailureStopsWrites"}
)
async def _(p):
    await p.nodes[1].kill()
    p.nodes[1].wipe()
    await p.nodes[1].start()
    yield
    refused = await p.site.run("doctor", login("root", "a-wrong-secret"))
    assert "could not be checked" in refused.output
    assert "no leader" not in refused.output
    await p.follow("machine replace n1")


@fault("a new replica group lacks the accounts", "c has no accounts yet", set())
async def _(p):
    async def run(task_status):
        operator_and_console = (f"{OPERATOR}/32", "10.0.7.1/32")
        config = group("c", broker_ip="10.0.0.8", namesrv=(NAMESRV,), admin_allow=operator_and_console)
        async with process(p.site.world, config):
            task_status.started()
            await trio.sleep_forever()

    await p.background.start(run)
    yield
    [replica] = json.loads(await p.site.succeed("broker show c --json"))["replicas"]
    assert "refuses clients" in replica["problem"]
    assert replica["problem"] in (await p.site.run("broker list")).stderr
    await p.follow("broker sync")


@fault("a follower cannot reach the leader", "n2 of broker-a has no contact", {"TrimqNextFailureStopsWrites"})
async def _(p):
    p.site.world.network.partition("10.0.0.3", ["10.0.0.1", "10.0.0.2"])
    yield
    p.advises("check the network")
    assert "no healthy majority" in (await p.site.run("machine maintenance n1")).output
    p.site.world.network.heal()


@fault("the followers cannot reach each other", "n1 and n2 of broker-a cannot reach", {"TrimqFollowersUnlinked"})
async def _(p):
    p.site.world.network.partition("10.0.0.3", ["10.0.0.2"])
    yield
    p.advises("check the network")
    p.site.world.network.heal()


@fault("a firewall blocks a client port", "n1 .* cannot reach the client port of n0", set())
async def _(p):
    p.site.world.network.blocked.add(("10.0.0.2", "10.0.0.1", 10911))
    p.site.world.network.reset("10.0.0.2")
    yield
    await p.follow("broker show broker-a")
    p.site.world.network.blocked.clear()


@fault("a majority is down", "no leader.*2 of 3 replicas not responding", {"TrimqReplicaUnreachable", "TrimqNoLeader"})
async def _(p):
    for node in p.nodes[:2]:
        await node.kill()
    yield
    p.advises("start the others with their stores")
    for node in p.nodes[:2]:
        await node.start()


@fault("every node is down", "broker-a is down", {"TrimqReplicaUnreachable", "TrimqGroupDown", "TrimqNoMetrics"})
async def _(p):
    await p.site.lose_group()
    yield
    p.advises("start it")
    for node in p.nodes:
        await node.start()


@fault("a majority is lost", "no leader.*2 of 3 stores lost", {"TrimqReplicaUnhealthy", "TrimqNoLeader"})
async def _(p):
    for node in p.nodes[:2]:
        await node.kill()
        node.wipe()
    for node in p.nodes[:2]:
        await node.start()
    yield
    p.advises("stop all nodes and run trimq broker recover DIRECTORY --broker broker-a on n2")
    for node in p.nodes:
        await node.stop()
    async with open_stopped(p.site.a.config(2, 0), p.site.world.env("10.0.0.3", "1")) as survivor:  # as it does
        await survivor.recover(random.Random(1))
    for node in p.nodes:
        await node.start()
    await trio.sleep(10)
    for node in p.nodes[:2]:
        await p.site.succeed(f"broker add-replica broker-a {node.ip}:10911")
        await p.site.succeed(f"broker promote-learner broker-a {node.name}")
    await trio.sleep(300)  # the empty replicas have refused sends, and that alert looks back this far


@fault("every store is lost", "broker-a has lost an earlier log", {"TrimqLogReplaced"}, minutes=1)
async def _(p):
    await trio.sleep(900)  # the alert compares with that long ago
    await p.site.succeed("backup saved")
    await p.site.succeed("admin wipeWritePerm -b broker-a")  # like a drained group
    await p.site.lose_group()
    for node in p.nodes:
        node.wipe()
        await node.start()
    await p.site.a.ready()
    yield
    await p.follow("broker forget broker-a", "--yes")
    p.advises("save and delete the topics")
    newer = re.findall(r"at \d+$", await p.site.succeed("consume T --no-follow"), re.MULTILINE)
    await p.site.succeed("topic delete T --yes")
    await p.site.succeed("restore saved")
    await p.site.succeed(f"send T {shlex.join(newer)}")
    await trio.sleep(900)


@fault("a replica is removed", "broker-a has too few voters", DOWN)
async def _(p):
    await p.site.succeed("broker remove-replica broker-a n2 --maintenance --yes")
    await p.nodes[2].stop()
    yield
    p.advises("trimq broker add-replica broker-a")
    p.nodes[2].wipe()
    await p.nodes[2].start()
    await p.site.succeed(f"broker add-replica broker-a {p.nodes[2].ip}:10911")
    await p.site.succeed("broker promote-learner broker-a n2")


@fault(
    "a learner is forgotten",
    "n2 of broker-a is a learner",
    {"TrimqLearnerNotPromoted", "TrimqNextFailureStopsWrites"},
    minutes=6,
)
async def _(p):
    await p.site.succeed("broker remove-replica broker-a n2 --maintenance --yes")
    await p.nodes[2].stop()
    p.nodes[2].wipe()
    await p.nodes[2].start()
    await p.site.succeed(f"broker add-replica broker-a {p.nodes[2].ip}:10911")
    yield
    await p.follow("broker promote-learner broker-a n2")


@fault(
    "a replica has a shorter retention",
    "n1 of broker-a has other settings.*fileReservedTime is 1,",
    {"TrimqSettingsDiffer"},
    minutes=11,
)
async def _(p):
    async def restart(**changes):
        await p.nodes[1].stop()
        usual, p.site.a.changes = p.site.a.changes, p.site.a.changes | changes
        await p.nodes[1].start()
        p.site.a.changes = usual

    await restart(reserved_hours=1)
    yield
    p.advises("put the same values into the files")
    await restart()


@fault("a disk cannot be read", "the disk of n0 .* cannot be read", {"TrimqDiskUnreadable"}, minutes=1)
async def _(p):
    async def consume() -> None:
        async with p.site.connect() as mq, mq.pop("T", group="reader", start=Start.FIRST) as messages:
            while p.disk(0).faults:
                await messages.receive(wait=1)

    await p.nodes[0].replica().store.snapshot()
    await p.nodes[0].stop()  # empties its cache
    await p.nodes[0].start()
    await trio.sleep(45)
    p.disk(0).fail("pread")
    p.site.a.nursery.start_soon(consume)
    yield
    await _avoid_until_healed(p)
    await trio.sleep(720)  # so that the restart and the maintenance are not four elections in 15 minutes
    await p.site.succeed("group delete reader --yes")


@fault("a write permission is wiped", "broker-a gets no sends", set())
async def _(p):
    await p.site.succeed("admin wipeWritePerm -b broker-a")
    yield
    await p.follow("admin addWritePerm -b broker-a")


@fault("a disk is about to lose unread messages", "the disk of n1 .* is nearly full", {"TrimqDiskFills"})
async def _(p):
    free, total = await p.disk(1).space()
    p.disk(1).capacity = int((total - free) / 0.82)
    yield
    p.advises("free disk space")
    p.disk(1).capacity = total


@fault("a disk is full", "the disk of n1 .* is nearly full", {"TrimqDiskFills"})
async def _(p):
    free, total = await p.disk(1).space()
    p.disk(1).capacity = total - free
    yield
    p.advises("free disk space")
    p.disk(1).capacity = total


@fault(
    "unfinished jobs fill a disk",
    "the disk of n1 .* is nearly full.*for topic kept",
    {"TrimqDiskFills", "TrimqTaskWithoutWorker"},
)
async def _(p):
    await p.site.succeed("topic create kept --until-done -q 1")
    await p.site.succeed(f"send kept {' '.join([random.randbytes(4_000).hex()] * 40)}")
    free, total = await p.disk(1).space()
    p.disk(1).capacity = total - free
    yield
    p.advises("purge those messages")
    await p.site.succeed("topic purge kept --yes")
    p.disk(1).capacity = total


@fault(
    "a disk hangs", "n0 of broker-a is unhealthy.*disk hangs", {"TrimqReplicaUnhealthy", "TrimqNextFailureStopsWrites"}
)
async def _(p):
    p.disk(0).stall("sync", p.patience_s + 60, times=1)
    yield
    p.advises("check its disk")
    await p.follow("broker show broker-a")


@fault("a disk is slow", "the disk of n0 .* is slow", {"TrimqSlowDisk"}, minutes=7)
async def _(p):
    async def load() -> None:  # the doctor takes no median of a few writes
        async with p.site.connect() as mq:
            while p.disk(0).faults:
                await mq.send("T", "load")
                await trio.sleep(1)

    p.disk(0).stall("sync", 0.3)
    p.site.a.nursery.start_soon(load)
    yield
    await _avoid_until_healed(p)
    await trio.sleep(300)  # the alert looks back that far


@fault("a write or fsync fails", "n1 of broker-a is not responding", DOWN)
async def _(p):
    p.disk(1).fail("sync")
    yield
    p.advises("look for disk errors in its log")
    p.disk(1).heal()


@fault("log files are deleted", "n1 of broker-a is not responding", DOWN)
async def _(p):
    for path in p.disk(1).paths():
        if path.startswith("commitlog/"):
            await p.disk(1).unlink(path)
    yield
    await p.nodes[1].stop()
    p.nodes[1].wipe()
    await p.nodes[1].start()
    await p.follow("machine replace n1")


@fault(
    "the oldest log files are deleted",
    "oldest log files of n0 .* were deleted",
    {"TrimqReplicaUnhealthy"},
    segment_bytes=KEYS["segment_bytes"],
)
async def _(p):
    await _send_segments(p)
    await trio.sleep(130)  # for snapshots, without which it could not start at all
    await p.disk(0).unlink(min(path for path in p.disk(0).paths() if path.startswith("commitlog/")))
    yield
    assert "first message" in await p.site.succeed("consume T --no-follow")
    await p.nodes[0].stop()
    p.nodes[0].wipe()
    await p.nodes[0].start()
    await p.follow("machine replace n0")


@fault("a record is corrupt", "", set())
async def _(p):
    segment = min(path for path in p.disk(1).paths() if path.startswith("commitlog/"))
    at = p.disk(1).content(segment).index(b"first message")
    await p.nodes[1].kill()
    p.disk(1).flip(segment, at)
    await p.nodes[1].start()
    yield
    assert p.disk(1).content(segment)[at:].startswith(b"first message")


@fault(
    "a replica returns with messages that its group has lost",
    "n0 .* unhealthy.*diverged",
    {"TrimqReplicaUnhealthy", "TrimqMessagesDiverged", "TrimqNextFailureStopsWrites"},
)
async def _(p):
    old, behind, restored = p.nodes
    await behind.kill()
    copy = {path: p.disk(2).content(path) for path in p.disk(2).paths()}
    for number in range(3):
        await p.site.succeed(f"send T given-up-{number}")
    await old.replica().store.snapshot()
    await restored.kill()
    await old.kill()
    for path in p.disk(2).paths():
        p.disk(2).remove(path)
    for path, content in copy.items():  # while the others are down, so nobody can tell that it is stale
        p.disk(2).replace(path, content)
    await behind.start()
    await restored.start()
    await trio.sleep(15)
    await old.start()
    yield
    await p.follow("broker trust-log broker-a n0", "--accept-loss")
    await trio.sleep(40)
    (saved,) = json.loads((await p.site.run("doctor --json")).stdout)
    (path,) = (each for each in p.disk(0).paths() if each.startswith("diverged/"))
    await trio.Path("saved").write_bytes(p.disk(0).content(path))
    p.finding = {**saved, "next": saved["next"].replace("FILE", "saved")}
    await p.follow("broker diverged resend saved -b broker-a")
    p.disk(0).remove(path)
    assert "given-up-2" in await p.site.succeed("consume T --no-follow")


@fault("a clock is wrong", "the clock of n1 .* jumped", {"TrimqClockWrong"})
async def _(p):
    p.site.world.clocks["10.0.0.2"].ahead_ms = 3_600_000
    yield
    p.advises("synchronize it with NTP")
    p.site.world.clocks["10.0.0.2"].ahead_ms = 0


@fault("the tier is down", "the tier of n0 .* is unavailable", {"TrimqTierUnavailable"}, **KEYS)
async def _(p):
    p.site.world.objects.fault = "away"
    yield
    p.advises("bring the tier back")
    p.site.world.objects.fault = ""


async def _send_segments(p: Patient) -> None:
    async with p.site.connect() as mq:
        for body in BODIES:
            await mq.send("T", body)


@fault("the tier is full", "the tier of n0 .* is full", {"TrimqTierRefusesWrites"}, minutes=6, **KEYS)
async def _(p):
    p.site.world.objects.fault = "full"
    await _send_segments(p)
    yield
    p.advises("make room in the tier")
    p.site.world.objects.fault = ""


async def _tiered_object(p: Patient) -> str:
    """Fill the tier, and return the name of the leader's oldest segment there."""
    await _send_segments(p)
    await trio.sleep(5)
    return min(name for name in p.site.world.objects.held if "/commitlog-" in name and name.endswith("@n0"))


def _copy_another_replicas_object(p: Patient) -> None:
    p.advises("copy another replica's over it")
    name, objects = p.finding["seen"].split()[0], p.site.world.objects
    objects.held[name] = objects.held[name.replace("@n0", "@n1")]
    objects.unreadable.pop(name, None)


DAMAGED = {"TrimqTierObjectsUnreadable"}


@fault("an object in the tier is unreadable", "tier of n0 .* 1 unreadable object.*archived", DAMAGED, **KEYS)
async def _(p):
    p.site.world.objects.unreadable[await _tiered_object(p)] = "archived"
    await p.nodes[0].stop()  # empties its cache
    await p.nodes[0].start()
    await trio.sleep(15)
    assert "first message" in await p.site.succeed("consume T --no-follow")
    yield
    _copy_another_replicas_object(p)


@fault("an object in the tier is missing", "tier of n0 .* 1 unreadable object.*missing", DAMAGED, **KEYS)
async def _(p):
    del p.site.world.objects.held[await _tiered_object(p)]
    await trio.sleep(SWEEP_EVERY_S)  # nobody reads it
    yield
    _copy_another_replicas_object(p)


HOST = "10.0.0.2"


async def _serve_until_next_week(p: Patient, expiring: str) -> None:
    """Give n1 the files of `trimq init`. The simulated present is in the past, so one of them gets an earlier date."""
    issue(Path("trimq-cluster/ca"), [HOST])
    _install("trimq-cluster/ca")
    shutil.copy("trimq-cluster/ca/ca.pem", "ca.pem")
    times = (certificate_expiry(expiring).at_ms, START_MS + 7 * 86_400_000)
    old, new = (f"{datetime.fromtimestamp(ms / 1000, UTC):%y%m%d%H%M%SZ}".encode() for ms in times)
    der = ssl.PEM_cert_to_DER_cert(await trio.Path(expiring).read_text())
    await trio.Path(expiring).write_text(ssl.DER_cert_to_PEM_cert(der.replace(old, new)))
    p.site.a.changes |= {"tls_certificate": f"{HOST}.pem", "tls_key": f"{HOST}.key", "tls_authority": "ca.pem"}
    await p.nodes[1].stop()
    await p.nodes[1].start()


def _install(folder: str) -> None:
    for name in (f"{HOST}.pem", f"{HOST}.key"):
        shutil.copy(Path(folder, name), name)


@fault("a certificate expires", f"the certificate of {HOST} expires soon", {"TrimqCertificateExpires"}, minutes=1)
async def _(p):
    await _serve_until_next_week(p, f"{HOST}.pem")
    yield
    await p.follow(f"certs trimq-cluster/ca {HOST}")
    p.advises("copy the new certificate and key over the old ones; no restart")
    _install("trimq-cluster/ca")


@fault("an authority expires", f"authority of {HOST} expires soon", {"TrimqCertificateExpires"}, minutes=1)
async def _(p):
    await _serve_until_next_week(p, "ca.pem")
    yield
    await p.follow(f"certs new-ca {HOST}")
    p.advises("append new-ca/ca.pem to the CA file of every server and client and restart them")
    async with await trio.open_file("ca.pem", "a") as trusted:
        await trusted.write(await trio.Path("new-ca/ca.pem").read_text())
    await p.nodes[1].stop()
    await p.nodes[1].start()
    await trio.sleep(5)
    assert p.finding["what"] in (await p.site.run("doctor")).stdout  # the old authority has still signed it
    p.advises("then install the new certificate and key")
    _install("new-ca")


@fault("a registration fails", "a name server may lack the routes of n1", {"TrimqRegistrationFails"})
async def _(p):
    await p.nodes[1].stop()
    p.site.a.changes["namesrv"] = (NAMESRV, "10.0.8.2:9876")
    await p.nodes[1].start()
    yield
    p.advises("check that the broker can reach that name server")
    await p.nodes[1].stop()
    p.site.a.changes["namesrv"] = (NAMESRV,)
    await p.nodes[1].start()


@fault("a quota is reached", "account shop is being refused for its quota topics", {"TrimqQuotaRefusals"})
async def _(p):
    async with p.site.connect() as mq:
        await mq.admin.create_account("shop", secret="secret-of-shop", rights=RIGHTS)
    await p.site.succeed("account quota shop --topics 1")
    assert (await p.site.run("topic create shop-a", login("shop"))).exit_code == 0
    for _ in range(2):
        assert (await p.site.run("topic create shop-b", login("shop"))).exit_code == 1
        await trio.sleep(SCRAPE_S)
    yield
    await p.follow("account quota shop --topics 2")
    assert (await p.site.run("topic create shop-b", login("shop"))).exit_code == 0


async def _insist(p: Patient, user: str, bodies: list[str]) -> None:
    """Send the first of `bodies` every 15 s, until that succeeds."""
    async with p.site.connect(login(user)) as mq:
        while True:
            with suppress(TrimqError):
                await mq.send("T", bodies[0])
                return
            await trio.sleep(15)


@fault("sends are refused", "broker-a keeps refusing sends: .*1,?024", {"TrimqSendsRefused"}, 7, max_message_bytes=1024)
async def _(p):
    p.site.a.nursery.start_soon(_insist, p, "root", bodies := ["x" * 2000])
    await trio.sleep(60)
    yield
    p.advises("in the producers")
    bodies[0] = "shorter"
    await trio.sleep(300)  # the alert looks back that far


async def _consume_after(p: Patient, resumed: trio.Event, pause_s: float) -> None:
    async with p.site.connect() as mq, mq.pop("work", group="g", start=Start.FIRST) as jobs:
        async for job in jobs:
            with trio.move_on_after(pause_s):
                await resumed.wait()
            await job.ack()
            if resumed.is_set():
                break
        while rest := await jobs.receive(wait=15):
            for job in rest:
                await job.ack()


def _slow_consumer(pause_s: float, advice: str):
    async def steps(p):
        await p.site.succeed("topic create work -q 1")
        await p.site.succeed(f"send work {'job ' * 90}")
        p.site.a.nursery.start_soon(_consume_after, p, resumed := trio.Event(), pause_s)
        await trio.sleep(120 if pause_s == inf else 600)
        yield
        p.advises(advice)
        await p.follow("group show g")
        resumed.set()

    return steps


LATE = {"TrimqConsumersLate"}
fault("a consumer hangs", "g is connected, but does not consume", LATE, minutes=16)(_slow_consumer(inf, "hang"))
fault("a consumer is too slow", "group g is late", LATE, minutes=6)(_slow_consumer(20, "add consumers"))


def _blocked_consumer(command: str, repair: str):
    async def steps(p):
        await p.site.succeed("topic create work -q 1")
        p.site.a.nursery.start_soon(_consume_after, p, resumed := trio.Event(), 0)
        await trio.sleep(5)
        await p.site.succeed(command)
        for _ in range(3):
            await p.site.succeed(f"send work {'job ' * 60}")
            await trio.sleep(10)
        yield
        resumed.set()
        await p.follow(repair)

    return steps


fault("a consumer group is paused", "group g is paused", LATE, minutes=16)(
    _blocked_consumer("group update g --pause", "group update g --resume")
)
fault("a topic is write-only", "topic work cannot be read", LATE, minutes=16)(
    _blocked_consumer("topic update work --permission write", "topic update work --permission read-write")
)


@fault("one job hangs", "group g is late.*unfinished", LATE, minutes=16)
async def _(p):
    async def handle(job) -> None:
        if job.text == "slow":
            await resumed.wait()

    async def work() -> None:
        async with p.site.connect() as mq, mq.pop("T", group="g", start=Start.FIRST) as jobs:
            consumers.append(jobs)
            await jobs.run(handle)

    resumed, consumers = trio.Event(), []
    p.site.a.nursery.start_soon(work)
    await p.site.succeed("send T slow")
    for _ in range(20):
        await trio.sleep(30)
        await p.site.succeed("send T quick")
    yield
    p.advises("a handler that hangs")
    resumed.set()
    consumers[0].stop()
    await trio.sleep(5)
    await p.site.succeed("group delete g --yes")


@fault("a producer lacks a right", "keeps refusing sends: .*shop may not send", {"TrimqSendsRefused"}, minutes=7)
async def _(p):
    await p.site.succeed("account create shop --read T --secret secret-of-shop")
    p.site.a.nursery.start_soon(_insist, p, "shop", ["x"])
    await trio.sleep(60)
    yield
    await p.follow("account grant shop --send T")
    await trio.sleep(300)  # the alert looks back that far


CRASHES = {"TrimqLeadersChange", "TrimqCrashLoop"}


@fault("a disk fails now and then", "keep crashing.*10.0.0.2", {"TrimqCrashLoop"}, minutes=1)
async def _(p):
    for _ in range(4):
        p.disk(1).fail("sync", times=1)
        await p.site.succeed("send T x")
        await trio.sleep(20)
    yield
    p.advises("disk errors")
    await trio.sleep(900)


@fault("every group is read-only", "no replica group accepts sends", set())
async def _(p):
    async def restart(permission: int) -> None:
        p.site.a.changes["permission"] = permission
        await p.site.lose_group()
        for node in p.nodes:
            await node.start()

    await restart(4)
    yield
    p.advises("brokerPermission=6")
    await trio.sleep(960)  # so that the two restarts are not four failures
    await restart(6)


async def _crash_leader(p):
    leader = await p.site.a.ready()
    await leader.kill()
    await trio.sleep(5)
    await leader.start()
    await trio.sleep(15)


async def _isolate_leader(p):
    leader = p.site.a.leader()
    p.site.world.network.partition(leader.ip, [node.ip for node in p.nodes if node is not leader])
    await trio.sleep(10)
    p.site.world.network.heal()
    await trio.sleep(45)


@fault("leaders keep crashing", "keeps losing its leader: .* 4 times", CRASHES, minutes=1)
async def _(p):
    for _ in range(4):
        await p.nodes[0].kill()
        await trio.sleep(10)
        await p.nodes[0].start()
        await trio.sleep(90)  # until it leads again
    yield
    p.advises("see their logs")
    await trio.sleep(900)


@fault("each leader crashes in turn", "brokers of broker-a keep crashing", CRASHES, minutes=1)
async def _(p):
    for _ in range(4):
        await _crash_leader(p)
    yield
    p.advises("see their logs")
    await trio.sleep(960)


@fault("leaders stall, and then crash", "keeps losing its leader: .* 6 times", {"TrimqLeadersChange"}, minutes=1)
async def _(p):
    for _ in range(3):
        await _isolate_leader(p)
    for _ in range(3):
        await _crash_leader(p)
    yield
    p.advises("see their logs")
    await trio.sleep(960)


@fault("one of a group's services is down", "no member of g reads other", LATE, minutes=16)
async def _(p):
    await p.site.succeed("send other first")
    await p.site.succeed("topic create work -q 1")
    async with p.site.connect() as mq, mq.pop("other", group="g", start=Start.FIRST) as jobs:
        await (await anext(jobs)).ack()
    await p.site.succeed("send other second")
    p.site.a.nursery.start_soon(_consume_after, p, resumed := trio.Event(), 0)
    await trio.sleep(30)
    yield
    await p.follow("group skip g other", "--yes")
    resumed.set()
    await p.site.succeed("send work last")


@fault("leaders are transferred", "", set(), minutes=1)
async def _(p):
    for _ in range(4):
        await p.site.succeed("broker transfer broker-a")
    yield


@fault("leaders keep stalling", "keeps losing its leader: .* 4 times", {"TrimqLeadersChange"}, minutes=1)
async def _(p):
    for _ in range(4):
        await _isolate_leader(p)
    yield
    p.advises("or a network fault")
    await trio.sleep(900)


async def _scrape(site: Site) -> dict[str, str]:
    series = {}
    for node in site.a.nodes:
        up = node.broker is not None and bool(node.broker.replicas) and node.ip != getattr(site.world, "frozen", "")
        series[f'up{{job="trimq",instance="{node.name}"}}'] = str(int(up))
        page = (await make_pages(node.replica().parts)["/metrics"]({}))[2].decode() if up else ""
        series |= dict(line.rsplit(" ", 1) for line in page.splitlines() if SCRAPED.match(line))
    # promtool's time begins at 0.
    return {name: str(float(value) - START_MS / 1000 * ("timestamp" in name)) for name, value in series.items()}


async def diagnose(fault: Fault, monkeypatch, clock, folder: Path, *, alerts: bool) -> tuple[list[dict[str, str]], int]:
    """Inject and repair a fault under a light load. Return the scrapes, and which one precedes the repair.

    With `alerts`, it waits long enough for them to fire and to end.
    """
    world, scrapes, sent = TieredMachines(), [], []
    patience_s = 60 * fault.minutes + SCRAPE_S if alerts else 2 * SCRAPE_S
    run_commands_in(world, monkeypatch, clock)
    monkeypatch.chdir(folder)
    settings = {"namesrv": (NAMESRV,), "first_account": ROOT, **SLOW_TIMERS, **fault.settings}

    async def scrape() -> None:
        while True:
            scrapes.append(await _scrape(site))
            await trio.sleep_until(len(scrapes) * SCRAPE_S)

    async def send(text: str) -> None:
        await mq.send("T", text)
        sent.append(text)

    async def wait(seconds: int) -> None:
        for _ in range(seconds // SCRAPE_S):
            with suppress(TrimqError):
                await send(f"at {trio.current_time():.0f}")
            await trio.sleep(SCRAPE_S)

    async def findings() -> list[dict[str, str]]:
        result = await site.run("doctor --json")
        found = json.loads(result.stdout)
        assert result.exit_code == bool(found)
        readings, received = trio.open_memory_channel(inf)
        async with trio.open_nursery() as tasks:
            Dashboard(mq, Drills(tasks), tasks).feeds.watch("health", {}, readings.send_nowait)
            shown = json.loads(await received.receive())["data"]["findings"]
            tasks.cancel_scope.cancel()
        assert [each["what"] for each in shown] == [each["what"] for each in found]
        return found

    async with (
        name_server(world),
        open_cluster(world=world, **settings) as cluster,
        open_client(
            NAMESRV, world.at("10.0.7.1"), LoopClock(), random.Random(1), client_id="c", credentials=ROOT
        ) as mq,
        trio.open_nursery() as nursery,
    ):
        site = Site(world, cluster, clock, trio.CancelScope(), login("root"))
        await cluster.ready()
        if alerts:  # only now, so that the group's first election is not counted with those of the fault
            nursery.start_soon(scrape)
        await trio.sleep(5)
        await send("first message")
        await trio.sleep(1)
        assert await findings() == []

        patient = Patient(site, patience_s, nursery)
        steps = fault.steps(patient)
        await anext(steps)
        await wait(patience_s)
        found, at_fault = await findings(), len(scrapes) - 1
        causes = [each for each in found if re.search(fault.cause, f"{each['what']}: {each['seen']}")]
        assert bool(causes) == bool(fault.cause), found
        patient.finding = causes[0] if causes else {}
        await anext(steps, None)
        for _ in range(12):
            await wait(SCRAPE_S)
            if not (await site.run("doctor")).exit_code:
                break
        await wait(2 * SCRAPE_S * alerts)
        assert await findings() == []
        await send("last message")
        stored = await site.succeed("consume T --no-follow")
        assert [text for text in sent if f" {text}\n" not in stored] == []
        nursery.cancel_scope.cancel()
    return scrapes, at_fault
