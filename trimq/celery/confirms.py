"""Sends that are repeated until they are replicated as configured, like publisher confirms. Each is stored once.

A worker must neither wait nor fail, because a time limit or an error would leave a group half sent. Like its retries
and acknowledgements, its sends succeed once the master has them.
"""

from __future__ import annotations

import anyio

from trimq.celery import worker
from trimq.client.connection import Instance, unacknowledged
from trimq.client.model import Message, Queue, Receipt
from trimq.client.producer import Producer
from trimq.client.timing import Backoff
from trimq.errors import TrimqError

__all__ = ["Unconfirmed", "send_confirmed"]

MARGIN_S = 0.1
"""How long before the caller's deadline the wait ends, because kombu would retry after a timeout."""


class Unconfirmed(TrimqError):
    """A message that a master has stored without its slaves. kombu must not retry it, which would store a copy."""


async def send_confirmed(
    instance: Instance, producer: Producer, message: Message, *, queue: Queue | None = None
) -> Receipt:
    """Like `Producer.send`. Outside a worker, also raises `Unconfirmed` after the client's default timeout."""
    deadline = anyio.current_time() + instance.default_timeout
    receipt = await producer.send(message, queue=queue)
    if not instance.is_unconfirmed(receipt.status, receipt.queue) or worker.is_running():
        return receipt
    backoff = Backoff(instance.rng, first_s=0.1, most_s=2.0)
    with anyio.CancelScope(deadline=min(deadline, anyio.current_effective_deadline() - MARGIN_S)):
        while instance.is_unconfirmed(receipt.status, receipt.queue):
            await anyio.sleep(backoff.next_s())
            try:
                receipt = await producer.send(message, queue=queue)
            except TrimqError as error:
                if not error.retriable:
                    raise
        return receipt
    raise Unconfirmed(unacknowledged(receipt.status, receipt.id).message, advice="run trimq doctor")
