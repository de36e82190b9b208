"""Installation: copying whole segments to a replica that cannot catch up from entries (Raft's InstallSnapshot).

The target pulls the files. It starts when the leader reports that its next entries were deleted (`OFFER`, with the
sources to try, the leader last), or when it finds that its own log is damaged beyond repair. It then tries the sources
in order:

    target                              source
    [EXPORT, token]            ──►      pins its files for the duration of the session
                               ◄──      [PLAN, token, lineage, last entry (4), [[name, size], ...]]  (no files: refused)
    [READ, token, name, at]    ──►
                               ◄──      [CHUNK, token, name, at]                                     body: bytes
    [DONE, token]              ──►      ends the session

Only one chunk is in flight, at the lowest priority of the link, so an installation does not delay other traffic. Data
that is already staged is not requested again, provided that the source's export is unchanged.

The target continues to vote with its old log until all files have arrived. Then its core stops, the host decides
whether the replica must become *suspect* (the new log could end before an entry that it acknowledged), the files are
verified, and the manifest commits the switch. After that, the store is opened as usual.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Final, Protocol

import trio

from raft.codec import DRIVER_CODES, CodecError, entry_id_fields, take_entry_id, take_int
from raft.core.types import EntryId, NodeId
from raft.env import BROKEN
from raft.repair import Send

__all__ = ["INSTALL_CODES", "ExportFailed", "ExportLike", "InstallSource", "Installer", "StagingLike", "offer_fields"]

log = logging.getLogger(__name__)

OFFER: Final = DRIVER_CODES + 3
EXPORT: Final = DRIVER_CODES + 4
PLAN: Final = DRIVER_CODES + 5
READ: Final = DRIVER_CODES + 6
CHUNK: Final = DRIVER_CODES + 7
DONE: Final = DRIVER_CODES + 8
INSTALL_CODES: Final = range(OFFER, DONE + 1)

CHUNK_BYTES: Final = 512 << 10
RESPONSE_TIMEOUT_S: Final = 10.0
IDLE_S: Final = 30.0
"""A session without a read for this long is closed, which unpins its files."""
SOURCES_MAX: Final = 16
FILES_MAX: Final = 100_000


class ExportFailed(Exception):
    """No usable export is available at the moment."""


class ExportLike(Protocol):
    """A set of files that do not change while the export is open."""

    @property
    def files(self) -> Sequence[tuple[str, int]]:
        """(name, size) of each file, in the order in which they must be written."""
        ...

    @property
    def lineage(self) -> int: ...

    @property
    def last(self) -> EntryId:
        """The last entry of the exported log."""
        ...

    async def read(self, name: str, at: int, size: int) -> bytes:
        """Read part of a file. Raises LookupError if it is not in the export, or OSError."""
        ...


class StagingLike(Protocol):
    """The area in which the target collects the files."""

    async def begin(self, files: Sequence[tuple[str, int]], lineage: int, last: EntryId) -> Mapping[str, int]:
        """Start staging, and return the number of bytes already staged for each file.

        Raises ExportFailed if the plan is invalid, or OSError.
        """
        ...

    async def write(self, name: str, at: int, data: bytes) -> None: ...

    async def finish(self) -> None:
        """Verify the files and switch to them. On ExportFailed, nothing is switched and the files are discarded."""
        ...

    async def aclose(self) -> None: ...


def offer_fields(sources: Sequence[NodeId]) -> list[Any]:
    """Return the leader's OFFER message for a replica that needs an installation."""
    return [OFFER, list(sources)]


@dataclass(slots=True)
class _Session:
    node: NodeId
    token: int
    requests: trio.MemorySendChannel[tuple[str, int]]


class InstallSource:
    """The source's side of an installation. It serves one target at a time."""

    def __init__(self, export: Callable[[], AbstractAsyncContextManager[ExportLike]], send: Send) -> None:
        self._export = export
        self._send = send
        self._session: _Session | None = None
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await trio.sleep_forever()

    def lost(self, node: NodeId) -> None:
        """End the session of a member whose link broke."""
        if self._session is not None and self._session.node == node:
            self._session.requests.close()

    def receive(self, node: NodeId, fields: Sequence[Any]) -> None:
        """Process a message from a target. Raises CodecError."""
        code, session = fields[0], self._session
        if len(fields) != (4 if code == READ else 2):
            raise CodecError("malformed installation message")
        token = take_int(fields[1])
        mine = session is not None and (session.node, session.token) == (node, token)
        if code == EXPORT and self._nursery is not None:
            if session is not None:  # one session at a time; a target that restarted retries after its old session ends
                self.lost(node)
                self._send(node, [PLAN, token, 0, 0, 0, 0, 0, []], ())
                return
            send, receive = trio.open_memory_channel[tuple[str, int]](4)
            self._session = _Session(node, token, send)
            self._nursery.start_soon(self._serve, self._session, receive)
        elif code == READ and mine and session is not None:
            name, at = fields[2], take_int(fields[3])
            if not isinstance(name, str):
                raise CodecError("an installation message has no file name")
            try:
                session.requests.send_nowait((name, at))
            except trio.WouldBlock:
                log.warning("too many installation requests; request dropped", extra={"peer": node})
        elif code == DONE and mine and session is not None:
            session.requests.close()

    async def _serve(self, session: _Session, requests: trio.MemoryReceiveChannel[tuple[str, int]]) -> None:
        node, token = session.node, session.token
        try:
            async with self._export() as export:
                files = [list(file) for file in export.files]
                self._send(node, [PLAN, token, export.lineage, *entry_id_fields(export.last), files], ())
                log.info("installation started", extra={"target": node, "files": len(files)})
                while True:
                    with trio.fail_after(IDLE_S):
                        name, at = await requests.receive()
                    data = await export.read(name, at, CHUNK_BYTES)
                    self._send(node, [CHUNK, token, name, at], [data])
        except (ExportFailed, LookupError) as error:
            log.info("cannot serve an installation", extra={"target": node, "reason": str(error)})
            self._send(node, [PLAN, token, 0, 0, 0, 0, 0, []], ())
        except (trio.EndOfChannel, trio.TooSlowError):
            log.info("installation ended", extra={"target": node})
        except BROKEN as error:
            log.error("cannot read the files for an installation", extra={"target": node, "error": str(error)})
        finally:
            session.requests.close()
            self._session = None


class _Request:
    def __init__(self, token: int, name: str, at: int) -> None:
        self.token, self.name, self.at = token, name, at
        self.responded = trio.Event()
        self.plan: tuple[int, EntryId, list[tuple[str, int]]] | None = None
        self.chunk: bytes = b""


class Installer:
    """The target's side of an installation. Only one task at a time may call `install`."""

    def __init__(
        self,
        staging: StagingLike,
        send: Send,
        wanted: Callable[[EntryId], bool],
        prepare_switch: Callable[[EntryId], Awaitable[None]],
        token: int,
    ) -> None:
        """`wanted` returns whether a log ending at that entry is useful. `token` must differ between incarnations."""
        self.offered = trio.Event()
        """Set when a leader has offered an installation."""
        self.sources: Sequence[NodeId] = ()
        self.received_bytes = 0
        self._staging = staging
        self._send = send
        self._wanted = wanted
        self._prepare_switch = prepare_switch
        self._token = token
        self._open = _Request(0, "", 0)

    def receive(self, node: NodeId, fields: Sequence[Any], body: memoryview) -> None:
        """Process a message from a source. Raises CodecError."""
        code = fields[0]
        if code == OFFER:
            if len(fields) != 2 or not isinstance(fields[1], list) or len(fields[1]) > SOURCES_MAX:
                raise CodecError("malformed installation offer")
            if not all(isinstance(source, str) for source in fields[1]):
                raise CodecError("an installation offer has an invalid source")
            self.sources = fields[1]
            self.offered.set()
            return
        request = self._open
        if code == PLAN:
            plan = _take_plan(fields)
            if take_int(fields[1]) == request.token and not request.name:
                request.plan = plan
                request.responded.set()
        else:
            if len(fields) != 4 or not isinstance(fields[2], str):
                raise CodecError("malformed installation chunk")
            if (take_int(fields[1]), fields[2], take_int(fields[3])) == (request.token, request.name, request.at):
                request.chunk = bytes(body)
                request.responded.set()

    async def install(self, sources: Sequence[NodeId]) -> bool:
        """Try the sources in order. Return True if the log was replaced, so the store must reopen. Raises OSError."""
        for node in sources:
            try:
                if await self._install_from(node):
                    return True
            except ExportFailed as error:
                log.error("installation refused", extra={"source": node, "reason": str(error)})
            finally:
                self._send(node, [DONE, self._token], ())
                with trio.CancelScope(shield=True):  # only closes files
                    await self._staging.aclose()
        return False

    async def _install_from(self, node: NodeId) -> bool:
        self._token += 1
        plan = (await self._request(node, [EXPORT, self._token], "", 0)).plan
        if plan is None:
            return False
        lineage, last, files = plan
        if not self._wanted(last):
            log.info("installation is no longer needed", extra={"source": node, "last": last.index})
            return False
        have = await self._staging.begin(files, lineage, last)
        log.warning(
            "installing from a peer",
            extra={"source": node, "files": len(files), "bytes": sum(size for _name, size in files)},
        )
        for name, size in files:
            at = have.get(name, 0)
            while at < size:
                chunk = (await self._request(node, [READ, self._token, name, at], name, at)).chunk
                if not chunk:
                    return False
                if at + len(chunk) < size:
                    await self._staging.write(name, at, chunk)
                else:
                    await self._write_last(node, name, at, chunk)
                at += len(chunk)
                self.received_bytes += len(chunk)
        if not self._wanted(last):  # normal replication caught up first
            return False
        await self._prepare_switch(last)
        await self._staging.finish()
        log.warning("installed from a peer", extra={"source": node, "last": last.index})
        return True

    async def _write_last(self, node: NodeId, name: str, at: int, chunk: bytes) -> None:
        """Write a file's last chunk. Finalising a file can be slow, so reads past its end keep the session alive."""

        async def keep_alive() -> None:
            while True:
                await trio.sleep(IDLE_S / 3)
                self._send(node, [READ, self._token, name, at + len(chunk)], ())

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_alive)
                await self._staging.write(name, at, chunk)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _request(self, node: NodeId, fields: Sequence[Any], name: str, at: int) -> _Request:
        request = self._open = _Request(self._token, name, at)
        if self._send(node, fields, ()):
            with trio.move_on_after(RESPONSE_TIMEOUT_S):
                await request.responded.wait()
        return request


def _take_plan(fields: Sequence[Any]) -> tuple[int, EntryId, list[tuple[str, int]]] | None:
    """Decode a PLAN message, or return None if the source refused. Raises CodecError."""
    if len(fields) != 8 or not isinstance(fields[7], list) or len(fields[7]) > FILES_MAX:
        raise CodecError("malformed installation plan")
    files: list[tuple[str, int]] = []
    for item in fields[7]:
        if not isinstance(item, list) or len(item) != 2 or not isinstance(item[0], str):
            raise CodecError("malformed file in an installation plan")
        files.append((item[0], take_int(item[1])))
    if not files:
        return None
    return take_int(fields[2]), take_entry_id(fields, 3), files
