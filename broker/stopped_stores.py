"""Work on the stores of a broker that is not running: a forced recovery, its dry run, and reading them for a backup."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from pathlib import PurePath

import trio

from broker.config import BrokerConfig, BrokerRole, Strategy, TlsMode
from broker.dynamic_groups import load_added, save_added
from broker.env import Env
from broker.factories import group_config, store_config, tier_config
from broker.metadata.row_kinds import RESOLVED_FOR
from broker.process import open_broker
from broker.replica import Replica
from broker.replication.recovery import Survivor, open_survivor
from broker.store.errors import StoreError
from broker.store.fs import FileSystem
from broker.store.fs_scratch import ScratchFiles
from broker.store.tier import ObjectStore, Read
from broker.supervisor import Broker, StartError, explain
from raft.link import Address
from trimq.env import Network, Stream, StreamHandler, TaskStatus
from trimq.errors import first_cause

__all__ = ["listening", "open_copies", "open_stopped", "read_only", "with_added"]

PROBE_S = 1.0
RESOLVE_S = 30.0


async def with_added(configs: Sequence[BrokerConfig], env: Env) -> list[BrokerConfig]:
    """Return a node's configurations, followed by those of the replica groups that were added to its processes."""
    found = list(configs)
    for base in configs:
        async with env.open_fs(base.store_dir) as fs:
            found += [each.reopened(base) for each in await load_added(fs) if each.peers]
    return found


@asynccontextmanager
async def open_stopped(config: BrokerConfig, env: Env) -> AsyncIterator[Survivor]:
    """Open a stopped replica's store. Raises `StartError` with a one-line reason."""
    storing = replace(store_config(config, env.boot_id), tier=tier_config(config, env))
    why = ""
    try:
        async with (
            env.open_fs(config.store_dir) as fs,
            open_survivor(fs, env.clock, storing, group_config(config, env, "", "")) as survivor,
        ):
            yield survivor
    except* (OSError, StoreError) as errors:
        why = explain(first_cause(errors), config)
    if why:  # not inside `except*`, where early releases of Python 3.11 would wrap it in a group
        raise StartError(why)


async def listening(survivor: Survivor, env: Env) -> list[str]:
    """Return the other members at whose replication port something accepts connections."""
    members = [*survivor.others, *survivor.config.members()]
    own = {member.address for member in members if member.id == survivor.config.node_id}
    places = {(member.id, member.address) for member in members if member.address}
    found = set[str]()

    async def probe(node: str, address: Address) -> None:
        with trio.move_on_after(PROBE_S):
            try:
                await (await env.network.connect(address.host, address.port)).aclose()
            except OSError:
                return
            found.add(f"{node} at {address}")

    async with trio.open_nursery() as nursery:
        for node, address in sorted(places):
            if address not in own:
                nursery.start_soon(probe, node, Address.parse(address))
    return sorted(found)


class _ReadOnlyObjects:
    def __init__(self, objects: ObjectStore) -> None:
        self.get, self.names = objects.get, objects.names

    async def put(self, name: str, size: int, read: Read) -> None:
        raise OSError(errno.EROFS, "the tier is open for reading only")

    async def delete(self, name: str) -> None:
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def read_only(configs: Sequence[BrokerConfig], env: Env, scratch: str) -> AsyncIterator[Env]:
    """Lock the stores, and yield an `Env` in which their changes go to directories below `scratch`."""
    views: dict[str, FileSystem] = {}

    def open_fs(root: str) -> AbstractAsyncContextManager[FileSystem]:
        return nullcontext(views[root])

    async with AsyncExitStack() as stack:
        for number, config in enumerate(configs):
            store = await stack.enter_async_context(env.open_fs(config.store_dir))
            changes = await stack.enter_async_context(env.open_fs(str(PurePath(scratch, str(number)))))
            views[config.store_dir] = ScratchFiles(store, changes)
        yield replace(env, open_fs=open_fs, open_tier=lambda config: _ReadOnlyObjects(env.open_tier(config)))


@asynccontextmanager
async def open_copies(configs: Sequence[BrokerConfig], env: Env, namesrv: str) -> AsyncIterator[Broker]:
    """Run each store by itself, on a free loopback port. `env` must come from `read_only`. Raises `StartError`."""
    alone = [_alone(config, namesrv) for config in configs]
    for config in alone:
        async with open_stopped(config, env) as survivor:
            await survivor.recover(env.rng(config.node_id, "recovery"))
    async with env.open_fs(alone[0].store_dir) as fs:
        await save_added(fs, [])  # they are among the configurations
    names = tuple(config.broker_name for config in alone)
    async with open_broker(
        alone, replace(env, network=_PrivateNetwork(env.network, namesrv), copied_groups=names)
    ) as broker:
        await _wait_ready(broker)
        with trio.move_on_after(RESOLVE_S):  # a reader then finds logical queues without an owner, and reports them
            while any(map(_is_resolving, broker.replicas)):  # noqa: ASYNC110
                await trio.sleep(0.05)
        yield broker


async def _wait_ready(broker: Broker) -> None:
    """Raises `StartError` for a copy that cannot lead. It has no peers to repair it."""
    while True:
        with trio.move_on_after(PROBE_S):
            return await broker.wait_ready()
        for replica in broker.replicas:
            if (fault := replica.store.log.fault) is not None:
                raise StartError(f"{replica.config.broker_name}: its log is {fault.kind}: {fault.detail}")
        if broker.failures:
            raise StartError(broker.failures[0])


def _is_resolving(replica: Replica) -> bool:
    return replica.state.rows.single(RESOLVED_FOR) != replica.replicator.accepted_loss


class _PrivateNetwork:
    """Connects only to its own listeners and one name server. The stores may name the real cluster's name servers."""

    def __init__(self, network: Network, namesrv: str) -> None:
        self._network = network
        self._allowed = {namesrv}

    async def connect(self, host: str, port: int) -> Stream:
        if f"{host}:{port}" not in self._allowed:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "a copy of a store stays apart from its cluster")
        return await self._network.connect(host, port)

    async def serve(self, handler: StreamHandler, host: str, port: int, *, task_status: TaskStatus) -> None:
        async with trio.open_nursery() as nursery:
            bound = await nursery.start(self._network.serve, handler, host, port)
            self._allowed.add(f"{host}:{bound}")
            task_status.started(bound)


def _alone(config: BrokerConfig, namesrv: str) -> BrokerConfig:
    return replace(
        config,
        strategy=Strategy.LOCAL,
        dleger=False,
        peers=(),
        preferred_leader="",
        self_id=config.node_id,
        broker_role=BrokerRole.ASYNC_MASTER,
        broker_id=0,
        namesrv=(namesrv,),
        bind_address="127.0.0.1",
        broker_ip="127.0.0.1",
        listen_port=0,
        metrics_port=-1,
        web_socket=False,
        vip_channel=False,
        proxy_from=(),
        peers_proven=False,
        tls_mode=TlsMode.DISABLED,
        tls_certificate="",
        tls_key="",
        tls_authority="",
        tls_trusted="",
        tier_local_bytes=1 << 50,
    )
