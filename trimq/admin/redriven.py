"""Which dead letters have been redriven: those below an offset of `TRIMQ_REDRIVE_<group>`, and those with a mark."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from trimq.admin.session import Session
from trimq.admin.topics import QueueRange
from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.requests import BrokerApi
from trimq.errors import BrokerError
from trimq.message.imports import redrive_group
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.codes import RequestCode, ResponseCode

__all__ = ["RedriveProgress", "redrive_marks", "redrive_progress"]


@dataclass(frozen=True, slots=True)
class RedriveProgress:
    """The redriven offsets of one queue: all below `done`, plus those marked individually."""

    done: int = 0
    marked: frozenset[int] = frozenset()

    def __contains__(self, offset: int) -> bool:
        return offset < self.done or offset in self.marked

    def open_in(self, held: QueueRange) -> int:
        first = min(max(held.first, self.done), held.end)
        return held.end - first - sum(first <= offset < held.end for offset in self.marked)


async def redrive_progress(instance: Instance, session: Session, group: str, queue: Queue) -> RedriveProgress:
    try:
        done = await BrokerApi(instance).committed(redrive_group(group), queue) or 0
        return RedriveProgress(done, await redrive_marks(session, group, queue) or frozenset())
    except BrokerError as error:
        if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
            raise
        return RedriveProgress()  # nothing was ever redriven


async def redrive_marks(session: Session, group: str, queue: Queue, added: Sequence[int] = ()) -> frozenset[int] | None:
    """Mark `added` as redriven out of order and return all marks, or None if the broker does not support them."""
    ext = {"consumerGroup": redrive_group(group), "topic": queue.topic, "queueId": str(queue.id)}
    ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    response = await session.request(queue.group, RequestCode.MARK_REDRIVEN, ext, encode_body(added), ok=ok)
    return frozenset(decode_body(response.body, list[int])) if response.code == ResponseCode.SUCCESS else None
