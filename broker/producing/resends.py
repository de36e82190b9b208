"""Lets atomic and keyed sends wait for a lookup of their ids, when they are repeated after an unknown outcome."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from broker.hooks import Component, background_task
from broker.log.charging import paid_alike
from broker.log.dedup import same_id
from broker.log.requests import PutMessage, Refused, Response, refusal_frame
from broker.metadata.state import GroupState
from broker.replication.base import NotLeading, Overloaded
from broker.store.errors import StoreError
from broker.store.message_store import MessageStore
from trimq.message import properties
from trimq.message.record import Record
from trimq.wire.codes import ResponseCode

__all__ = ["Resends"]

WAITING_MAX: Final = 256
CANDIDATES_MAX: Final = 64


class Resends(Component):
    def __init__(self, state: GroupState, store: MessageStore) -> None:
        self._state = state
        self._store = store
        self._added, self._waiting = trio.open_memory_channel[tuple[Callable[[], Awaitable[None]], Response]](
            WAITING_MAX
        )

    def add(self, serve: Callable[[], Awaitable[None]], response: Response) -> None:
        """Call `serve` in its turn, and respond if it fails. Raises `Overloaded`."""
        try:
            self._added.send_nowait((paid_alike(serve), response))
        except trio.WouldBlock:
            raise Overloaded("too many retried sends are waiting for deduplication") from None

    @background_task
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        async for serve, response in self._waiting:
            try:
                await serve()
            except Refused as refused:
                response.send(refusal_frame(response, refused))
            except (NotLeading, Overloaded, StoreError, OSError) as error:
                response.send(refusal_frame(response, Refused(ResponseCode.NOT_STORED, str(error))))

    async def find(self, message: PutMessage, topic: bytes) -> Record | None:
        """Return an applied record of a topic that has the message's id."""
        info = self._state.topics.get(topic)
        unique = properties.get(message.properties, b"UNIQ_KEY")
        if info is None or unique is None:
            return None
        for position in await self._store.query_key(info.tid, unique, 0, 1 << 62, CANDIDATES_MAX):
            if (found := same_id(await self._store.read_record(position), topic, unique)) is not None:
                return found
        return None
