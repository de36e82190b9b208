"""An in-process name server and unreplicated broker, for `trimq standalone` and tests.

Both are the real servers on real ports, so any client can connect to them. Use `open_standalone` under Trio, and
`BrokerThread` with any other event loop or none.
"""

from __future__ import annotations

import os
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Self, TypeVar, TypeVarTuple

import trio

from trimq.message.names import DEFAULT_TOPIC
from trimq.remoting.client import open_remoting_client
from trimq.remoting.system import TrioNetwork
from trimq.servers import BUILTINS
from trimq.typed_text import read_settings

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.replica import Replica
    from broker.store.fs import FileSystem

__all__ = [
    "BrokerThread",
    "ServerThread",
    "Standalone",
    "open_servers",
    "open_standalone",
    "standalone_config",
    "until_listed",
]

SYSTEM_TOPICS_MAX = 32

__builtins__ = BUILTINS  # type: ignore[assignment]  # the functions below import servers

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

START_S = 30.0
SEGMENT_BYTES = 64 << 20

_DEFAULTS = {
    "brokerName": "standalone",
    "brokerClusterName": "standalone",
    "replicationStrategy": "local",
    "flushDiskType": "SYNC_FLUSH",
    "mappedFileSizeCommitLog": str(SEGMENT_BYTES),
}
_UNSUPPORTED = {
    "standalone has its own name server": """
        namesrvAddr fetchNamesrvAddrByAddressServer rmqAddressServerDomain rmqAddressServerSubGroup
        clusterNamesrvAddr""",
    "standalone does not replicate": """
        replicationStrategy enableDLegerCommitLog dLegerPeers dLegerSelfId dLegerGroup preferredLeaderId raftHeartbeatMs
        raftElectionMs raftUnsafeAsyncFlush brokerId brokerRole brokerIP2 haListenPort inSyncReplicas minInSyncReplicas
        enableAutoInSyncReplicas slaveTimeout haMaxGapNotInSync slaveReadEnable accessMessageInMemoryMaxRatio
        peerAuthenticationRequired raftBindAddress maintenanceNode""",
    "the name server needs a key without a password": "tls.server.keyPassword",
}
"""The keys that a configuration file may not change, grouped by reason."""


class Standalone(NamedTuple):
    """The `host:port` addresses of a standalone name server and broker."""

    namesrv: str
    """The address to give to clients."""
    broker: str


@asynccontextmanager
async def open_standalone(
    directory: Path | None,
    *,
    port: int = 0,
    broker_port: int = 0,
    bind: str = "127.0.0.1",
    configure: BrokerConfig | None = None,
) -> AsyncIterator[Standalone]:
    """Run both servers for the duration of the block. If `directory` is None, all data is kept in memory.

    Port 0 picks a free port. The arguments override the addresses and directory in `configure`. Raises `OSError` or
    `broker.process.StartError` if a server cannot start.
    """
    config = configure or standalone_config()
    config = replace(
        config,
        listen_port=broker_port,
        bind_address=bind,
        broker_ip=bind,
        metrics_port=-1,
        segment_bytes=min(config.segment_bytes, SEGMENT_BYTES),
    )
    async with open_servers(directory, port, config) as (namesrv, replica):
        yield Standalone(namesrv, replica.address)


def standalone_config(path: Path | None = None, defaults: Mapping[str, str] | None = None) -> BrokerConfig:
    """Return the broker's configuration, from `path` if given. Raises `ConfigError` for a key that has no effect."""
    from broker.config import BrokerConfig, ConfigError, TlsMode, load_config, parse_settings

    defaults = {**_DEFAULTS, **(defaults or {})}
    plain = parse_settings(defaults).config
    if path is None:
        return plain
    loaded = load_config(path, defaults=defaults, environment=os.environ)
    config = replace(loaded.config, store_dir=plain.store_dir)
    problems = [notice.replace(", ignored", "") for notice in loaded.notices]
    if read_settings(path).text("storePathRootDir"):
        problems.append("storePathRootDir cannot be set: use --dir")
    for each in fields(BrokerConfig):
        key = each.metadata["key"]
        if getattr(config, each.name) != getattr(plain, each.name):
            problems += [
                f"{key} cannot be set: {reason}" for reason, keys in _UNSUPPORTED.items() if key in keys.split()
            ]
    if config.tls is not None and (config.tls_mode is TlsMode.ENFORCING) and not config.tls_trusted:
        problems.append(
            "tls.server.mode=enforcing needs tls.client.trustCertPath, for the broker to verify its name server"
        )
    if config.tls is None and config.tls_trusted:
        problems.append("tls.client.trustCertPath needs tls.server.certPath, for the name server to serve TLS")
    if problems:
        raise ConfigError(f"{path}: {'; '.join(problems)}")
    return config


@asynccontextmanager
async def open_servers(directory: Path | None, port: int, config: BrokerConfig) -> AsyncIterator[tuple[str, Replica]]:
    """Run a name server on `port`, and a broker with `config`. Yields the name server's address and the replica."""
    from broker.config import Strategy
    from broker.env import system_env
    from broker.process import open_broker
    from namesrv.config import NamesrvConfig
    from namesrv.kv_config import KVFile
    from namesrv.process import open_name_server

    env = system_env()
    if directory is None:
        env = replace(env, open_fs=_in_memory)
    shared = NamesrvConfig(
        listen_port=port,
        bind_address=config.bind_address,
        admin_allow_from=";".join(config.admin_allow),
        proxy_protocol_from=config.proxy_from,
        namespace_isolation_enable=config.isolate_namespaces,
        web_socket_enable=config.web_socket,
        web_socket_allowed_origins=config.web_socket_origins,
        inner_client_authentication_credentials=config.inner_account,
        tls_server_mode=config.tls_mode.value,
        tls_server_cert_path=config.tls_certificate,
        tls_server_key_path=config.tls_key,
        tls_server_trust_cert_path=config.tls_authority,
        tls_client_trust_cert_path=config.tls_trusted,
    )
    host = config.bind_address
    if config.listens_everywhere and config.tls_trusted:  # use the name in the certificate
        host = config.broker_ip.partition(":")[0]
    kv = KVFile(directory / "kvConfig.json") if directory is not None else None
    async with open_name_server(shared, kv, sharing=env.descriptors) as namesrv_port:
        namesrv = f"{host}:{namesrv_port}"
        store = str(directory / "store") if directory is not None else "memory"
        config = replace(config, namesrv=(namesrv,), strategy=Strategy.LOCAL, store_dir=store)
        async with open_broker([config], env) as broker:
            while not any(replica.ready for replica in broker.replicas):  # noqa: ASYNC110  (a repair reopens it)
                await trio.sleep(0.005)
            await until_listed(namesrv, broker.replicas[0])
            yield namesrv, broker.replicas[0]


def _in_memory(_: str) -> AbstractAsyncContextManager[FileSystem]:
    from broker.store.fs_memory import MemoryDisk

    @asynccontextmanager
    async def fresh() -> AsyncIterator[FileSystem]:
        yield MemoryDisk()

    return fresh()


async def until_listed(namesrv: str, replica: Replica) -> None:
    """Wait until clients can use the broker: the name server lists it as the leader, with all its topics.

    On its first start, a leader creates its accounts and system topics, including the template for new topics.
    """
    from broker.cluster.live_config import in_force
    from broker.replica import client_tls
    from trimq.admin.session import Session

    config = replica.config
    accounts = {each.user for each in (config.first_account, config.inner_account) if each is not None}
    async with open_remoting_client(TrioNetwork(), tls=client_tls(config)) as client:
        session = Session(client, namesrv)
        while True:
            topics = replica.state.topics
            if topics.get(config.broker_name.encode()) and accounts <= replica.state.accounts.by_name.keys():
                groups = (await session.cluster()).brokerAddrTable
                if any(replica.address == group.brokerAddrs.get(0) for group in groups.values()):
                    # The stored topics are listed with the leader, so only those that this start created can be late.
                    newest = map(topics.by_id.get, range(topics.highest - SYSTEM_TOPICS_MAX, topics.highest + 1))
                    names = {topic.name for topic in newest if topic is not None}
                    if not in_force(config, replica.state).auto_create_topic:
                        names.discard(DEFAULT_TOPIC)  # the template is not registered then
                    if all([await session.route(name) for name in names]):
                        return
            await trio.sleep(0.005)


class ServerThread(ABC):
    """A base class that runs servers in a background thread for the duration of a `with` block."""

    def __init__(self) -> None:
        self._failure: BaseException | None = None
        self._started = threading.Event()
        self._waiting_for = "the servers to start"
        self._stop: trio.Event | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread = threading.Thread(target=self._main, name="trimq servers", daemon=True)

    @abstractmethod
    def _open(self) -> AbstractAsyncContextManager[object]:
        """Return a context manager that starts the servers and waits until they are ready, and stops them on exit."""

    def __enter__(self) -> Self:
        """Start the servers and wait until clients can use them. Raises any error that prevents their start."""
        self._thread.start()
        if not self._started.wait(START_S):
            raise TimeoutError(f"the broker was not ready within {START_S:g} s: waiting for {self._waiting_for}")
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Stop the servers. Raises any error with which they failed."""
        if self._token is not None and self._stop is not None and self._thread.is_alive():
            self._token.run_sync_soon(self._stop.set)
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def _call(self, work: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Await `work` in the servers' thread, and return its result."""
        return trio.from_thread.run(work, *args, trio_token=self._token)

    def _main(self) -> None:
        try:
            trio.run(self._serve)
        except BaseException as failure:
            self._failure = failure  # re-raised in the waiting thread
        finally:
            self._started.set()

    async def _serve(self) -> None:
        self._token, self._stop = trio.lowlevel.current_trio_token(), trio.Event()
        async with self._open():
            self._started.set()
            await self._stop.wait()


class BrokerThread(ServerThread):
    """A name server and a broker on loopback, running in a background thread for the duration of a `with` block.

        with BrokerThread() as broker, blocking.connect(broker.namesrv) as mq:
            mq.send("orders", "a lamp")

    Data is stored in `directory`, or in memory if that is None. The `mq` fixture gives a test one that is running.
    """

    def __init__(
        self,
        directory: Path | None = None,
        configure: BrokerConfig | None = None,
        *,
        port: int = 0,
        broker_port: int = 0,
    ) -> None:
        super().__init__()
        self.namesrv = ""
        """The name server's address, for `trimq.connect(broker.namesrv)`."""
        self._server = partial(open_standalone, directory, port=port, broker_port=broker_port, configure=configure)

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[None]:
        async with self._server() as server:
            self.namesrv = server.namesrv
            yield
