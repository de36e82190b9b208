"""QueryRoute: the queues of a topic and the addresses that serve them.

Clients connect to exactly the addresses returned here. Each replica group appears as one broker with id 0 for both
reads and writes. Its endpoints are the addresses of all its replicas, the leader first, since any replica forwards
requests; the Python and Go clients sort them. Most clients fail over to the next address by themselves. Those that
cannot handle a second address get only the leader's. So do all clients if the addresses are host names, because the
protocol allows only one.

A client requests routes from its configured endpoint and includes that endpoint in the request. The addresses of
servers on this host are derived from it (`Routing.seen`), so port mappings, containers and host names work without
configuration. A broker that clients reach at some other address must advertise it (`brokerIP1`).
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Container, Generator, Sequence
from typing import Final

from trimq.errors import topic_may_be_down
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import NODE, Commands, Exchange, GrpcClient, Steps
from trimq.grpc.status import OK, Code, Refusal, status_of, validate_name
from trimq.message.names import DEFAULT_TOPIC, check_topic
from trimq.message.permissions import PERM_READ, PERM_WRITE
from trimq.message.pop import ANY_QUEUE
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.route import GetRouteHeader

__all__ = ["EVERY_TYPE", "QUEUES_OF_NEW", "Routing", "assignment", "route_request"]

EVERY_TYPE: Final = (pb.NORMAL, pb.FIFO, pb.DELAY, pb.TRANSACTION)
_NODE_JOINS: Final = frozenset({"1.0.8"})
"""Node client versions that join the addresses with commas and pass the string to gRPC.

gRPC treats it as one host name unless it starts with `ipv4:`. A later version may add that prefix itself.
"""
QUEUES_OF_NEW: Final = 4
"""The number of queues of an auto-created topic, if the template topic has at least that many."""


class Routing:
    """Builds gRPC routes from the name servers' routes.

    `address` is this server's own address, and `types` returns the message types that a topic accepts.
    """

    def __init__(
        self, address: str = "", types: Callable[[str], Sequence[pb.MessageType]] = lambda topic: EVERY_TYPE
    ) -> None:
        self._address = address
        self._types = types

    def seen(self, client: GrpcClient, address: str) -> str:
        """Translate a server's address into the one through which this client can reach it.

        The client reached this server at the address that it dialled, possibly through a mapped port. Other servers on
        this host are assumed to be reachable under the same host name, at their own ports.
        """
        dialled = client.dialled
        if dialled is None:
            return address
        there = dialled.addresses[0]
        name = f"[{there.host}]" if ":" in there.host else there.host
        if address == self._address:
            return f"{name}:{there.port}"
        host, _, port = address.rpartition(":")
        return f"{name}:{port}" if host == client.local.rpartition(":")[0] else address

    def query(self, exchange: Exchange, request: pb.QueryRouteRequest) -> Steps:
        _note_dialled(exchange.client, request.endpoints)
        return (yield from self.look_up(exchange, request.topic))

    def assign(self, exchange: Exchange, request: pb.QueryAssignmentRequest) -> Steps:
        """Serve QueryAssignment at a name server, for the Go client. Brokers preserve order with "any queue" too."""
        _note_dialled(exchange.client, request.endpoints)
        return assignment((yield from self.look_up(exchange, request.topic)), by_queue=False)

    def look_up(
        self, exchange: Exchange, resource: pb.Resource
    ) -> Generator[Commands, Commands, pb.QueryRouteResponse]:
        """Look up a route without recording the dialled address, since the client may be connected through another."""
        topic = resource.name
        validate_name(check_topic, topic, Code.ILLEGAL_TOPIC)
        (response,) = yield [route_request(topic)]
        queues_max = None
        if down := response.ext.get("down"):
            raise Refusal(Code.INTERNAL_SERVER_ERROR, str(topic_may_be_down(topic, down)))
        if response.code == ResponseCode.TOPIC_NOT_EXIST:
            # A topic that can be auto-created gets the queues of the template topic.
            (template,) = yield [route_request(DEFAULT_TOPIC)]
            if template.code == ResponseCode.SUCCESS:
                response, queues_max = template, QUEUES_OF_NEW
        if response.code != ResponseCode.SUCCESS:
            return pb.QueryRouteResponse(status=status_of(response))
        route = TopicRouteData.from_json(response.body)
        brokers = {
            each.brokerName: pb.Broker(
                name=each.brokerName, id=0, endpoints=self._endpoints(exchange.client, each.brokerAddrs)
            )
            for each in route.brokerDatas
            if each.brokerAddrs
        }
        types = self._types(topic)
        rows = _logical_queues(route, brokers) if route.logical_queues else _plain_queues(route, brokers, queues_max)
        queues = [
            pb.MessageQueue(
                topic=resource, id=number, permission=permission, broker=brokers[name], accept_message_types=types
            )
            for name, number, permission in rows
        ]
        return pb.QueryRouteResponse(status=OK, message_queues=queues)

    def _endpoints(self, client: GrpcClient, addresses: dict[int, str]) -> pb.Endpoints:
        reported = [addresses[number] for number in sorted(addresses)]
        found = [self.seen(client, each) for each in reported]
        if self._address in reported and (here := self.seen(client, self._address)) != self._address:
            # The client came through address translation, so the other replicas may be unreachable at their addresses.
            found = [here, *(each for each in found if each != here)]
        hosts = [_address(each) for each in found]
        if len(hosts) > 1:
            for each in hosts:
                each.host = "127.0.0.1" if each.host == "localhost" else each.host
            if len(_schemes(hosts)) > 1:
                hosts = [_address(each) for each in reported]  # do not mix a host name with IP addresses
        scheme = scheme_of(hosts[0].host)
        if len(_schemes(hosts)) > 1 or scheme == pb.DOMAIN_NAME:
            del hosts[1:]
        elif client.language == NODE and client.version in _NODE_JOINS and scheme == pb.IPV4 and len(hosts) > 1:
            hosts[0].host = f"ipv4:{hosts[0].host}"
        elif client.language in (NODE, "RUST"):
            del hosts[1:]
        return pb.Endpoints(scheme=scheme, addresses=hosts)


_Row = tuple[str, int, pb.Permission]
"""A queue in a route: replica group, number, permission."""


def _plain_queues(route: TopicRouteData, brokers: Container[str], queues_max: int | None) -> list[_Row]:
    return [
        (data.brokerName, number, _permission(data.perm, number < data.readQueueNums, number < data.writeQueueNums))
        for data in sorted(route.queueDatas, key=lambda each: each.brokerName)
        if data.brokerName in brokers
        for number in range(min(max(data.readQueueNums, data.writeQueueNums), queues_max or 1 << 16))
    ]


def _logical_queues(route: TopicRouteData, brokers: Container[str]) -> list[_Row]:
    """List each logical queue at its owner, or at a replica group that forwards if the owner is unknown.

    Retries stay in the replica group that created them, so a group that owns no queues gets a read-only "any queue"
    entry.
    """
    mapped = route.topicQueueMappingByBroker or {}
    perms = {each.brokerName: each.perm for each in route.queueDatas if each.brokerName in mapped}
    groups, owners = sorted(name for name in perms if name in brokers), route.owners()
    if not groups:
        return []
    at = [owners[n] if owners.get(n) in groups else groups[n % len(groups)] for n in range(route.logical_queues)]
    rows = [(name, number, _permission(perms[name], True, True)) for number, name in enumerate(at)]
    return rows + [(name, ANY_QUEUE, pb.READ) for name in groups if name not in at and perms[name] & PERM_READ]


def assignment(route: pb.QueryRouteResponse, *, by_queue: bool) -> pb.QueryAssignmentResponse:
    """Return a push consumer's assignment: each readable queue, or one "any queue" entry per replica group."""
    readable = [each for each in route.message_queues if each.permission in (pb.READ, pb.READ_WRITE)]
    if not by_queue:
        readable = list({each.broker.name: each for each in readable}.values())
        for each in readable:
            each.id = ANY_QUEUE
    return pb.QueryAssignmentResponse(
        status=route.status, assignments=[pb.Assignment(message_queue=each) for each in readable]
    )


def _note_dialled(client: GrpcClient, configured: pb.Endpoints) -> None:
    if len(configured.addresses) == 1:
        client.dialled = configured


def _address(text: str) -> pb.Address:
    host, _, port = text.rpartition(":")
    return pb.Address(host=host.strip("[]"), port=int(port))


def _schemes(addresses: Sequence[pb.Address]) -> set[pb.AddressScheme]:
    return {scheme_of(each.host) for each in addresses}


def route_request(topic: str) -> Command:
    header = GetRouteHeader(topic=topic, accept_standard_json_only=True, logical=True)
    return Command(code=RequestCode.GET_ROUTEINFO_BY_TOPIC, ext=header.to_ext())


def _permission(perm: int, readable: bool, writable: bool) -> pb.Permission:
    read, write = bool(perm & PERM_READ) and readable, bool(perm & PERM_WRITE) and writable
    if read and write:
        return pb.READ_WRITE
    return pb.READ if read else pb.WRITE if write else pb.NONE


def scheme_of(host: str) -> pb.AddressScheme:
    try:
        return pb.IPV6 if ipaddress.ip_address(host).version == 6 else pb.IPV4
    except ValueError:
        return pb.DOMAIN_NAME
