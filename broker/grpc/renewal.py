"""Lease renewal, which keeps a push consumer's messages invisible while the client is connected.

A push consumer specifies no invisible time. Its messages are leased for one minute, and the lease is renewed until the
client closes its telemetry stream or its connection. A slow handler thus keeps its message, and the messages of a dead
client are redelivered within a minute.

Renewal gives a message a new handle that the client never sees, so this module maps the original handle to the current
one. If the client moves to another replica, its handle is rejected there and the message is redelivered. To make that
rare, a lease is renewed only after it has been held for a while.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from trimq.errors import ProtocolError
from trimq.grpc.calls import Commands, GrpcClient, GrpcClients, Steps
from trimq.grpc.status import Code, Refusal
from trimq.message.pop import Handle
from trimq.wire.codes import ResponseCode
from trimq.wire.pop import Popped, hidden, hide_request

__all__ = ["KEPT_MS", "Renewal", "receipt_of"]

KEPT_MS: Final = 60_000
LONGEST_S: Final = 3 * 3600.0
"""The limit on renewal, so that a hung handler does not hold its message forever."""
EVERY_S: Final = 15.0
GRACE_MS: Final = 5_000
"""The time allowed for the last acknowledgements of a client that is shutting down."""


@dataclass(slots=True)
class _Kept:
    client: GrpcClient
    group: str
    topic: str
    """The topic in which the message is stored."""
    handle: Handle
    failures: int
    """The number of earlier deliveries that failed."""
    since: float
    until: float
    """The time at which renewal stops."""
    prolonging: bool = False
    """Whether a renewal is in flight."""


class Renewal:
    """The leases that push consumers hold through this replica. `run` must be running."""

    def __init__(self) -> None:
        self._kept: dict[str, _Kept] = {}
        """Keyed by the receipt handle that the client holds."""

    def took(self, client: GrpcClient, group: str, found: Iterable[Popped]) -> None:
        """Start renewing the messages that were delivered to a push consumer."""
        now = trio.current_time()
        for each in found:
            failures = each.record.reconsume_times + each.count
            self._kept[receipt_of(each)] = _Kept(client, group, each.topic, each.handle, failures, now, now + LONGEST_S)

    def current(self, receipt: str) -> Handle:
        """Return the current handle of a message whose handler has finished. Raises `Refusal`."""
        kept = self._kept.get(receipt)
        if kept is not None:
            kept.until = min(kept.until, trio.current_time() + EVERY_S)  # in case the client stops retrying
            if kept.prolonging:
                raise Refusal(Code.TOO_MANY_REQUESTS, "the message's invisible time is being renewed: try again")
            return kept.handle
        try:
            return Handle.parse(receipt)
        except ProtocolError as error:
            raise Refusal(Code.INVALID_RECEIPT_HANDLE, str(error)) from None

    def failures(self, receipt: str) -> int | None:
        """Return the number of earlier failed deliveries, or None if no push consumer holds the message."""
        kept = self._kept.get(receipt)
        return kept.failures if kept is not None else None

    def settled(self, receipt: str) -> None:
        """Stop renewing a message that the client has acknowledged or returned."""
        self._kept.pop(receipt, None)

    def release(self, client: GrpcClient) -> Generator[Commands, Commands, None]:
        """Release the prefetched messages of a client that shuts down gracefully, after its handlers have finished."""
        held = [kept for kept in self._kept.values() if kept.client is client and not kept.prolonging]
        if not held:
            return
        responses = yield [hide_request(each.group, each.topic, each.handle, GRACE_MS, release=True) for each in held]
        for kept, response in zip(held, responses, strict=True):
            kept.until = trio.current_time()
            if response.code == ResponseCode.SUCCESS:
                kept.handle = hidden(kept.handle, response.ext)

    async def run(self, clients: GrpcClients, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renew leases until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(EVERY_S)
            now = trio.current_time()
            for receipt, kept in list(self._kept.items()):
                if kept.client.left or kept.until <= now:
                    del self._kept[receipt]
                elif now - kept.since >= EVERY_S and not kept.prolonging:
                    clients.start(kept.client, self._prolong(receipt, kept))

    def _prolong(self, receipt: str, kept: _Kept) -> Steps:
        kept.prolonging = True
        (response,) = yield [hide_request(kept.group, kept.topic, kept.handle, KEPT_MS)]
        kept.prolonging = False
        if response.code == ResponseCode.SUCCESS:
            kept.handle = hidden(kept.handle, response.ext)
        elif response.code == ResponseCode.NO_MESSAGE:
            self.settled(receipt)
        return ()


def receipt_of(popped: Popped) -> str:
    """Return the receipt handle for a client: the pop handle followed by the message's log position."""
    return f"{popped.handle} {popped.record.position}"
