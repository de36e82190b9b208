"""SyncLiteSubscription: the gRPC call with which a lite consumer changes its subscriptions.

Every replica group of the parent topic needs the change. The Java client calls each of them. The others call only their
configured endpoint, so one replica group applies the change and then passes it on (`broker.grpc.spreading`).
A takeover in an exclusive group is passed on for Java too.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

import trio
from msgspec.structs import replace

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
from trimq.wire.headers.lite import ORIGIN, SpreadLiteResponse, proposed_ms
from trimq.wire.reasons import is_over_quota

__all__ = ["LiteSubscribing", "change_request", "checked_name"]

_ACTIONS: Final[tuple[LiteAction, ...]] = ("PARTIAL_ADD", "PARTIAL_REMOVE", "COMPLETE_ADD", "COMPLETE_REMOVE")
PROMPT_S: Final = 1.0
"""A refusal that takes longer has already waited for a leader."""
_Sending = Generator[Commands, Commands, Command]
_Send = Callable[[RequestCode, LiteSubscription], _Sending]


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

    def __init__(self, *, broker_name: str = "", is_unreachable: Callable[[str], bool] = lambda _: False) -> None:
        self._broker_name = broker_name
        """Empty at a name server."""
        self._is_unreachable = is_unreachable
        self.kinds = {
            "SyncLiteSubscription": CallKind(
                pb.SyncLiteSubscriptionRequest, pb.SyncLiteSubscriptionResponse, self._sync, leads=_is_complete_set
            )
        }

    def _sync(self, exchange: Exchange, request: pb.SyncLiteSubscriptionRequest) -> Steps:
        change, first = _change_of(request, exchange.client.id), ""
        if not self._broker_name:
            first = yield from _first_replica_group(change.topic, self._is_unreachable)

        def send(code: RequestCode, change: LiteSubscription) -> _Sending:
            command = Command(code=code, ext={ORIGIN: exchange.client.peer}, body=change_request(change).body)
            return _through_transfer(relayed(exchange, command, change.topic, first) if first else command)

        if self._broker_name and exchange.client.language == "JAVA":
            response = yield from _change_for_java(send, replace(change, via=self._broker_name))
        else:
            response = yield from _change_everywhere(send, change)
        return pb.SyncLiteSubscriptionResponse(status=status_of(response))


def _change_for_java(send: _Send, change: LiteSubscription) -> _Sending:
    """Make a change for a client that calls every replica group.

    Each call makes a takeover in all of them, so that they agree however the calls of two clients interleave.
    """
    here = yield from send(RequestCode.LITE_SUBSCRIPTION_CTL, replace(change, propose=True))
    if not proposed_ms(here.ext):
        return here
    others = yield from send(RequestCode.SPREAD_LITE_SUBSCRIPTION, _inquiry(change))
    change = replace(change, takenMs=max(proposed_ms(here.ext), proposed_ms(others.ext)))
    if others.code == ResponseCode.NO_PERMISSION and not is_over_quota(others):
        # The brokers have no account with each other, which this client has never needed.
        return (yield from send(RequestCode.LITE_SUBSCRIPTION_CTL, change))
    if others.code != ResponseCode.SUCCESS:
        return others
    response, _ = yield from _round(send, change)
    return response


def _change_everywhere(send: _Send, change: LiteSubscription) -> _Sending:
    """Make a change in all replica groups. A takeover takes two rounds, of which the first settles its time."""
    response, taken_ms = yield from _round(send, replace(change, propose=True))
    if response.code == ResponseCode.SUCCESS and taken_ms:
        response, _ = yield from _round(send, replace(change, takenMs=taken_ms))
    return response


def _round(send: _Send, change: LiteSubscription) -> Generator[Commands, Commands, tuple[Command, int]]:
    """Send a change to all replica groups. Return the deciding response, and the latest proposed time or 0."""
    here = yield from send(RequestCode.LITE_SUBSCRIPTION_CTL, change)
    if here.code not in (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST):
        if change.action == "COMPLETE_ADD" and is_over_quota(here):  # its removals stand
            yield from send(RequestCode.SPREAD_LITE_SUBSCRIPTION, change)
        return here, 0
    if proposed_ms(here.ext):
        change = _inquiry(change)
    others = yield from send(RequestCode.SPREAD_LITE_SUBSCRIPTION, change)
    is_alone = others.code == ResponseCode.SUCCESS and not SpreadLiteResponse.from_ext(others.ext).replica_groups
    return here if is_alone else others, max(proposed_ms(here.ext), proposed_ms(others.ext))


def _inquiry(takeover: LiteSubscription) -> LiteSubscription:
    """Return a request for a proposal that has no effect even in a version without proposals."""
    return replace(takeover, propose=True, liteTopicSet=[], intended=takeover.liteTopicSet, offsetOption=UNSET)


def _through_transfer(command: Command) -> _Sending:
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
