"""Message queries: by key (12) and by position in the log (33). Any replica answers from what it has dispatched.

A message is stored at the same position on every replica, so an answer names today's leader as its store host and
not the one that stored it: RocketMQ's tools send what they ask next of a message to that address, and look for it
among the masters (`queryMsgByUniqueKey` would say after any failover that nobody has consumed it). So the address in an
offset id is that of any replica: the answer to 33 says which ones mean this message.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from broker.accounts import SUB
from broker.auth.rights import LOGIN, READ
from broker.features.feature import Feature, ReplicaContext
from broker.metadata.ops import key_of
from broker.replication.base import NotLeading
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.errors import StoreError, TierError
from broker.store.pulls import Found
from trimq.errors import BadRequest, RecordError
from trimq.message import properties
from trimq.message.ids import host_bytes, host_text
from trimq.message.record import Record, unpack_record, with_store_host
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pull import QueryMessageHeader, QueryMessageResponse, ViewMessageHeader, ViewMessageResponse

__all__ = ["QueryProcessor"]

UNIQUE_MAX = 32
RESULTS_MAX = 64
CANDIDATES_MAX = 512
"""Positions looked at for one query: the index answers by hash, so some may be other keys."""
BODY_MAX_BYTES = 8 << 20
VIEW_MAX = 256
VIEW_BYTES = 1 << 20
"""Further messages in the response to code 33, and the size at which it ends."""


class QueryProcessor(Feature):
    """Looks messages up in one replica."""

    def __init__(self, replica: ReplicaContext) -> None:
        super().__init__(replica)

    def _check(self) -> None:
        if not self._replicator.serves_reads:
            raise NotLeading(self._replicator.leader)

    @route(RequestCode.VIEW_MESSAGE_BY_ID, pool="query", needs=Needs.NOTHING, right=LOGIN)
    async def view(self, request: Request) -> bytes:
        """Code 33: the stored message at a position."""
        self._check()
        header = ViewMessageHeader.from_ext(request.ext)
        found = await self._record(header.offset)
        if found is None:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"can not find message by the offset, {header.offset}: it expired, or belongs to another group",
            )
        self._access.require(request, SUB, found[1].topic.decode())
        self._show(*found)
        hosts = {host_text(found[1].store_host), *self._replicas()}
        ext = ViewMessageResponse(stored_at=";".join(sorted(hosts))).to_ext()
        return request.success(ext, body=b"".join([found[0], *await self._following(request, header, len(found[0]))]))

    async def _following(self, request: Request, header: ViewMessageHeader, size: int) -> list[bytes]:
        """The messages that `more` names, up to the first that fails: a request for that one gets the reason."""
        texts = header.more.split(",") if header.more else []
        if len(texts) > VIEW_MAX or not all(text.isascii() and text.isdigit() and len(text) < 19 for text in texts):
            raise Refused(ResponseCode.INVALID_PARAMETER, f"more: expected up to {VIEW_MAX} positions with commas")
        records: list[bytes] = []
        with suppress(Refused):
            for text in texts:
                found = await self._record(int(text))
                if found is None or (size := size + len(found[0])) > VIEW_BYTES:
                    break
                self._access.require(request, SUB, found[1].topic.decode())
                self._show(*found)
                records.append(found[0])
                await trio.lowlevel.checkpoint()
        return records

    def _show(self, raw: bytes, record: Record) -> None:
        """Raises `Refused` for a message that an extension keeps from readers without a group."""
        if self._screen is not None:
            self._screen(Found(0, 1, [raw]), record.topic.decode(), "")

    def _replicas(self) -> set[str]:
        """Where clients reach the replicas of this group, those that are down included."""
        members = self._replicator.replicas
        return {address for _, address in (*members.voters, *members.learners) if address}

    @route(RequestCode.QUERY_MESSAGE, pool="query", needs=Needs.NOTHING, right=READ)
    async def query(self, request: Request) -> bytes:
        """Code 12: messages with a key, newest first."""
        self._check()
        header = QueryMessageHeader.from_ext(request.ext)
        topic = self._state.topics.get(header.topic.encode())
        nothing = Refused(ResponseCode.QUERY_NOT_FOUND, "can not find message, maybe time range not correct")
        if topic is None or not header.key:
            raise nothing
        limit = UNIQUE_MAX if header.unique_key else min(max(header.max_num, 1), RESULTS_MAX)
        positions = await self._store.query_key(
            topic.tid, header.key.encode(), header.begin_timestamp, header.end_timestamp, CANDIDATES_MAX
        )
        found: list[bytes] = []
        newest: Record | None = None
        size = 0
        for position in positions:
            await trio.lowlevel.checkpoint()
            read = await self._record(position)
            if read is None or not _carries(read[1], header):
                continue
            raw, record = read
            if size + len(raw) > BODY_MAX_BYTES and found:
                break
            self._show(raw, record)
            found.append(raw)
            size += len(raw)
            if newest is None or record.position > newest.position:
                newest = record
            if len(found) >= limit:
                break
        if newest is None:
            raise nothing
        ext = QueryMessageResponse(
            index_last_update_timestamp=newest.store_ms, index_last_update_phyoffset=newest.position
        ).to_ext()
        return request.success(ext, body=b"".join(found))

    async def _record(self, position: int) -> tuple[bytes, Record] | None:
        """The committed record at a position, or None when there is none (any more)."""
        if not 0 <= position < self._replicator.visible():
            return None
        try:
            raw = bytes(await self._store.read_record(position))
            record = unpack_record(raw)
        except TierError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"the message cannot be read: {error}") from None
        except (RecordError, StoreError, OSError):
            return None
        if self._state.topics.is_orphan(record):
            return None
        info = self._state.topics.get(record.topic)
        if info is not None and record.queue_offset < self._store.queues.first_offset(
            key_of(info.tid, record.queue_id)
        ):
            return None  # trimmed from its topic
        host = self._leader_host()
        return (raw if host is None else with_store_host(raw, host)), record

    def _leader_host(self) -> bytes | None:
        """Where tools reach this group's leader; None when nobody is known, or only by a host name."""
        try:
            return host_bytes(self._replicator.leader.addr)
        except BadRequest:
            return None


def _carries(record: Record, header: QueryMessageHeader) -> bool:
    """Compare the real key: the index may confuse two, never our answer."""
    if record.topic != header.topic.encode():
        return False
    if not header.begin_timestamp <= record.store_ms <= header.end_timestamp:
        return False
    key = header.key.encode()
    if properties.get(record.properties, b"UNIQ_KEY") == key:
        return True
    return not header.unique_key and key in (properties.get(record.properties, b"KEYS") or b"").split(b" ")
