"""The table of gRPC calls at a broker, and how its clients log in.

Every call becomes requests of the remoting protocol in its client's name, served by the same dispatcher: rights,
limits, and the way to the leader are those of any request.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha1

from broker.features.feature import ReplicaContext
from broker.features.pop.choosing import PopWaits
from broker.grpc.assignment import Assigning
from broker.grpc.clients import Membership
from broker.grpc.receiving import Receiving
from broker.grpc.renewal import Renewal
from broker.grpc.sending import ACCEPTED, Sending
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import Client, Clients, Kind
from trimq.grpc.decisions import Decisions
from trimq.grpc.route import EVERY_TYPE, Routing
from trimq.grpc.status import Code, Refusal
from trimq.wire.signature import Credentials

__all__ = ["open_calls"]


def open_calls(
    clients: Clients,
    replica: ReplicaContext,
    serve: Callable[[Client, Sequence[bytes]], object],
    waits: PopWaits,
    renewal: Renewal,
    address: str,
    on_close: Sequence[Callable[[Client], None]],
) -> None:
    """From now on gRPC clients are served by this replica."""

    def types(topic: str) -> Sequence[pb.MessageType]:
        known = replica.state.topics.get(topic.encode())
        return ACCEPTED.get(known.attributes.get("message.type", "") if known is not None else "", EVERY_TYPE)

    def closed(client: Client) -> None:
        for tell in on_close:
            tell(client)

    routing = Routing(address, types)
    assigning = Assigning(replica, routing, address)
    sending, receiving, membership = Sending(replica), Receiving(replica, renewal, assigning), Membership(replica)
    kinds = {
        "QueryRoute": Kind(pb.QueryRouteRequest, pb.QueryRouteResponse, routing.query),
        "QueryAssignment": Kind(pb.QueryAssignmentRequest, pb.QueryAssignmentResponse, assigning.query),
        "Heartbeat": Kind(pb.HeartbeatRequest, pb.HeartbeatResponse, membership.heartbeat),
        "NotifyClientTermination": Kind(
            pb.NotifyClientTerminationRequest, pb.NotifyClientTerminationResponse, membership.goodbye
        ),
        "SendMessage": Kind(pb.SendMessageRequest, pb.SendMessageResponse, sending.send),
        **Decisions(replica.config.broker_name).kinds,
        "ReceiveMessage": Kind(
            pb.ReceiveMessageRequest, pb.ReceiveMessageResponse, receiving.receive, receiving.nothing
        ),
        "AckMessage": Kind(pb.AckMessageRequest, pb.AckMessageResponse, receiving.ack),
        "ChangeInvisibleDuration": Kind(
            pb.ChangeInvisibleDurationRequest, pb.ChangeInvisibleDurationResponse, receiving.change_invisible
        ),
        "ForwardMessageToDeadLetterQueue": Kind(
            pb.ForwardMessageToDeadLetterQueueRequest,
            pb.ForwardMessageToDeadLetterQueueResponse,
            receiving.give_up,
        ),
    }
    clients.open(
        kinds,
        membership,
        serve,
        login=lambda metadata: _login(replica, metadata),
        guarded=lambda: replica.access.on,
        cancelled=waits.cancelled,
        closed=closed,
    )


def _login(replica: ReplicaContext, metadata: Mapping[str, str]) -> Credentials | None:
    """With what the client's requests are signed: its own secret, which it has proved to know. Raises `Refusal`.

    It signs the time that it says. None where nobody has to log in, or when it does not: then each request is refused
    that needs it.
    """
    said = metadata.get("authorization", "")
    if not replica.access.on or not said:
        return None
    parts = dict(part.strip().partition("=")[::2] for part in said.partition(" ")[2].split(","))
    user, given = parts.get("Credential", "").partition("/")[0], parts.get("Signature", "")
    if not user:
        return None
    account = replica.state.accounts.by_name.get(user)
    signed = metadata.get("x-mq-date-time", "").encode()
    for secret in account.secrets if account is not None and not account.disabled else ():
        made = hmac.digest(secret.text.encode(), signed, sha1).hex()
        if hmac.compare_digest(made.encode(), given.lower().encode()):
            return Credentials(user, secret.text)
    raise Refusal(Code.UNAUTHORIZED, f"no account {user[:64]!r} with this secret, or it is disabled")
