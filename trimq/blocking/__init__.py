"""The client for synchronous code: the same names as in `trimq`, used with `with` and `for`.

    from trimq import blocking

    with blocking.connect() as mq:
        mq.send("orders", {"id": 42}, tag="paid")
        with mq.subscribe("orders", group="billing") as orders:
            for message in orders:
                with message:
                    print(message.json())

The process's one background thread runs the asynchronous client, and each call waits for its result from that thread.
Under gevent it blocks only its greenlet. The guarantees are the same, every object is thread-safe, and concurrent sends
are batched. A call adds about 0.1 ms, so use the asynchronous client for tens of thousands of messages a second.

Every call that waits takes a `timeout` in seconds. It limits the call, entering a `with` block, or each step of an
iteration.
"""

from __future__ import annotations

import atexit
import ssl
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
from trimq.blocking.portal import portal_to_runtime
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
from trimq.runtime import Runtime, this_process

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
    """Open a blocking `Client` for the duration of a `with` block.

        with blocking.connect() as mq:
            mq.send("orders", {"id": 42, "amount": 30}, timeout=5)

    Takes the same arguments as `trimq.connect`.
    """
    opening = asynchronous.connect(
        namesrv, default_timeout=default_timeout, client_id=client_id, trace=trace, user=user, secret=secret, tls=tls
    )
    return Block(_open(opening), "blocking.connect", "mq")


@contextmanager
def _open(opening: AbstractAsyncContextManager[asynchronous.Client]) -> Iterator[Client]:
    with portal_to_runtime() as portal, portal.open(opening, Client, None, "connect") as client:
        yield client


_shared: dict[tuple[object, str], Client] = {}
"""The key includes the process, because a fork copies clients without their thread."""


def shared(namesrv: str | Sequence[str] | None = None, **connection: Unpack[ConnectOptions]) -> Client:
    """Return the process-wide client for these arguments, which are the same as for `connect`.

        blocking.shared().send("orders", {"id": 42, "amount": 30})

    The first call opens the client, and it is closed when Python exits. Use this where a `with` block does not fit, as
    in Django or Flask views. Call it at the point of use: a forked worker then gets its own client.
    """
    key = (this_process(), repr((namesrv or asynchronous.default_namesrv(), sorted(connection.items()))))
    if key not in _shared:
        Runtime.current()  # unlike a block's, this client needs a thread that lasts
        # Callers that race each open a client, which costs no connection. No lock suits both threads and greenlets.
        with ExitStack() as stack:
            client = stack.enter_context(connect(namesrv, **connection))
            if _shared.setdefault(key, client) is client:
                # Exit with an error, so that a consumer that is open in a daemon thread is cancelled, not waited for.
                atexit.register(stack.pop_all().__exit__, RuntimeError, RuntimeError("Python is exiting"), None)
    return _shared[key]
