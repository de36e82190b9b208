"""trimq without an event loop: the same names, with `with` and `for`, from plain threads.

    from trimq import blocking

    with blocking.connect() as mq:
        mq.send("orders", {"id": 42}, tag="paid")
        with mq.subscribe("orders", group="billing") as orders:
            for message in orders:
                with message:
                    ...

One background thread runs the asynchronous client; each call is passed to it and waits for the result. So the
guarantees are the same, any thread may use any object, and concurrent sends are batched. A call costs about a tenth of
a millisecond: for tens of thousands of messages a second, use the asynchronous client.

Every call that waits takes `timeout`, in seconds. It limits the call, entering a `with` block, or each step of an
iteration.
"""

from __future__ import annotations

import atexit
import os
import ssl
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Unpack

from trimq.blocking.client import (
    Client,
    LiteConsumer,
    PopConsumer,
    Producer,
    PullConsumer,
    PushConsumer,
    Received,
    Relay,
    SendStream,
    Table,
    Transaction,
)
from trimq.blocking.portal import open_portal
from trimq.client import client as asynchronous
from trimq.client.mistakes import Block
from trimq.client.model import (
    Batch,
    DeadLetter,
    InvalidBody,
    Message,
    Queue,
    Rebalance,
    Receipt,
    Retry,
    SendStatus,
    Sql,
    Start,
    Suspend,
    Tag,
)
from trimq.client.options import ConnectOptions, Limits
from trimq.client.request_reply import Reply
from trimq.client.transactions import Outcome
from trimq.message.allocation import (
    Averagely,
    AveragelyByCircle,
    ByConfig,
    ByMachineRoom,
    ConsistentHash,
    MachineRoomNearby,
)
from trimq.message.retry import Exponential, RetryPolicy

if TYPE_CHECKING:
    from trimq.blocking.admin import Admin
    from trimq.blocking.admin import DeadLetters as DeadLetters
else:

    def __getattr__(name: str) -> object:
        if name not in ("Admin", "DeadLetters"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("trimq.blocking.admin"), name)


__all__ = [
    "Admin",
    "Averagely",
    "AveragelyByCircle",
    "Batch",
    "ByConfig",
    "ByMachineRoom",
    "Client",
    "ConsistentHash",
    "DeadLetter",
    "Exponential",
    "InvalidBody",
    "Limits",
    "LiteConsumer",
    "MachineRoomNearby",
    "Message",
    "Outcome",
    "PopConsumer",
    "Producer",
    "PullConsumer",
    "PushConsumer",
    "Queue",
    "Rebalance",
    "Receipt",
    "Received",
    "Relay",
    "Reply",
    "Retry",
    "RetryPolicy",
    "SendStatus",
    "SendStream",
    "Sql",
    "Start",
    "Suspend",
    "Table",
    "Tag",
    "Transaction",
    "connect",
    "shared",
]


def connect(
    namesrv: str | Sequence[str] | None = None,
    *,
    default_timeout: float = 10.0,
    client_id: str | None = None,
    trace: bool | str = False,
    user: str | None = None,
    secret: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
) -> AbstractContextManager[Client]:
    """Open a client, with a thread of its own, for the length of the block; arguments as `trimq.connect`."""
    opening = asynchronous.connect(
        namesrv, default_timeout=default_timeout, client_id=client_id, trace=trace, user=user, secret=secret, tls=tls
    )
    return Block(_open(opening), "blocking.connect", "mq")


@contextmanager
def _open(opening: AbstractAsyncContextManager[asynchronous.Client]) -> Iterator[Client]:
    with open_portal() as portal, portal.open(opening, Client, None, "connect") as client:
        yield client


_shared: dict[tuple[int, str], Client] = {}
_sharing: dict[int, threading.Lock] = {}
"""Both by process: a fork copies clients without their threads, and may copy a lock that is held."""


def shared(namesrv: str | Sequence[str] | None = None, **connection: Unpack[ConnectOptions]) -> Client:
    """This process's client for these arguments, opened by the first call and closed when Python ends.

    For code that has no place for a `with` block: views of Django or Flask, also in workers that were forked.
    """
    pid = os.getpid()
    key = (pid, repr((namesrv or asynchronous.default_namesrv(), sorted(connection.items()))))
    with _sharing.setdefault(pid, threading.Lock()):
        if key not in _shared:
            stack = ExitStack()
            _shared[key] = stack.enter_context(connect(namesrv, **connection))
            # Left with an error, so that a consumer that a daemon thread has open is cancelled, not waited for.
            atexit.register(stack.__exit__, RuntimeError, RuntimeError("Python ends"), None)
        return _shared[key]
