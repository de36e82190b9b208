"""Random histories of account and consumer group changes, with replica groups that are down, new, cut off or restored.

Each replica group runs on its own machine, and their clocks are an hour apart. After healing, all copies of the catalog
must agree within `AGREE_S`, on an outcome that the model allows. Run a campaign with `python -m tests.spec.catalog`.

The model knows nothing of versions. A change is certain if it is the last to its subject, and either succeeded
everywhere or was made while the copies agreed and is still on some disk. A deletion wins against a
concurrent edit, so a withdrawal that follows a partial deletion may find the account gone.
"""

from __future__ import annotations

import argparse
import dataclasses
import logging
import random
import sys
from collections import Counter
from contextlib import suppress

import trio

from broker.config import Peer
from broker.metadata.groups import settings_of
from tests.spec.deployment import SECRET, Deployment, Setup
from tests.support.bugs import run_simulation
from trimq.admin.accounts import rights_of
from trimq.admin.session import ChangeFailed
from trimq.errors import TrimqError
from trimq.remoting.client import open_remoting_client
from trimq.sim import SimNode, Simulation
from trimq.sim.cluster import CLIENT_PORT, PEER_PORT
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.signature import Credentials

AGREE_S = 10
HOUR_MS = 3_600_000
ACCOUNTS, GROUPS, TOPICS = ("shop", "bank", "audit"), ("billing", "mail"), ("orders", "refunds")
SETUP = Setup(accounts=True)


class Machine(SimNode):
    """A machine with a replica group of its own."""

    def __init__(self, sim: Simulation, number: int) -> None:
        super().__init__(sim, number)
        self.group = f"broker-{'abcd'[number]}"
        self.clock.jump_ms = (0, HOUR_MS, -HOUR_MS, 0)[number]
        (self.disk,) = self.disks.values()

    def config(self, group):
        own = {"broker_name": self.group, "peers": (Peer(self.name, self.ip, PEER_PORT),), "preferred_leader": ""}
        return dataclasses.replace(super().config(group), **own)

    @property
    def state(self):
        return self.replicas()[0].state

    async def boot(self) -> None:
        await self.start()
        assert await self.sim.until(lambda: bool(self.sim.leader(self.group)), 60)

    def copy(self) -> dict[str, bytes]:
        return {path: self.disk.content(path) for path in self.disk.paths()}

    def restore(self, files: dict[str, bytes]) -> None:
        for path in self.disk.paths():
            self.disk.remove(path)
        for path, content in files.items():
            self.disk.replace(path, content)

    async def logs_in(self, name: str, secret: str) -> bool:
        request = Command(code=RequestCode.GET_ALL_TOPIC_CONFIG, ext={"after": "~"})
        async with open_remoting_client(self.sim.clients(), credentials=Credentials(name, secret)) as client:
            return (await client.invoke(f"{self.ip}:{CLIENT_PORT}", request)).code == ResponseCode.SUCCESS

    def facts(self) -> dict[tuple[str, str], object]:
        """Return (name, property) → value, for the accounts and consumer groups that exist."""
        found = {}
        for name in ACCOUNTS:
            if account := self.state.accounts.by_name.get(name):
                found[name, "exists"], found[name, "enabled"] = True, not account.disabled
                found[name, "secret"] = account.secrets[0].text
                found |= {(name, topic): bool(account.deciding("Topic", topic, "Pub")) for topic in TOPICS}
        for name in GROUPS:
            if group := self.state.groups.get(name):
                settings = settings_of(group.settings)
                found[name, "exists"], found[name, "enabled"] = True, settings.consume_enable
                found[name, "retries"] = settings.retry_max_times
        return found


class Cluster(Deployment):
    """Replica groups in separate processes, with accounts."""

    async def add(self) -> Machine:
        machine = Machine(self.sim, len(self.sim.nodes))
        self.sim.nodes.append(machine)
        await machine.boot()
        return machine

    def cut_off(self, machine: Machine) -> None:
        self.sim.isolate(machine, from_clients=False)


def run_cluster(scenario, seed: int = 1, setup: Setup = SETUP) -> None:
    """Run `scenario(cluster, a, b)` with two replica groups."""

    async def main(sim: Simulation) -> None:
        await sim.nodes.pop().kill()
        cluster = Cluster(sim, setup)
        machines = [await cluster.add(), await cluster.add()]
        await trio.sleep(1)
        await scenario(cluster, *machines)

    run_simulation(main, seed=seed, settings=setup.settings(groups=1), limit_s=float("inf"))


def in_cluster(scenario):
    """Turn `scenario(cluster, admin's client, a, b)` into a test."""

    async def connected(cluster, a, b):
        async with cluster.connect(timeout=3) as mq:
            await scenario(cluster, mq, a, b)

    return lambda: run_cluster(connected)


class History:
    def __init__(self, seed: int, steps: int, reached: Counter[str]) -> None:
        self.rng, self.steps, self.reached = random.Random(seed), steps, reached
        self.log: list[str] = []
        self.certain: dict[tuple[str, str], tuple[object, set[str]]] = {}
        """Fact → its value, and the replica groups that are known to have stored it."""
        self.unsettled: set[tuple[str, str]] = set()
        """The facts on which the copies may differ."""
        self.partly_deleted: set[str] = set()
        self.copies: dict[Machine, dict[str, bytes]] = {}
        self.secrets: list[tuple[str, str]] = []

    async def run(self, cluster: Cluster, *_) -> None:
        self.cluster, self.machines = cluster, cluster.sim.nodes
        for name in ACCOUNTS[:2]:
            await self.change("create", name)
        await self.subscribe(GROUPS[0])
        for _ in range(self.steps):
            draw = self.rng.random()
            if draw < 0.08:
                await self.heal_and_check()
            elif draw < 0.4:
                await self.disrupt(self.rng.choice(self.machines))
            elif draw < 0.8:
                kinds = ("create", "delete", "grant", "revoke", "enable", "disable", "rotate")
                await self.change(self.rng.choice(kinds), self.rng.choice(ACCOUNTS))
            else:
                await self.change(self.rng.choice(("retries", "pause", "resume", "drop")), self.rng.choice(GROUPS))
            await trio.sleep(self.rng.choice((0, 0, 0.9, 3)))
        await self.heal_and_check()

    def note(self, kind: str, detail: object) -> None:
        self.reached[kind] += 1
        self.log.append(f"{trio.current_time():.1f} {kind} {detail}")

    async def subscribe(self, group: str) -> None:
        """Give a group a subscription, with which its settings are copied to wherever the topic is created."""
        async with self.cluster.connect() as mq:
            await mq.admin.create_topic("jobs", queues=1)
            async with mq.subscribe("jobs", group=group):
                await trio.sleep(2)
        self.note("subscribed", group)

    async def disrupt(self, machine: Machine) -> None:
        draw = self.rng.random()
        if not machine.up:
            if draw < 0.5 and machine in self.copies:
                self.note("restored", machine.group)
                machine.restore(self.copies[machine])
                self.unsettled.update((name, "exists") for name in ACCOUNTS + GROUPS)
                for _, holders in self.certain.values():
                    holders.discard(machine.group)
            self.note("returned", machine.group)
            await machine.boot()
        elif draw < 0.15 and len(self.machines) < 4:
            self.unsettled.update((name, "exists") for name in ACCOUNTS + GROUPS)
            self.note("added", (machine := await self.cluster.add()).group)
            async with self.cluster.connect(timeout=3) as mq:
                with suppress(TrimqError):
                    await mq.admin.put_topic("jobs", read_queues=1, write_queues=1, broker=machine.group)
        elif draw < 0.3:
            async with self.cluster.connect(timeout=3) as mq:
                with suppress(TrimqError):
                    self.note("home moved", (await mq.admin.move_home(machine.group), machine.group))
        elif draw < 0.45:
            self.note("cut off", machine.group)
            self.cluster.cut_off(machine)
        else:
            self.note("down", machine.group)
            await machine.kill()
            self.copies.setdefault(machine, machine.copy())

    async def change(self, kind: str, name: str) -> None:
        topic, retries, secret = self.rng.choice(TOPICS), self.rng.choice((1, 2, 16)), f"secret-{len(self.log)}"
        fresh = {"exists": True, "enabled": True, "secret": secret, **dict.fromkeys(TOPICS, False)}
        call, effect = {
            "create": (lambda admin: admin.create_account(name, secret=secret), fresh),
            "delete": (lambda admin: admin.delete_account(name), {"exists": None}),
            "grant": (lambda admin: admin.grant(name, rights_of(send=[topic])), {topic: True}),
            "revoke": (lambda admin: admin.revoke(name, rights_of(send=[topic])), {topic: False}),
            "enable": (lambda admin: admin.enable_account(name), {"enabled": True}),
            "disable": (lambda admin: admin.enable_account(name, False), {"enabled": False}),
            "rotate": (lambda admin: admin.rotate_secret(name, secret), {"secret": secret}),
            "retries": (lambda admin: admin.update_group(name, max_retries=retries), {"retries": retries}),
            "pause": (lambda admin: admin.update_group(name, enabled=False), {"enabled": False}),
            "resume": (lambda admin: admin.update_group(name, enabled=True), {"enabled": True}),
            "drop": (lambda admin: admin.delete_group(name), {"exists": None}),
        }[kind]
        applied: set[str] = set()
        async with self.cluster.connect(timeout=3) as mq:
            with suppress(TrimqError):
                listed = set(await mq.admin.session.leaders())
                try:
                    await call(mq.admin)
                    applied = listed
                except ChangeFailed as error:
                    applied = {outcome.broker for outcome in error.outcomes if outcome.error is None}
        if applied:
            self.record(kind, name, effect, applied)

    def record(self, kind: str, name: str, effect: dict[str, object], applied: set[str]) -> None:
        everywhere = len(applied) == len(self.machines)
        self.note(kind if everywhere else "partial", (kind, name, effect, sorted(applied)))
        if "secret" in effect:
            self.secrets.append((name, effect["secret"]))
        is_settled = self.unsettled.isdisjoint((name, subject) for subject in ("exists", *effect))
        if kind == "delete" and not everywhere:
            self.partly_deleted.add(name)
        elif "exists" in effect and everywhere:
            self.partly_deleted.discard(name)
        if "exists" in effect:
            self.certain = {fact: known for fact, known in self.certain.items() if fact[0] != name}
        elif name in GROUPS:
            self.certain.pop((name, "exists"), None)
            if everywhere or is_settled:
                self.certain[name, "exists"] = True, set(applied)
        for subject, value in effect.items():
            self.certain.pop((name, subject), None)
            if everywhere or is_settled:
                self.certain[name, subject] = value, set(applied)
            if not everywhere:
                self.unsettled.add((name, subject))

    async def heal_and_check(self) -> None:
        self.note("healed", "")
        await self.cluster.sim.heal()
        await trio.sleep(AGREE_S)
        facts = self.machines[0].facts()
        for fact, (value, holders) in self.certain.items():
            if value is False and fact[0] in self.partly_deleted and (fact[0], "exists") not in facts:
                self.reached["withdrawals that found it deleted"] += 1
                continue
            assert not holders or facts.get(fact) == value, f"{fact} is {facts.get(fact)}, expected {value}"
            self.reached["facts checked"] += bool(holders)
        for _ in range(2):
            for machine in self.machines:
                differences = machine.facts().items() ^ facts.items()
                assert not differences, f"{machine.group} differs from broker-a: {sorted(differences, key=str)}"
                assert await machine.logs_in("root", SECRET)
                for name, secret in self.secrets:
                    if (name, "exists") not in facts:
                        assert not await machine.logs_in(name, secret), f"{name} logs in at {machine.group}"
                        self.reached["logins refused"] += 1
            await trio.sleep(AGREE_S / 2)
        await self.subscribe(GROUPS[0])
        facts = {(GROUPS[0], "exists"): True, (GROUPS[0], "enabled"): True, (GROUPS[0], "retries"): 16} | facts
        assert self.machines[0].facts() == facts, "a subscription has changed the settings"
        agreed = {(name, "exists"): None for name in ACCOUNTS + GROUPS} | facts
        self.certain = {fact: (value, {machine.group for machine in self.machines}) for fact, value in agreed.items()}
        self.unsettled.clear()
        self.partly_deleted.clear()


def explore(seed: int, reached: Counter[str], steps: int = 30, kind: type = History) -> str:
    """Run one history. Return the difference with the steps that led to it, or ""."""
    history, report = kind(seed, steps, reached), []

    async def scenario(*arguments) -> None:
        try:
            await history.run(*arguments)
        except AssertionError as error:
            report.extend([f"seed {seed}: {error}", *history.log])

    run_cluster(scenario, seed)
    return "\n  ".join(report)


def main(module: str = "tests.spec.catalog", description: str = __doc__, explore=explore) -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--seeds", type=int, default=200, help="number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # a killed broker logs errors
    reached, differences = Counter[str](), 0
    for seed in range(options.first, options.first + options.seeds):
        if report := explore(seed, reached):
            differences += 1
            print(report, flush=True)
    print(", ".join(f"{name} {count}" for name, count in sorted(reached.items())))
    print(f"{options.seeds} histories: {differences} differences")
    return int(differences > 0)


if __name__ == "__main__":
    sys.exit(main())
