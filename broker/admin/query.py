"""Message queries by key, tag or log position. Any replica serves them from what it has dispatched.

A message has the same position on every replica, so a response gives the current leader as its store host, not the
replica that stored it. RocketMQ's tools send follow-up requests about a message to that address, and look for it among
the masters (after a failover, `queryMsgByUniqueKey` would otherwise report the message as unconsumed). The address in
an offset id may therefore be that of any replica, and the response to VIEW_MESSAGE_BY_ID lists the valid ones.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import attrgetter

import trio
from msgspec import structs

from broker.accounts import SUB
from broker.auth.rights import LOGIN, READ
from broker.hooks import Component
from broker.metadata.ops import key_of
from broker.metadata.state import GroupState
from broker.metadata.topics import Topic
from broker.replication.base import NotLeading
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from broker.server.request import Refused, Request
from broker.server.routes import Needs, route
from broker.store.errors import StoreError, TierError
from broker.store.message_store import Found, MessageStore
from broker.store.tag_search import SCAN_MAX, ScanTooLong, TagSearch
from trimq.errors import BadRequest, RecordError
from trimq.message import properties
from trimq.message.ids import host_bytes, host_text
from trimq.message.record import Record, unpack_record, with_store_host
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.headers.pull import QueryMessageHeader, QueryMessageResponse, ViewMessageHeader, ViewMessageResponse

__all__ = ["QueryProcessor"]

BY_KEY, BY_UNIQUE_ID, BY_TAG = "K", "U", "T"
_LAST_KEY = re.compile(r"(?P<hour>[0-9]{1,18})@.*@(?P<unique>[^@]*)@(?P<position>[0-9]{1,18})")
"""The index key that mqadmin prints for a message: its hour, topic, index type, key, unique id and position."""
HOUR_MS = 3_600_000
NO_LIMIT = 1 << 62
UNIQUE_MAX = 32
RESULTS_MAX = 64
CANDIDATES_MAX = 512
"""The maximum number of positions examined for one query. The index is hashed, so some may belong to other keys."""
BODY_MAX_BYTES = 8 << 20
VIEW_MAX = 256
VIEW_BYTES = 1 << 20
"""Limits on the additional messages in a VIEW_MESSAGE_BY_ID response, and on its total size."""


class QueryProcessor(Component):
    """Serves the message queries of one replica."""

    def __init__(
        self,
        state: GroupState,
        store: MessageStore,
        replicator: RaftReplicator,
        access: Access,
        screen: Callable[[Found, str, str], Found] | None,
    ) -> None:
        self._state = state
        self._store = store
        self._replicator = replicator
        self._access = access
        self._screen = screen

    def _check(self) -> None:
        if not self._replicator.serves_reads:
            raise NotLeading(self._replicator.leader)

    @route(RequestCode.VIEW_MESSAGE_BY_ID, pool="query", needs=Needs.NOTHING, right=LOGIN)
    async def view(self, request: Request) -> bytes:
        """Return the stored message at a log position."""
        self._check()
        header = ViewMessageHeader.from_ext(request.ext)
        found = await self._record(header.offset)
        if found is None:
            raise Refused(
                ResponseCode.SYSTEM_ERROR,
                f"can not find message by the offset, {header.offset}: it expired or belongs to another replica group",
            )
        self._access.require(request, SUB, found[1].topic.decode())
        self._show(*found)
        hosts = {host_text(found[1].store_host), *self._replicas()}
        ext = ViewMessageResponse(stored_at=";".join(sorted(hosts))).to_ext()
        return request.success(ext, body=b"".join([found[0], *await self._following(request, header, len(found[0]))]))

    async def _following(self, request: Request, header: ViewMessageHeader, size: int) -> list[bytes]:
        """Return the messages listed in `more`, stopping at the first failure. Requesting that one gives the reason."""
        texts = header.more.split(",") if header.more else []
        if len(texts) > VIEW_MAX or not all(text.isascii() and text.isdigit() and len(text) < 19 for text in texts):
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"more must be a comma-separated list of at most {VIEW_MAX} positions"
            )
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
        """Raise `Refused` if an extension hides the message from readers without a consumer group."""
        if self._screen is not None:
            self._screen(Found(0, 1, [raw]), record.topic.decode(), "")

    def _replicas(self) -> set[str]:
        """Return the client addresses of this group's replicas, including those that are down."""
        members = self._replicator.replicas
        return {address for _, address in (*members.voters, *members.learners) if address}

    @route(RequestCode.QUERY_MESSAGE, pool="query", needs=Needs.NOTHING, right=READ)
    async def query(self, request: Request) -> bytes:
        """Find messages by key, unique id or tag, newest first. With `lastKey`, continue after that message."""
        self._check()
        header = QueryMessageHeader.from_ext(request.ext)
        if header.index_type not in ("", BY_KEY, BY_UNIQUE_ID, BY_TAG):
            raise Refused(
                ResponseCode.INVALID_PARAMETER, f"indexType must be K, U or T, got {header.index_type[:20]!r}"
            )
        if header.unique_key:
            header = structs.replace(header, index_type=BY_UNIQUE_ID, max_num=UNIQUE_MAX)
        topic = self._state.topics.get(header.topic.encode())
        try:
            found = await self._search(topic, header) if topic is not None and header.key else []
        except ScanTooLong:
            raise Refused(
                ResponseCode.INVALID_PARAMETER,
                f"a search by tag examines at most {SCAN_MAX:,} messages: use a shorter time range",
            ) from None
        if not found:
            raise Refused(ResponseCode.QUERY_NOT_FOUND, "can not find message, maybe time range not correct")
        newest = max((record for _, record in found), key=attrgetter("position"))
        ext = QueryMessageResponse(
            index_last_update_timestamp=newest.store_ms, index_last_update_phyoffset=newest.position
        ).to_ext()
        return request.success(ext, body=b"".join(raw for raw, _ in found))

    async def _search(self, topic: Topic, header: QueryMessageHeader) -> list[tuple[bytes, Record]]:
        before, end_ms = await self._page_start(topic, header)
        header = structs.replace(header, end_timestamp=min(header.end_timestamp, end_ms))
        candidates = self._candidates(topic, header)
        found: list[tuple[bytes, Record]] = []
        size = 0
        for _ in range(CANDIDATES_MAX // RESULTS_MAX):
            positions = await candidates(before, RESULTS_MAX)
            for position in positions:
                await trio.lowlevel.checkpoint()
                read = await self._record(position)
                if read is None or not _carries(read[1], header):
                    continue
                if (size := size + len(read[0])) > BODY_MAX_BYTES and found:
                    return found
                self._show(*read)
                found.append(read)
                if len(found) >= min(header.max_num, RESULTS_MAX):
                    return found
            if len(positions) < RESULTS_MAX:
                break
            before = min(positions)
        return found

    def _candidates(self, topic: Topic, header: QueryMessageHeader) -> Callable[[int, int], Awaitable[list[int]]]:
        """Return a function of `(before, limit)` that lists the positions of messages that may match."""
        times = header.begin_timestamp, header.end_timestamp
        if header.index_type == BY_TAG:
            keys = [key_of(topic.tid, queue) for queue in range(max(topic.read_queues, topic.write_queues))]
            return TagSearch(self._store, keys, header.key, *times).positions
        return lambda before, limit: self._store.query_key(topic.tid, header.key.encode(), *times, limit, before)

    async def _page_start(self, topic: Topic, header: QueryMessageHeader) -> tuple[int, int]:
        """Return the position and store time up to which this page is searched. Raises `Refused`.

        If the last message has expired or belongs to another replica group, only its hour is known.
        """
        if not header.last_key:
            return NO_LIMIT, NO_LIMIT
        parsed = _LAST_KEY.fullmatch(header.last_key)
        if parsed is None:
            raise Refused(
                ResponseCode.INVALID_PARAMETER, "lastKey must have the form HOUR@TOPIC@TYPE@KEY@UNIQUE_ID@POSITION"
            )
        position, hour_end_ms = int(parsed["position"]), int(parsed["hour"]) + HOUR_MS - 1
        last = await self._record(position)
        unique = last and properties.get(last[1].properties, b"UNIQ_KEY")
        if last is None or not _carries(last[1], header) or (unique and unique != parsed["unique"].encode()):
            return NO_LIMIT, hour_end_ms
        return position, last[1].store_ms if topic.in_time_order else NO_LIMIT

    async def _record(self, position: int) -> tuple[bytes, Record] | None:
        """Return the committed record at a position, or None if there is none or it was deleted."""
        if not 0 <= position < self._replicator.visible():
            return None
        try:
            raw = bytes(await self._store.read_record(position))
            record = unpack_record(raw)
        except TierError as error:
            raise Refused(ResponseCode.SYSTEM_ERROR, f"cannot read the message: {error}") from None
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
        """Return the leader's address as a store host, or None if there is no leader or it has only a host name."""
        try:
            return host_bytes(self._replicator.leader.addr)
        except BadRequest:
            return None


def _carries(record: Record, header: QueryMessageHeader) -> bool:
    """Return whether a record really matches the query, since the index may have hash collisions."""
    if record.topic != header.topic.encode():
        return False
    if not header.begin_timestamp <= record.store_ms <= header.end_timestamp:
        return False
    key = header.key.encode()
    if header.index_type == BY_TAG:
        return properties.get(record.properties, b"TAGS") == key
    if properties.get(record.properties, b"UNIQ_KEY") == key:
        return True
    return header.index_type != BY_UNIQUE_ID and key in (properties.get(record.properties, b"KEYS") or b"").split(b" ")
