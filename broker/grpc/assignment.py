"""From where a consumer receives: QueryAssignment, and its share of a group in which others pull.

Pop shares the messages, not the queues, so every member gets the same list: each replica group with any of its queues.
Members of an ordered group read each queue by itself, since a queue gives nothing more until its messages are settled.

**Members that pull** (all but gRPC's and other pop consumers) own queues. They divide them among all members by id,
gRPC's included, each for itself and all alike. So where there are some, a gRPC client gets messages only of the queues
that this division leaves to it (`share`), and each message has one reader. The leader knows the members: it is asked,
and its answer holds for a few seconds.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

import trio

from broker.features.feature import Feature, ReplicaContext
from broker.metadata.groups import settings_of
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import Asked, Client, Exchange, Steps
from trimq.grpc.route import Routing, assignment
from trimq.message.pop import ANY_QUEUE
from trimq.wire.body.pop import QueryAssignmentRequest, QueryAssignmentResponse
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command

__all__ = ["SHARE_S", "Assigning"]

SHARE_S: Final = 5.0
"""How long a share holds: push consumers ask for their assignment as often."""


class Assigning(Feature):
    """Answers from the topic's route, and from the group's members."""

    def __init__(self, replica: ReplicaContext, routing: Routing, address: str) -> None:
        super().__init__(replica)
        self._routing = routing
        self._address = address

    def query(self, exchange: Exchange, request: pb.QueryAssignmentRequest) -> Steps:
        self._note_address(exchange.client, request.endpoints)
        route = yield from self._routing.look_up(exchange, request.topic)
        group = self._state.groups.get(request.group.name)
        return assignment(route, by_queue=group is not None and settings_of(group.settings).consume_message_orderly)

    def _note_address(self, client: Client, configured: pb.Endpoints) -> None:
        """A client that found this broker by a name server on the same host reaches both by the same name."""
        namesrv = [each.rpartition(":") for each in self._config.namesrv]
        own, _, port = self._address.rpartition(":")
        if (
            client.dialled is None
            and len(configured.addresses) == 1
            and all(host in (own, "127.0.0.1", "localhost") for host, _, _ in namesrv)
            and str(configured.addresses[0].port) in {each for _, _, each in namesrv}
        ):
            there = pb.Address(host=configured.addresses[0].host, port=int(port))
            client.dialled = pb.Endpoints(scheme=configured.scheme, addresses=[there])

    def share(self, exchange: Exchange, group: str, topic: str) -> Generator[Asked, Asked, frozenset[int] | None]:
        """The queues here from which this member may take; None: all, since nobody pulls."""
        members = self._clients.consumer_group(group)
        if members is None or not members.pulls:
            return None
        client, now = exchange.client, trio.current_time()
        until, known = client.shares.get((group, topic), (0.0, frozenset()))
        if now < until:
            return known
        request = QueryAssignmentRequest(topic=topic, consumerGroup=group, clientId=client.id)
        (answer,) = yield [Command(code=RequestCode.QUERY_ASSIGNMENT, ext={"member": "1"}, body=request.to_json())]
        found = None
        if answer.code == ResponseCode.SUCCESS:
            found = QueryAssignmentResponse.from_json(answer.body).messageQueueAssignments
        if found is not None:  # else nothing can be said now: it keeps what it has
            queues = [each.messageQueue for each in found]
            here = frozenset(each.queueId for each in queues if each.brokerName == self._config.broker_name)
            known = None if ANY_QUEUE in here else here
        client.shares[group, topic] = now + SHARE_S, known
        return known
