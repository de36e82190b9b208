"""Requests from the broker to a client that is connected to any replica of this group.

**On the client's own connection** (`ClientCalls`). A connection carries requests in both directions, and each side
numbers its own. A response is recognised by the response bit, and belongs to the broker's request with that number on
that connection. The request that triggered the call gives up its place in its pool while it waits, so an unresponsive
client delays no other. Any replica can call its own clients, whatever its role, because clients send
heartbeats to every replica. This is used for codes 307 and 309 (an admin tool's queries about a consumer). RocketMQ's
counterpart is Broker2Client.

**Through another replica** (`ClientReach`). A replica learns of a client from its heartbeats. A consumer sends them to
all replicas, but a Java producer only to its last known leader. So a reply (324) may reach a leader that has no record
of the waiting client, while another replica has its connection. A request for a client that is not connected here is
relayed to the other members (`broker.replication.relay`), which call the client and return its response.

**Authorization.** The replica that has the connection checks the client's account against `rights.TO_CLIENTS`. A client
without the right is treated as not connected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from broker.hooks import Component, on_connection_closed
from broker.metadata.clients import ClientLink, ClientTable
from broker.replication.relay import RESPONDED, SILENT, UNKNOWN, PeerRelay, RelayRequest, RelayResponse
from broker.server.access import Access
from broker.server.worker_pool import outside_pool
from trimq.errors import ProtocolError
from trimq.wire.command import FLAG_ONEWAY, Command, decode, encode

__all__ = ["ClientCalls", "ClientReach", "ClientSilent", "ClientUnknown"]


ANY_PRODUCER = ""
"""A client id that matches any producer of the group."""
CALL_BYTES = 8 << 10
"""The memory of a waiting request, apart from its body."""
CLIENT_BYTES_MAX = 32 << 20
"""Further requests for a client fail at once while this much waits for it."""
WAITING_BYTES_MAX = 128 << 20
"""While this much waits for all clients together, further requests keep their places in their pools."""


class ClientSilent(Exception):
    """The client did not respond in time, or its connection closed."""


@dataclass(slots=True)
class _Call:
    done: trio.Event = field(default_factory=trio.Event)
    response: Command | None = None


class ClientCalls(Component):
    """One replica's pending requests to its own clients."""

    def __init__(self) -> None:
        self._opaque = 0
        self._open: dict[ClientLink, dict[int, _Call]] = {}

    async def request(self, link: ClientLink, command: Command, *, within_s: float) -> Command:
        """Send `command` with a new opaque, and wait for the response. Raises `ClientSilent`."""
        self._opaque = (self._opaque + 1) & 0x7FFFFFFF
        opaque, call = self._opaque, _Call()
        self._open.setdefault(link, {})[opaque] = call
        try:
            link.send(encode(replace(command, opaque=opaque)))
            with trio.move_on_after(within_s):
                await call.done.wait()
        finally:
            calls = self._open.get(link, {})
            calls.pop(opaque, None)
            if not calls:
                self._open.pop(link, None)
        if call.response is None:
            raise ClientSilent(f"{link.peer} did not respond within {within_s:g} s, or disconnected")
        return call.response

    def responded(self, link: ClientLink, command: Command) -> None:
        """Deliver a response that arrived on a connection. It is dropped if no caller is waiting for it."""
        call = self._open.get(link, {}).get(command.opaque)
        if call is not None:
            call.response = command
            call.done.set()

    @on_connection_closed
    def closed(self, link: ClientLink) -> None:
        """Fail the pending requests of a closed connection."""
        for call in self._open.pop(link, {}).values():
            call.done.set()


class ClientUnknown(Exception):
    """No reachable replica of this group has a connection to the client that is authorized for the request."""


class ClientReach:
    """Sends requests and notifications to the clients of one replica group."""

    def __init__(self, clients: ClientTable, calls: ClientCalls, relay: PeerRelay, access: Access) -> None:
        self._access = access
        self._clients = clients
        self._calls = calls
        self._relay = relay
        self._waiting = Counter[str]()
        self._waiting_bytes = 0
        relay.serve = self._on_request

    def producers(self, group: str, command: Command) -> list[ClientLink]:
        """Return the local connections of the producer group's members that may receive this request."""
        members = self._clients.producers(group)
        return [each.link for each in members if self._access.may_receive(each.login, each.link.peer, command)]

    def _link(self, client_id: str, group: str, command: Command) -> ClientLink | None:
        """Return the client's newest local connection that may receive this request, or None."""
        if self._is_ambiguous(client_id, group):
            return None
        found = self._clients.find(client_id, group)
        return next((link for link, login in found if self._access.may_receive(login, link.peer, command)), None)

    def _is_ambiguous(self, client_id: str, group: str) -> bool:
        """Return whether the id alone identifies the receiver and several accounts use it. Clients choose their ids."""
        return not group and self._clients.is_contested(client_id)

    async def request(self, client_id: str, command: Command, *, group: str = "", within_s: float) -> Command:
        """Send a request to a client on any replica and return its response.

        If `group` is given, the client must be a member of that consumer group. Raises `ClientUnknown`, or
        `ClientSilent` if the client is connected but does not respond in time.
        """
        if self._is_ambiguous(client_id, group):
            raise ClientUnknown(f"another account also uses the client id {client_id}")
        if self._waiting[client_id] >= CLIENT_BYTES_MAX:
            raise ClientSilent(f"client {client_id} has not responded to {CLIENT_BYTES_MAX >> 20} MiB of requests")
        size = CALL_BYTES + len(command.body)
        self._waiting[client_id] += size
        self._waiting_bytes += size
        try:
            with outside_pool() if self._waiting_bytes <= WAITING_BYTES_MAX else nullcontext():
                return await self._call(client_id, command, group, within_s)
        finally:
            self._waiting_bytes -= size
            self._waiting[client_id] -= size
            if not self._waiting[client_id]:
                del self._waiting[client_id]

    async def _call(self, client_id: str, command: Command, group: str, within_s: float) -> Command:
        link = self._link(client_id, group, command)
        if link is not None:
            return await self._calls.request(link, command, within_s=within_s)
        response = await self._relay.request(RelayRequest(client_id, group, within_s, encode(command)))
        if response.code == SILENT:
            raise ClientSilent(f"client {client_id} did not respond within {within_s:g} s")
        if response.code == RESPONDED:
            try:
                return decode(response.frame[4:])
            except ProtocolError as error:
                raise ClientSilent(f"cannot decode the response of client {client_id}: {error}") from None
        raise ClientUnknown(f"client {client_id} is not connected to this replica group")

    def notify(self, client_id: str, command: Command, *, group: str = "") -> None:
        """Send a oneway request to the client, if it is connected to a reachable replica."""
        command.flag |= FLAG_ONEWAY
        link = self._link(client_id, group, command)
        if link is not None:
            link.send(encode(command))
        else:
            self._relay.notify(RelayRequest(client_id, group, 0.0, encode(command)))

    async def notify_producer(self, group: str, commands: Sequence[Command]) -> bool:
        """Send oneway requests to a producer of this group on another replica. Return False if there is none.

        Only the first request waits for the relay's result, so all of them must need the same right.
        """
        first, *others = (RelayRequest(ANY_PRODUCER, group, 0.0, encode(each)) for each in commands)
        if (await self._relay.request(first)).code == UNKNOWN:
            return False
        for each in others:
            self._relay.notify(each)
        return True

    async def _on_request(self, request: RelayRequest) -> RelayResponse:
        """Serve another member's request: pass it to the client, if it is connected here, and return the result."""
        try:
            command = decode(request.frame[4:])
            if request.client_id == ANY_PRODUCER:
                link = next(reversed(self.producers(request.group, command)), None)
            else:
                link = self._link(request.client_id, request.group, command)
            if link is None:
                return RelayResponse(UNKNOWN)
            if command.is_oneway:
                link.send(request.frame)
                return RelayResponse(SILENT)
            return RelayResponse(RESPONDED, encode(await self._calls.request(link, command, within_s=request.within_s)))
        except (ClientSilent, ProtocolError):
            return RelayResponse(SILENT)
