"""Sends that return only when the message is replicated as configured, like publisher confirms."""

from __future__ import annotations

import anyio

from trimq.client.connection import Instance
from trimq.client.model import Message, Queue, Receipt, SendStatus
from trimq.client.producer import Producer
from trimq.client.timing import Backoff
from trimq.errors import TrimqError

__all__ = ["Unconfirmed", "send_confirmed"]


class Unconfirmed(TrimqError):
    """A message that a master has stored without its slaves. kombu must not retry it, which would store a copy."""


async def send_confirmed(
    instance: Instance, producer: Producer, message: Message, *, queue: Queue | None = None, forever: bool = False
) -> Receipt:
    """Send a message, and repeat it until the slaves have it. The broker stores it once.

    Raises `Unconfirmed` after the client's default timeout, unless `forever` is set, or the errors of `Producer.send`.
    """
    deadline = anyio.current_time() + instance.default_timeout
    receipt = await producer.send(message, queue=queue)
    if receipt.status is SendStatus.OK or not instance.was_trimq(instance.routes.owner(receipt.queue)):
        return receipt  # RocketMQ would store every repeat
    backoff = Backoff(instance.rng, first_s=0.1, most_s=2.0)
    while (shortfall := instance.shortfall(receipt.status, receipt.queue, receipt.id)) is not None:
        if not forever and anyio.current_time() >= deadline:
            raise Unconfirmed(shortfall.message, advice="run trimq doctor")
        await anyio.sleep(backoff.next_s())
        try:
            receipt = await producer.send(message, queue=queue)
        except TrimqError as error:
            if not error.retriable:
                raise
    return receipt
