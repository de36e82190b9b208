"""Notes that a handler waits for another handler, which may belong to the same process and so must be let run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from trimq.client.runner import Delivery

__all__ = ["running_delivery", "waiting_for_handler"]

running_delivery: ContextVar[Delivery | None] = ContextVar("running_delivery", default=None)
"""In a handler of `run`, and in the threads and tasks that it starts."""


@contextmanager
def waiting_for_handler(message_id: str) -> Iterator[None]:
    """Wrap a wait for a job's result or a request's reply."""
    delivery = running_delivery.get() or Delivery()
    delivery.waits += (message_id,)
    try:
        yield
    finally:
        at = delivery.waits.index(message_id)
        delivery.waits = delivery.waits[:at] + delivery.waits[at + 1 :]
