"""SyncLiteSubscription: the gRPC call with which a lite consumer changes its subscriptions.

Every replica group of the parent topic needs the change. The Java client calls each of them. The others call only their
configured endpoint, so one replica group applies the change and then passes it on (`broker.grpc.spreading`).
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

import trio

from trimq.errors import BadName
from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import CallKind, Commands, Exchange, Steps
from trimq.grpc.relay import relayed
from trimq.grpc.route import route_request
from trimq.grpc.status import Code, Refusal, status_of
from trimq.message.lite import ALL_LITE_TOPICS, check_lite_topic
from trimq.wire.body.base import UNSET
from trimq.wire.body.lite import LiteAction, LiteSubscription, LiteSubscriptionRequest, OffsetOption
from trimq.wire.body.route import TopicRouteData
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.lite import ORIGIN, SpreadLiteResponse

__all__ = ["LiteSubscribing", "change_request", "checked_name"]

_ACTIONS: Final[tuple[LiteAction, ...]] = ("PARTIAL_ADD", "PARTIAL_REMOVE", "COMPLETE_ADD", "COMPLETE_REMOVE")
PROMPT_S: Final = 1.0
"""A refusal that takes longer has already waited for a leader."""


def checked_name(name: str) -> str:
    """Validate and return a lite topic name. Raises `Refusal`."""
    try:
        return check_lite_topic(name)
    except BadName as error:
        raise Refusal(Code.ILLEGAL_LITE_TOPIC, str(error)) from None


def change_request(change: LiteSubscription) -> Command:
    """Return the request that changes a client's subscriptions in one replica group."""
    body = LiteSubscriptionRequest(subscriptionSet=[change]).to_json()
    return Command(code=RequestCode.LITE_SUBSCRIPTION_CTL, body=body)


class LiteSubscribing:
    """Serves the call at a broker, or at a name server, which relays it to one replica group of the parent topic."""

    def __init__(self, *, at_broker: bool, is_unreachable: Callable[[str], bool] = lambda _: False) -> None:
        self._at_broker = at_broker
        self._is_unreachable = is_unreachable
        self.kinds = {
            "SyncLiteSubscription": CallKind(
                pb.SyncLiteSubscriptionRequest, pb.SyncLiteSubscriptionResponse, self._sync, leads=_is_complete_set
            )
        }

    def _sync(self, exchange: Exchange, request: pb.SyncLiteSubscriptionRequest) -> Steps:
        topic = request.topic.name
        change = change_request(_change_of(request, exchange.client.id))
        spread = Command(code=RequestCode.SPREAD_LITE_SUBSCRIPTION, body=change.body)
        change.ext[ORIGIN] = spread.ext[ORIGIN] = exchange.client.peer
        if not self._at_broker:
            first = yield from _first_replica_group(topic, self._is_unreachable)
            change, spread = relayed(exchange, change, topic, first), relayed(exchange, spread, topic, first)
        response = yield from _through_transfer(change)
        calls_every_group = self._at_broker and exchange.client.language == "JAVA"
        if response.code in (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST) and not calls_every_group:
            elsewhere = yield from _through_transfer(spread)
            if elsewhere.code != ResponseCode.SUCCESS or SpreadLiteResponse.from_ext(elsewhere.ext).replica_groups:
                response = elsewhere
        return pb.SyncLiteSubscriptionResponse(status=status_of(response))


def _through_transfer(command: Command) -> Generator[Commands, Commands, Command]:
    """Send a request again if the leader stepped down while it had it. Clients pass that error to the application."""
    began = trio.current_time()
    (response,) = yield [command]
    if response.code == ResponseCode.SERVICE_NOT_AVAILABLE and trio.current_time() < began + PROMPT_S:
        (response,) = yield [command]
    return response


def _is_complete_set(request: pb.SyncLiteSubscriptionRequest) -> bool:
    """A complete set would undo a later change that overtook it. The Node client does not wait for its first one."""
    return request.action == pb.COMPLETE_ADD


def _first_replica_group(topic: str, is_unreachable: Callable[[str], bool]) -> Generator[Commands, Commands, str]:
    """Return the first replica group of the topic that can be reached, so that a client's changes take one path."""
    (response,) = yield [route_request(topic)]
    if response.code != ResponseCode.SUCCESS:
        status = status_of(response)
        raise Refusal(Code(status.code), status.message)
    led = [group.brokerName for group in TopicRouteData.from_json(response.body).brokerDatas if 0 in group.brokerAddrs]
    if not led:
        raise Refusal(Code.HA_NOT_AVAILABLE, f"no replica group of topic {topic} has a leader: try again")
    return min(led, key=lambda group: (is_unreachable(group), group))


def _change_of(request: pb.SyncLiteSubscriptionRequest, client_id: str) -> LiteSubscription:
    if not 0 <= request.action < len(_ACTIONS):
        raise Refusal(Code.BAD_REQUEST, f"unknown action {request.action}")
    return LiteSubscription(
        action=_ACTIONS[request.action],
        clientId=client_id,
        group=request.group.name,
        topic=request.topic.name,
        liteTopicSet=[name if name == ALL_LITE_TOPICS else checked_name(name) for name in request.lite_topic_set],
        offsetOption=_offset_option(request.offset_option) if request.HasField("offset_option") else UNSET,
    )


def _offset_option(option: pb.OffsetOption) -> OffsetOption:
    if option.HasField("offset"):
        return OffsetOption(type="OFFSET", value=option.offset)
    if option.HasField("tail_n"):
        return OffsetOption(type="TAIL_N", value=option.tail_n)
    if option.HasField("timestamp"):
        return OffsetOption(type="TIMESTAMP", value=option.timestamp)
    return OffsetOption(type="POLICY", value=option.policy)
