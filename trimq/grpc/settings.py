"""The settings handshake: a client declares its settings on its telemetry stream, and waits for the response.

The response echoes the client's settings and adds the values that the server decides. Clients take a zero literally, so
no field is left unset.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.backoff import backoff_policy, exponential_policy
from trimq.grpc.calls import CallKind, GrpcClient, Steps
from trimq.grpc.status import OK
from trimq.message.lite import DEFAULT_QUOTA, NAME_MAX
from trimq.message.retry import DEFAULT_POLICY, Exponential, RetryPolicy
from trimq.wire.command import Command

__all__ = ["SettingsOnly", "respond"]

BODY_MAX: Final = 4 << 20
"""The default and highest `maxMessageSize`."""
BATCH: Final = 32
POLL_S: Final = 20


def respond(
    declared: pb.Settings,
    *,
    ordered: bool = False,
    policy: RetryPolicy = DEFAULT_POLICY,
    body_max: int = BODY_MAX,
    lite_quota: int = DEFAULT_QUOTA,
) -> pb.TelemetryCommand:
    """Return the settings to send to a client. `ordered` and `policy` are those of its consumer group."""
    settings = pb.Settings()
    settings.CopyFrom(declared)
    settings.metric.on = False
    if declared.HasField("subscription"):
        settings.subscription.fifo = ordered
        settings.subscription.lite_subscription_quota = lite_quota
        settings.subscription.max_lite_topic_size = NAME_MAX
        settings.subscription.receive_batch_size = BATCH
        settings.subscription.long_polling_timeout.CopyFrom(Duration(seconds=POLL_S))
        settings.backoff_policy.CopyFrom(backoff_policy(policy, declared.user_agent))
    else:
        settings.publishing.max_body_size = body_max
        # The broker validates types. A route cannot list them all, since clients fail on unknown ones (PRIORITY).
        settings.publishing.validate_message_type = False
        settings.backoff_policy.CopyFrom(exponential_policy(3, Exponential(0.01, 1)))
    return pb.TelemetryCommand(status=OK, settings=settings)


class SettingsOnly:
    """A minimal telemetry handler, for a server that does not track clients.

    Some clients open a stream before they request a route, and send their heartbeats and termination notice there.
    """

    def __init__(self) -> None:
        self.kinds = {
            "Heartbeat": _acknowledged(pb.HeartbeatRequest, pb.HeartbeatResponse(status=OK)),
            "NotifyClientTermination": _acknowledged(
                pb.NotifyClientTerminationRequest, pb.NotifyClientTerminationResponse(status=OK)
            ),
        }

    def on_telemetry(self, client: GrpcClient, command: pb.TelemetryCommand) -> None:
        if command.HasField("settings") and client.telemetry is not None:
            client.telemetry.send(client.encode_command(respond(command.settings)))

    def on_request(self, client: GrpcClient, request: Command) -> None:
        """Do nothing. Name servers send no requests to clients."""

    def left(self, client: GrpcClient) -> None:
        """Do nothing. There is no per-client state."""


def _acknowledged(request: type[Message], response: Message) -> CallKind:
    def steps(*_: object) -> Steps:
        yield ()
        return response

    return CallKind(request, type(response), steps)
