"""Lease renewal, which keeps a push consumer's messages invisible while the client is connected and alive.

A push consumer specifies no invisible time. Its messages are leased for one minute, and the lease is renewed until the
client closes its telemetry stream or its connection, and only while its heartbeats keep it in its consumer group, or
it answers pings: when its route changes, a client may send its heartbeats to another replica. A slow handler thus keeps
its message, and the messages of a dead or frozen client are redelivered a minute after that. gRPC's own threads answer
pings, so a client whose interpreter hangs counts as one with slow handlers.

Every handle of a delivery stays valid until the delivery ends, so the client can settle a renewed message through any
replica. Below feature level 7 the leader may be of an earlier release, whose renewals replace the handle. For that case
this module maps the client's handle to the current one, and renews a lease only after it has been held for a while.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from dataclasses import dataclass
from typing import Final

import trio

from broker.metadata.clients import ClientTable
from broker.slices import Sliced
from trimq.errors import ProtocolError
from trimq.grpc.calls import REQUESTS_PER_PASS, Commands, GrpcClient, GrpcClients, Steps
from trimq.grpc.status import Code, Refusal
from trimq.message.pop import Handle
from trimq.wire.codes import ResponseCode
from trimq.wire.pop import Popped, hidden, hide_request

__all__ = ["LEASE_MS", "Renewal", "receipt_of"]

LEASE_MS: Final = 60_000
LONGEST_S: Final = 3 * 3600.0
"""The limit on renewal, so that a hung handler does not hold its message forever."""
EVERY_S: Final = 15.0
GRACE_MS: Final = 5_000
"""The time allowed for the last acknowledgements of a client that is shutting down."""


@dataclass(slots=True)
class _Lease:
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
    extended: float
    """The time of the delivery, or of the last successful renewal."""
    renewing: bool = False
    """Whether a renewal is in flight."""
    is_settled: bool = False
    """Whether the delivery has ended, so that there is nothing to release."""


class Renewal:
    """The leases that push consumers hold through this replica. `run` must be running."""

    def __init__(self, members: ClientTable) -> None:
        self._members = members
        self._leases: dict[tuple[str, str], _Lease] = {}
        """By consumer group and the client's receipt handle, which is the same in groups that pop at the same time."""
        self._by_client: dict[GrpcClient, dict[tuple[str, str], _Lease]] = {}

    def took(self, client: GrpcClient, group: str, found: Iterable[Popped]) -> None:
        """Start renewing the messages that were delivered to a push consumer."""
        now = trio.current_time()
        for each in found:
            failures = each.record.reconsume_times + each.count
            key = group, receipt_of(each)
            self._forget(*key)
            lease = _Lease(client, group, each.topic, each.handle, failures, now, now + LONGEST_S, now)
            self._leases[key] = self._by_client.setdefault(client, {})[key] = lease

    def current(self, group: str, receipt: str, *, during_renewal: bool = False) -> Handle:
        """Return the current handle of a message whose handler has finished.

        Raises `Refusal` if it is invalid, or if a renewal is in flight and the caller does not allow `during_renewal`.
        """
        lease = self._leases.get((group, receipt))
        if lease is not None:
            lease.until = min(lease.until, trio.current_time() + EVERY_S)  # in case the client stops retrying
            if lease.renewing and not during_renewal:
                raise Refusal(Code.TOO_MANY_REQUESTS, "the message's invisible time is being renewed: try again")
            return lease.handle
        try:
            return Handle.parse(receipt)
        except ProtocolError as error:
            raise Refusal(Code.INVALID_RECEIPT_HANDLE, str(error)) from None

    def in_flight(self) -> int:
        """Return the number of messages that connected push consumers have yet to settle."""
        now = trio.current_time()
        return sum(lease.until > now and not lease.client.left for lease in self._leases.values())

    def failures(self, group: str, receipt: str) -> int | None:
        """Return the number of earlier failed deliveries, or None if no push consumer holds the message."""
        lease = self._leases.get((group, receipt))
        return lease.failures if lease is not None else None

    def settled(self, group: str, receipt: str) -> None:
        """Stop renewing a message that the client has acknowledged or returned."""
        if (lease := self._leases.get((group, receipt))) is not None:
            lease.is_settled = True
            self._forget(group, receipt)

    def _forget(self, group: str, receipt: str) -> None:
        if (lease := self._leases.pop((group, receipt), None)) is not None:
            held = self._by_client[lease.client]
            del held[group, receipt]
            if not held:
                del self._by_client[lease.client]

    def release(self, client: GrpcClient) -> Generator[Commands, Commands, None]:
        """Release the prefetched messages of a client that shuts down gracefully, after its handlers have finished.

        This takes one step for each slice of them, and continues if the client does not wait.
        """
        leases, now = list(self._by_client.get(client, {}).values()), trio.current_time()
        for lease in leases:
            lease.until = now  # a renewal would undo the release
        for at in range(0, len(leases), REQUESTS_PER_PASS):
            yield from self._release(leases[at : at + REQUESTS_PER_PASS])

    @staticmethod
    def _release(leases: Iterable[_Lease]) -> Generator[Commands, Commands, None]:
        held = [lease for lease in leases if not lease.renewing and not lease.is_settled]
        responses = yield [hide_request(each.group, each.topic, each.handle, GRACE_MS, release=True) for each in held]
        for lease, response in zip(held, responses, strict=True):
            if response.code == ResponseCode.SUCCESS:
                lease.handle = hidden(lease.handle, response.ext)

    async def run(self, clients: GrpcClients, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renew leases until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(EVERY_S)
            now = trio.current_time()
            for connection in dict.fromkeys(client.connection for client in self._by_client):
                connection.ping()
            async for group, receipt in Sliced(self._leases, REQUESTS_PER_PASS // 2):  # a pass may serve two slices
                if (lease := self._leases.get((group, receipt))) is None:
                    continue
                if lease.client.left or lease.until <= now:
                    self._forget(group, receipt)
                elif not self._is_member(lease) and now - lease.client.connection.pinged_at > 2 * EVERY_S:
                    if now - lease.extended >= LEASE_MS / 1000:  # until then, the client may still return
                        self._forget(group, receipt)
                elif now - lease.since >= EVERY_S and not lease.renewing:
                    clients.start(lease.client, self._renew(receipt, lease))

    def _is_member(self, lease: _Lease) -> bool:
        group = self._members.consumer_group(lease.group)
        return group is not None and (lease.client in group.members or lease.client.id in group.client_ids)

    def _renew(self, receipt: str, lease: _Lease) -> Steps:
        lease.renewing = True
        (response,) = yield [hide_request(lease.group, lease.topic, lease.handle, LEASE_MS)]
        lease.renewing = False
        if response.code == ResponseCode.SUCCESS:
            lease.handle, lease.extended = hidden(lease.handle, response.ext), trio.current_time()
        elif response.code == ResponseCode.NO_MESSAGE:
            self.settled(lease.group, receipt)
        return ()


def receipt_of(popped: Popped) -> str:
    """Return the receipt handle for a client: the pop handle followed by the message's log position."""
    return f"{popped.handle} {popped.record.position}"
