"""Sends that return only when the message is replicated as configured, like publisher confirms."""

from __future__ import annotations

from math import inf

import anyio

from trimq.client.connection import Instance
from trimq.client.model import Message, Queue, Receipt, SendStatus
from trimq.client.producer import Producer
from trimq.client.timing import Backoff
from trimq.errors import TrimqError

__all__ = ["Unconfirmed", "send_confirmed"]

MARGIN_S = 0.1
"""How long before the caller's deadline the wait ends, because kombu would retry after a timeout."""


class Unconfirmed(TrimqError):
    """A message that a master has stored without its slaves. kombu must not retry it, which would store a copy."""


async def send_confirmed(
    instance: Instance, producer: Producer, message: Message, *, queue: Queue | None = None, forever: bool = False
) -> Receipt:
    """Send a message, and repeat it until the slaves have it. The broker stores it once.

    Raises `Unconfirmed` after the client's default timeout, unless `forever` is set, or the errors of `Producer.send`.
    """
    deadline = inf if forever else anyio.current_time() + instance.default_timeout
    receipt = await producer.send(message, queue=queue)
    if receipt.status is SendStatus.OK or not instance.was_trimq(instance.routes.owner(receipt.queue)):
        return receipt  # RocketMQ would store every repeat
    if (shortfall := instance.shortfall(receipt.status, receipt.queue, receipt.id)) is None:
        return receipt
    backoff = Backoff(instance.rng, first_s=0.1, most_s=2.0)
    with anyio.CancelScope(deadline=min(deadline, anyio.current_effective_deadline() - MARGIN_S)):
        while latest := instance.shortfall(receipt.status, receipt.queue, receipt.id):
            shortfall = latest
            await anyio.sleep(backoff.next_s())
            try:
                receipt = await producer.send(message, queue=queue)
            except TrimqError as error:
                if not error.retriable:
                    raise
        return receipt
    raise Unconfirmed(shortfall.message, advice="run trimq doctor")
