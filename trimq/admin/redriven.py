"""Which dead letters have been redriven: those below an offset of `TRIMQ_REDRIVE_<group>`, and those with a mark."""

from __future__ import annotations

from collections.abc import Sequence

from trimq.admin.session import Session
from trimq.client.connection import Instance
from trimq.client.model import Queue
from trimq.client.requests import BrokerApi
from trimq.errors import BrokerError
from trimq.message.imports import redrive_group
from trimq.message.redrives import ClosedLetters
from trimq.wire.body.base import decode_body, encode_body
from trimq.wire.codes import RequestCode, ResponseCode

__all__ = ["redrive_marks", "redrive_progress"]


async def redrive_progress(instance: Instance, session: Session, group: str, queue: Queue) -> ClosedLetters:
    try:
        done = await BrokerApi(instance).committed(redrive_group(group), queue) or 0
        return ClosedLetters(done, await redrive_marks(session, group, queue) or frozenset())
    except BrokerError as error:
        if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
            raise
        return ClosedLetters()  # nothing was ever redriven


async def redrive_marks(session: Session, group: str, queue: Queue, added: Sequence[int] = ()) -> frozenset[int] | None:
    """Mark `added` as redriven out of order and return all marks, or None if the broker does not support them."""
    ext = {"consumerGroup": redrive_group(group), "topic": queue.topic, "queueId": str(queue.id)}
    ok = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    response = await session.request(queue.group, RequestCode.MARK_REDRIVEN, ext, encode_body(added), ok=ok)
    return frozenset(decode_body(response.body, list[int])) if response.code == ResponseCode.SUCCESS else None
