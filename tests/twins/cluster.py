"""The machines of a twin. Each replica has its own, so that one replica group can be down while the others run."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import trio

from broker.config import BrokerConfig, BrokerRole, FlushDiskType, Peer, Strategy
from tests.twins.program import Layout
from trimq.sim import SimNode, SimSettings, Simulation
from trimq.sim.cluster import CLIENT_IP, PEER_PORT, SimDisk
from trimq.wire.signature import Credentials

SECRET = "not-a-secret"
SEGMENT_BYTES = 64 << 10
SETTINGS = SimSettings(nodes=0, groups=0, name_servers=2)
REPLICAS = {"single": 1, "raft": 3, "sync": 2}
ELECTION_MS = 2000
"""Five times the default, because an idle cluster spends its CPU time on heartbeats."""
READY_WITHIN_S = 120


class Machine(SimNode):
    def __init__(self, cluster: Cluster, group: str) -> None:
        super().__init__(cluster.sim, len(cluster.sim.nodes))
        self.cluster = cluster
        self.group = group
        rng = random.Random(f"{self.sim.seed}/{self.name}/disk")
        self.disk = SimDisk(self.sim.clock, rng, latency_s=0.0005, jitter_s=0.0005, segment_bytes=SEGMENT_BYTES)
        self.disks = {group: self.disk}

    @contextmanager
    def slow_syncs(self, seconds: float) -> Iterator[None]:
        fault = self.disk.stall("sync", seconds)
        yield
        if fault in self.disk.faults:  # a kill has removed it
            self.disk.faults.remove(fault)

    def configs(self) -> list[BrokerConfig]:
        members = self.cluster.machines[self.group]
        if self.cluster.layout.replication == "sync":
            is_master = self is self.cluster.masters[self.group]
            replication = {
                "broker_role": BrokerRole.SYNC_MASTER if is_master else BrokerRole.SLAVE,
                "broker_id": 0 if is_master else 1,
                "flush_disk_type": FlushDiskType.SYNC_FLUSH,
                "ha_listen_port": PEER_PORT,
            }
        else:
            peers = tuple(Peer(each.name, each.ip, PEER_PORT) for each in members)
            replication = {"strategy": Strategy.RAFT, "dleger": True, "peers": peers, "self_id": self.name}
        config = BrokerConfig(
            broker_name=self.group,
            bind_address=self.ip,
            broker_ip=self.ip,
            namesrv=self.sim.name_servers,
            store_dir=self.group,
            segment_bytes=SEGMENT_BYTES,
            heartbeat_ms=ELECTION_MS // 4,
            election_ms=ELECTION_MS,
            metrics_port=-1,
            admin_allow=(CLIENT_IP,),
            **replication,
        )
        return [replace(config, **self.cluster.settings)]


class Cluster:
    def __init__(self, sim: Simulation, layout: Layout) -> None:
        self.sim = sim
        self.layout = layout
        self.machines: dict[str, list[Machine]] = {}
        self.masters: dict[str, Machine] = {}
        """The machines whose files say that they are masters."""
        self.settings: dict[str, Any] = {"max_feature_level": layout.level}
        """What a broker reads from its file at its next start."""
        if layout.accounts:
            root = Credentials("root", SECRET)
            self.settings |= {"first_account": root, "inner_account": root}

    def login(self, user: str) -> dict[str, str]:
        return {"user": user, "secret": SECRET} if self.layout.accounts else {}

    def group(self, number: int) -> str:
        return list(self.machines)[number % len(self.machines)]

    def all_machines(self) -> list[Machine]:
        return [machine for members in self.machines.values() for machine in members]

    async def add_group(self) -> str:
        group = f"broker-{chr(ord('a') + len(self.machines))}"
        members = []
        for _ in range(REPLICAS[self.layout.replication]):
            members.append(Machine(self, group))
            self.sim.nodes.append(members[-1])
        self.machines[group] = members
        self.masters[group] = members[0]
        for machine in members:
            await machine.start()
        return group

    def leader(self, group: str) -> Machine:
        leader = self.sim.leader(group)
        assert isinstance(leader, Machine)
        return leader

    async def wait_until_led(self) -> None:
        def is_led() -> bool:
            are_running = all(machine.replicas() for machine in self.all_machines())
            return are_running and all(map(self.sim.leader, self.machines))

        assert await self.sim.until(is_led, READY_WITHIN_S), "a replica group stays without a leader"

    async def wait_until_whole(self) -> None:
        """Wait until all replica groups have a leader, and their followers and clients have had time to catch up."""
        await self.wait_until_led()
        await trio.sleep(2 * ELECTION_MS / 1000)
        await self.wait_until_led()

    async def restart_in_turn(self) -> None:
        """Restart the first machine of every replica group, then the second, and so on."""

        async def restart(machine: Machine) -> None:
            await machine.stop()
            await trio.sleep(0.5)
            await machine.start()

        for machines in zip(*self.machines.values(), strict=True):
            async with trio.open_nursery() as nursery:
                for machine in machines:
                    nursery.start_soon(restart, machine)
            await self.wait_until_whole()

    async def start_afresh(self) -> None:
        """Replace all disks and name servers."""
        for machine in self.all_machines():
            await machine.kill()
            machine.disk.wipe()
        for number in range(SETTINGS.name_servers):
            await self.sim.restart_name_server(number)
        for machine in self.all_machines():
            await machine.start()
        await self.wait_until_whole()

    def cut(self, these: list[str], those: list[str]) -> list[tuple[str, str]]:
        """Partition two sets of hosts from each other, and return the links to heal."""
        links = [link for this in these for that in those for link in ((this, that), (that, this))]
        for link in links:
            self.sim.net.partition(*link)
        return links

    def heal(self, links: list[tuple[str, str]]) -> None:
        """Heal them, and the copies that processes have inherited from the clients' host."""
        cut_off = [target for source, target in links if source == CLIENT_IP]
        inherited = [link for ip in self.client_hosts() for other in cut_off for link in ((ip, other), (other, ip))]
        self.sim.net.heal_links(links + inherited)

    def client_hosts(self) -> list[str]:
        return [CLIENT_IP, *(process.ip for process in self.sim.processes if process.up)]
