"""Lists the popped messages that may still be retried although their topic has deleted them, for backups and mirrors.

No read of a queue finds them until their lease expires. They are listed as delayed messages for their group's retry
topic, which is the form that a push consumer's waiting retries have.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

import trio

from broker.accounts import GROUP, SUB, TOPIC
from broker.auth.rights import LOGIN
from broker.consuming.position.cursor import Cursor, Cursors
from broker.consuming.retries.expiry import uses_attempt
from broker.hooks import Component
from broker.metadata.state import GroupState
from broker.server.access import Access
from broker.server.request import Request
from broker.server.routes import route
from broker.slices import Sliced
from broker.store.message_store import Found
from broker.topics.copies import origin_notes, origin_topic
from broker.topics.resolver import Queues
from trimq.message import names, properties
from trimq.message.record import Record, pack_record, unpack_records
from trimq.wire.codes import RequestCode

__all__ = ["DeletedRetries"]

PAGE_BYTES: Final = 256 << 10
SLICE: Final = 256


class DeletedRetries(Component):
    """Requires a ready leader."""

    def __init__(self, state: GroupState, access: Access, queues: Queues, cursors: Cursors) -> None:
        self._state = state
        self._access = access
        self._queues = queues
        self._cursors = cursors

    @route(RequestCode.LIST_DELETED_RETRIES, pool="query", right=LOGIN)
    async def list_page(self, request: Request) -> bytes:
        """Return a page of the records in the topics that the account may read, and the groups that it may see."""
        after = tuple(int(part) for part in request.ext.get("after", "").split() if part.isdecimal())
        body, sees = bytearray(), self._access.sees
        for number, cursor in enumerate(self._cursors.leased(applied=True), 1):
            if number % SLICE == 0:
                await trio.lowlevel.checkpoint()
            queue, group = self._queues.find(cursor.key), self._state.groups.by_id.get(cursor.gid)
            if queue is None or group is None or (cursor.gid, cursor.key) < after[:2]:
                continue
            if not (sees(request, TOPIC, queue.topic.name, (SUB,)) and sees(request, GROUP, group.name)):
                continue
            first = await queue.first_offset()  # of a moved queue, only an earlier owner knows it
            offsets = cursor.offsets()
            if queue.topic.deletes_oldest_first:
                offsets = takewhile(first.__gt__, offsets)
            async for offset in Sliced(list(offsets)):
                if (cursor.gid, cursor.key, offset) > after:
                    body += await self._retry(cursor, offset, is_deleted=offset < first)
                if len(body) >= PAGE_BYTES:
                    return request.success({"next": f"{cursor.gid} {cursor.key} {offset}"}, body=bytes(body))
        return request.success(body=bytes(body))

    async def _retry(self, cursor: Cursor, offset: int, *, is_deleted: bool) -> bytes:
        lease, queue = cursor.lease(offset), self._queues.find(cursor.key)
        group = self._state.groups.by_id.get(cursor.gid)
        if (
            lease is None
            or queue is None
            or group is None
            or not uses_attempt(lease)
            or cursor.stays(lease, failed=True)
        ):
            return b""
        if not is_deleted and _record_at(offset, await queue.fetch_stored(group.name, offset, 1, PAGE_BYTES)):
            return b""  # compaction has kept it
        record = _record_at(offset, await queue.fetch_delivered(group.name, offset, 1, PAGE_BYTES))
        return b"" if record is None else _as_delayed(record, group.name, self._cursors.wall_time_of(lease.until_ms))


def _record_at(offset: int, found: Found) -> Record | None:
    records = (record for part in found.parts for record in unpack_records(part))
    return next((record for record in records if record.queue_offset == offset), None)


def _as_delayed(record: Record, group: str, due_ms: int) -> bytes:
    notes = {
        **origin_notes(record, origin_topic(record, group)),
        b"REAL_TOPIC": names.retry_topic(group).encode(),
        b"REAL_QID": b"0",
        b"TIMER_OUT_MS": b"%d" % due_ms,
    }
    fields = {name: getattr(record, name) for name in record.__struct_fields__ if name not in ("size", "body_crc")}
    fields["properties"] = properties.annotated(record.properties, notes)
    return pack_record(**fields)
