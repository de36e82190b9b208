"""Replica groups that are added to a running process, and reopened when it restarts.

The replica of a new group has the settings of the process's first replica, except for its name, node, peers, port and
directory. These are saved in a file in the first replica's store, which is written atomically *before* the replica is
opened. A crash in between leaves an empty replica that waits for its peers, and repeating the command finds it again.
"""

from __future__ import annotations

import errno
import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

import trio

from broker.cluster.account_lock import ClusterAccounts
from broker.cluster.live_config import in_force
from broker.config import BrokerConfig, ConfigError, Strategy, peers_parser
from broker.env import Env
from broker.log.requests import Refused
from broker.store.fs import read_whole, write_whole
from broker.supervisor import Broker, StartError, Supervisor
from broker.vip import needed_ports
from raft.node import RaftNode
from trimq.errors import BadName
from trimq.message import names
from trimq.wire.body.group import PORT_STRIDE
from trimq.wire.codes import ResponseCode
from trimq.wire.headers.group import CreateGroupHeader, RemoveGroupHeader

if TYPE_CHECKING:
    from broker.store.fs import FileSystem

__all__ = ["AddedGroup", "DynamicGroups", "load_added", "save_added"]


log = logging.getLogger(__name__)


PATH = "taken-groups"
MAX_BYTES = 1 << 20
_peers = peers_parser()

PORT_TRIES = 100
"""The number of attempts in the search for a free client port, starting from the first replica's port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddedGroup:
    """The saved settings of a replica group that was added at run time."""

    group: str
    node: str
    peers: str
    """In the format of dLegerPeers. Empty if the group was removed; the entry then only reserves `number`."""
    preferred: str
    port: int
    number: int
    """A sequence number that names the store directory, so that no client-supplied name becomes a path."""

    def reopened(self, base: BrokerConfig) -> BrokerConfig:
        """Return the replica's configuration after a restart. Raises `ConfigError`.

        It follows the process's file: the addresses that the same nodes have now, or a change to a single replica.
        """
        if base.replication is Strategy.LOCAL:
            return self._apart(base)
        known = {peer.id: peer for peer in base.peers}
        peers = [known.get(peer.id, peer) for peer in _peers.parse("dLegerPeers", self.peers)]
        return replace(self, peers=";".join(f"{peer.id}-{peer.address}" for peer in peers)).config(base)

    def _apart(self, base: BrokerConfig) -> BrokerConfig:
        return replace(
            base,
            broker_name=self.group,
            dleger_group="",
            self_id=self.node,
            listen_port=self.port,
            store_dir=f"{base.store_dir}.group-{self.number}",
        )

    def config(self, base: BrokerConfig) -> BrokerConfig:
        """Return the replica's configuration. Raises `ConfigError`."""
        config = replace(
            self._apart(base),
            strategy=Strategy.RAFT,
            dleger=True,
            peers=_peers.parse("dLegerPeers", self.peers),
            preferred_leader=self.preferred,
        )
        config.check()
        own = config.own_peer
        theirs = base.own_peer
        if own is None or theirs is None or (own.host, own.port) != (theirs.host, theirs.port):
            raise ConfigError(f"dLegerPeers = {self.peers}: {self.node} must have the peer address of this process")
        return config


async def load_added(fs: FileSystem) -> list[AddedGroup]:
    """Load the replica groups that were added at run time. Raises `OSError`, or `ValueError` for a corrupt file."""
    try:
        data = await read_whole(fs, PATH, limit=MAX_BYTES)
    except FileNotFoundError:
        return []
    return [AddedGroup(**each) for each in json.loads(data)]


async def save_added(fs: FileSystem, added: Sequence[AddedGroup]) -> None:
    """Save the list of added replica groups atomically. Raises `OSError`."""
    await write_whole(fs, PATH, [json.dumps([asdict(each) for each in added], indent=1).encode()])


class DynamicGroups:
    """Adds and removes the replica groups of a running process."""

    def __init__(
        self,
        broker: Broker,
        configs: Sequence[BrokerConfig],
        beside: Mapping[str, int],
        node: RaftNode,
        env: Env,
        nursery: trio.Nursery,
    ) -> None:
        self._broker = broker
        self.hosted: list[ClusterAccounts] = []
        self._base = configs[0]
        self._configured = {config.broker_name for config in configs}
        self._beside = beside
        self._ports = {*(config.listen_port for config in configs), *beside.values()}
        self._node = node
        self._env = env
        self._nursery = nursery
        self._one_at_a_time = trio.Lock()

    async def reopen(self) -> None:
        """Reopen the replica groups that were added before the restart. A group that fails is logged and skipped."""
        try:
            added = await load_added(self._broker.replicas[0].parts.fs)
        except (OSError, ValueError, TypeError) as error:
            log.error("cannot load the replica groups added at run time", extra={"error": str(error)})
            added = []
        added = [each for each in added if each.peers]
        for each in added:
            await self._broker.vip_ports.reserve(needed_ports(self._at(each.port)))
        self._broker.vip_ports.all_reserved.set()
        for replica in self._broker.replicas[1:]:
            with suppress(OSError, ValueError, TypeError):
                if lost := ", ".join(each.group for each in await load_added(replica.parts.fs) if each.peers):
                    log.error(
                        "replica groups added at run time stay closed until their broker is the first of its process",
                        extra={"groups": lost, "broker": replica.config.broker_name},
                    )
        for each in added:
            self._ports.add(each.port)
            try:
                await self._open(each.reopened(self._base))
            except (ConfigError, StartError) as error:
                log.error(
                    "cannot open a replica group added at run time", extra={"group": each.group, "error": str(error)}
                )

    async def take(self, header: CreateGroupHeader) -> str:
        """Open a replica of a new group in this process, and return its client address. Raises `Refused`."""
        async with self._one_at_a_time:
            with trio.CancelScope(shield=True):  # waits for the disk, and for the recovery of an empty store
                address = await self._take(header)
        return address

    async def _take(self, header: CreateGroupHeader) -> str:
        for replica in self._broker.replicas:
            if replica.config.broker_name == header.group:
                if self._broker.stops[replica.config.store_dir].is_set():
                    raise Refused(ResponseCode.SYSTEM_BUSY, f"replica group {header.group} is being removed: try again")
                if str(replica.config.self_id) == header.node:
                    return replica.address  # a retried request
                raise Refused(ResponseCode.ILLEGAL_OPERATION, f"this process already hosts a replica of {header.group}")
        if header.group in self._beside and self._broker.replicas:  # that process may still be starting
            return f"{self._broker.replicas[0].address.rpartition(':')[0]}:{self._beside[header.group]}"
        if header.group in self._configured or header.group in self._beside:
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION,
                f"replica group {header.group} is already configured in a -c file of this process, but is not running: "
                "see its log, and if its store is fenced, move that away and restart it",
            )
        try:
            names.check_group(header.group)
        except BadName as error:
            raise Refused(ResponseCode.INVALID_PARAMETER, f"invalid replica group name: {error}") from None
        fs = self._first_store()
        added = await load_added(fs)
        others = [each for each in added if each.group != header.group]
        number = max((each.number for each in added), default=0) + 1
        number = next((each.number for each in added if each.group == header.group), number)
        reason = ""
        for port in [header.port] if header.port else self._free_ports():
            new = AddedGroup(
                group=header.group,
                node=header.node,
                peers=header.peers,
                preferred=header.preferred,
                port=port,
                number=number,
            )
            try:
                config = new.config(self._base)
            except ConfigError as error:
                raise Refused(ResponseCode.INVALID_PARAMETER, str(error)) from None
            await self._broker.vip_ports.reserve(needed_ports(config))
            await save_added(fs, [*others, new])
            try:
                address = await self._open(config)
            except StartError as error:
                reason = str(error)
                await save_added(fs, others)
                if not isinstance(error.__cause__, OSError) or error.__cause__.errno != errno.EADDRINUSE:
                    break
            else:
                self._ports.add(port)
                log.info("replica group added", extra={"group": header.group, "node": header.node, "address": address})
                return address
        raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot add replica group {header.group}: {reason}")

    async def remove(self, header: RemoveGroupHeader) -> bool:
        """Close a replica and keep its files.

        Returns False if a `-c` file configures the group, so that the next start reopens it. Raises `Refused`.
        """
        if header.group == self._base.broker_name:
            hosted = ", ".join(each.group for each in await load_added(self._first_store()) if each.peers)
            then = (
                "instead, delete its file on each machine and restart them in turn, without maintenance; "
                "then repeat this with --force"
                if self._beside
                else "stop the process instead"
            )
            then = f"its store also records {hosted}, so remove those first" if hosted else then
            raise Refused(
                ResponseCode.ILLEGAL_OPERATION,
                f"cannot remove {header.group}, the first replica group of this process, which supplies its "
                f"settings: {then}",
            )
        async with self._one_at_a_time:
            fs = self._first_store()
            added = await load_added(fs)
            if not header.preview:
                left = [replace(each, group="", peers="") if each.group == header.group else each for each in added]
                if left != added:
                    await save_added(fs, left)
                for replica in self._broker.replicas:
                    if replica.config.broker_name == header.group:
                        self._broker.stops[replica.config.store_dir].set()
                log.info("replica group removed", extra={"group": header.group})
        return header.group not in self._configured

    def _first_store(self) -> FileSystem:
        if not self._broker.replicas or self._broker.replicas[0].config is not self._base:
            raise Refused(ResponseCode.SYSTEM_BUSY, "the first replica of this process is not running: try again later")
        return self._broker.replicas[0].parts.fs

    def _free_ports(self) -> list[int]:
        """Each process of a node has its own series, because it does not know the others' added groups."""
        first = self._base.listen_port
        stride = PORT_STRIDE * (len(self._configured) + len(self._beside) if self._beside else 1)
        wanted = [first + stride * step for step in range(1, PORT_TRIES + 1)]
        unused = [port for port in wanted if port not in self._ports and port < 65_500]
        return [port for port in unused if self._broker.vip_ports.has_room_for(self._at(port))]

    def _at(self, port: int) -> BrokerConfig:
        """Return a configuration with the ports of an added group."""
        return replace(self._base, listen_port=port)

    async def _open(self, config: BrokerConfig) -> str:
        """Start a supervised replica and return its client address. Raises `StartError`."""
        if first := next((each for each in self._broker.replicas if each.config is self._base), None):
            config = replace(config, cluster_namesrv=in_force(self._base, first.state).cluster_namesrv)
        number = self._broker.add()
        supervisor = Supervisor(self._broker, number, config, self._node, self._env, self)
        self._nursery.start_soon(supervisor.run)
        await supervisor.settled.wait()
        if supervisor.failure is not None:
            raise supervisor.failure
        return next(r.address for r in self._broker.replicas if r.config is config)
