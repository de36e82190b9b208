"""A name server and one unreplicated broker in the process that asks for them: `trimq standalone`, and tests.

Both are the real ones, on real ports, so any client can be tried against them. `open_standalone` is for code on Trio,
`BrokerThread` for any event loop or none.
"""

from __future__ import annotations

import os
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Self, TypeVar, TypeVarTuple

import trio

from trimq.message.names import DEFAULT_TOPIC
from trimq.remoting.system import SystemClock, TrioNetwork
from trimq.servers import BUILTINS
from trimq.version import full_version

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.replica import Replica
    from broker.store.fs import FileSystem

__all__ = ["BrokerThread", "ServerThread", "Standalone", "open_standalone", "until_listed"]

__builtins__ = BUILTINS  # type: ignore[assignment]  # the functions below import servers

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

START_S = 30.0
SEGMENT_BYTES = 64 << 20


class Standalone(NamedTuple):
    """Where it listens, `host:port`."""

    namesrv: str
    """What clients are given."""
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
    """Ready when the block begins, gone when it ends. Without a directory everything is kept in memory.

    A port of 0 is drawn. `configure`: a broker's configuration, of which addresses and folder are set here. Raises
    OSError and `broker.process.StartError`.
    """
    from broker.__main__ import boot_id
    from broker.config import BrokerConfig, FlushDiskType, Strategy
    from broker.process import Env, open_broker
    from broker.store.fs import open_file_system
    from namesrv.config import NamesrvConfig
    from namesrv.kv_config import KVFile
    from namesrv.server import serve_namesrv

    network = TrioNetwork()
    env = Env(
        clock=SystemClock(),
        network=network,
        open_fs=open_file_system if directory is not None else _in_memory,
        seed=f"{random.SystemRandom().getrandbits(128):032x}",
        pid=os.getpid(),
        version=full_version(),
        boot_id=boot_id(),
    )
    config = configure or BrokerConfig(
        broker_name="standalone", cluster_name="standalone", flush_disk_type=FlushDiskType.SYNC_FLUSH
    )
    async with trio.open_nursery() as outer:
        kv = KVFile(directory / "kvConfig.json") if directory is not None else None
        serve = partial(serve_namesrv, NamesrvConfig(listen_port=port, bind_address=bind), network, kv=kv)
        namesrv = f"{bind}:{await outer.start(serve)}"
        config = replace(
            config,
            namesrv=(namesrv,),
            strategy=Strategy.LOCAL,
            listen_port=broker_port,
            bind_address=bind,
            broker_ip=bind,
            metrics_port=-1,
            store_dir=str(directory / "store") if directory is not None else "memory",
            segment_bytes=min(config.segment_bytes, SEGMENT_BYTES),
        )
        async with open_broker([config], env) as broker:
            await broker.wait_ready()
            await until_listed(namesrv, broker.replicas[0])
            yield Standalone(namesrv, broker.replicas[0].address)
        outer.cancel_scope.cancel()  # after the broker, so that it can say goodbye


def _in_memory(_: str) -> AbstractAsyncContextManager[FileSystem]:
    from broker.store.fs_memory import MemoryDisk

    @asynccontextmanager
    async def fresh() -> AsyncIterator[FileSystem]:
        yield MemoryDisk()

    return fresh()


async def until_listed(namesrv: str, replica: Replica) -> None:
    """Ready means that clients find the broker and may send to new topics: wait until the name server shows it as the
    leader, with all its topics. The first start creates them (one of them is the template of new ones) once it leads.
    """
    from broker.features.live_config import in_force
    from trimq.admin.session import leader_of, open_session

    async with open_session(namesrv) as session:
        while True:
            topics = {each.name for each in replica.state.topics.all()}
            if not in_force(replica.config, replica.state).auto_create_topic:
                topics.discard(DEFAULT_TOPIC)  # not shown then
            leaders = map(leader_of, (await session.cluster()).brokerAddrTable.values())
            created = replica.config.broker_name in topics
            if created and replica.address in leaders and topics <= set(await session.topics()):
                return
            await trio.sleep(0.005)


class ServerThread(ABC):
    """Servers in a thread of their own, for as long as its `with` block runs."""

    def __init__(self) -> None:
        self._failure: BaseException | None = None
        self._started = threading.Event()
        self._stop: trio.Event | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._thread = threading.Thread(target=self._main, name="trimq servers", daemon=True)

    @abstractmethod
    def _open(self) -> AbstractAsyncContextManager[object]:
        """The servers: ready when its block begins, gone when it ends."""

    def __enter__(self) -> Self:
        """Return when clients find them. Raises what kept them from starting."""
        self._thread.start()
        if not self._started.wait(START_S):
            raise TimeoutError(f"the broker was not ready within {START_S:g} s")
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Stop them. Raises what made them fail."""
        if self._token is not None and self._stop is not None and self._thread.is_alive():
            self._token.run_sync_soon(self._stop.set)
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def _call(self, work: Callable[[*Ts], Awaitable[T]], *args: *Ts) -> T:
        """Await `work` there, and wait for it here."""
        return trio.from_thread.run(work, *args, trio_token=self._token)

    def _main(self) -> None:
        try:
            trio.run(self._serve)
        except BaseException as failure:
            self._failure = failure  # the thread that waits for it raises it
        finally:
            self._started.set()

    async def _serve(self) -> None:
        self._token, self._stop = trio.lowlevel.current_trio_token(), trio.Event()
        async with self._open():
            self._started.set()
            await self._stop.wait()


class BrokerThread(ServerThread):
    """Name server and broker on loopback, in memory or in a directory."""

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
        """What clients are given: `trimq.connect(broker.namesrv)`."""
        self._server = partial(open_standalone, directory, port=port, broker_port=broker_port, configure=configure)

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[None]:
        async with self._server() as server:
            self.namesrv = server.namesrv
            yield
