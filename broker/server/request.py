"""A request inside the broker, and the ways to respond to it.

Hot requests are decoded straight from the bytes into a typed header (`TypedRequest`). All others are a `Command` in a
`Request`. A handler decodes the header that it needs and returns the response frame, or None if another component
responds later (the admission on commit, or a held pull). It reports an error by raising `Refused`, with a documented
code and a remark that says what to do. The dispatcher turns that into a response, so handlers never format errors.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from broker.log.requests import Refused, Response
from trimq.remoting.listening import host_of, is_local, remote_advice
from trimq.remoting.server import ReplyTo
from trimq.wire.body.fastjson import bare_keys
from trimq.wire.body.group import FEATURE_OF_LEVEL
from trimq.wire.codes import LanguageCode, RequestCode, ResponseCode, SerializeType
from trimq.wire.command import Command, encode_response
from trimq.wire.reasons import ANY_REPLICA, Reason
from trimq.wire.requests import TypedRequest

if TYPE_CHECKING:
    from trimq.wire.headers.base import Header

__all__ = [
    "NO_EXT",
    "ClientIdentity",
    "QueueElsewhere",
    "Refused",
    "Request",
    "TypedRequest",
    "client_of",
    "later",
    "require_local",
    "success",
    "takes_holds",
]

log = logging.getLogger(__name__)

NO_EXT: Mapping[str, str] = {}


class QueueElsewhere(Exception):
    """Another replica group owns the queue, or it is being moved. The dispatcher forwards the request."""

    def __init__(self, topic: str, number: int) -> None:
        super().__init__(f"queue {number} of topic {topic} is not served by this replica group")
        self.topic = topic
        self.number = number
        self.ext: Mapping[str, str] = {}
        """Header fields to replace in the forwarded request."""


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """The identity that a trimq client sent in HELLO. It is stored on the connection."""

    client_id: str
    features: frozenset[str]


def client_of(reply: object) -> ClientIdentity | None:
    """Return the client's identity if it sent HELLO, or None for RocketMQ's clients and forwarded requests."""
    found = getattr(reply, "data", None)
    return found if isinstance(found, ClientIdentity) else None


def takes_holds(reply: object) -> bool:
    """Return whether a client's push consumers hold the queues that they read, as trimq's do since feature level 7."""
    client = client_of(reply)
    return client is not None and FEATURE_OF_LEVEL[7] in client.features


_KEYED_BY_QUEUE = frozenset(
    {
        RequestCode.GET_TOPIC_STATS_INFO,
        RequestCode.GET_CONSUME_STATS,
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
        RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
        RequestCode.GET_CONSUMER_RUNNING_INFO,
        RequestCode.GET_BROKER_CONSUME_STATS,
    }
)
"""Requests whose responses have tables keyed by queues."""
_V5_3_LAST = 492
"""Version ordinal after which RocketMQ's Java libraries read bodies with fastjson2."""


@dataclass(slots=True, eq=False)
class Request:
    """A decoded request and its reply channel."""

    command: Command
    reply: ReplyTo
    size: int = 0
    """Size of the frame in bytes, for the memory limits."""

    @property
    def ext(self) -> Mapping[str, str]:
        return self.command.ext

    @property
    def oneway(self) -> bool:
        return self.command.is_oneway

    @property
    def serialize(self) -> SerializeType:
        return self.command.serialize

    def later(self, ok_frame: bytes | None = None) -> Response:
        """Return the handle through which the admission responds once the request's outcome is known."""
        command = self.command
        return Response(
            self.reply, command.opaque, command.serialize, command.is_oneway, "pid" in command.ext, ok_frame
        )

    def success(self, ext: Mapping[str, str] = NO_EXT, *, body: bytes = b"", remark: str = "") -> bytes:
        return self.respond(ResponseCode.SUCCESS, remark, ext, body=body)

    def relay(self, response: Command) -> bytes:
        """Encode another replica group's response as the response to this request."""
        return self.respond(response.code, response.remark, response.ext, body=response.body)

    def respond(self, code: int, remark: str, ext: Mapping[str, str] = NO_EXT, *, body: bytes = b"") -> bytes:
        command = self.command
        if command.code in _KEYED_BY_QUEUE and command.language == LanguageCode.JAVA and command.version > _V5_3_LAST:
            body = bare_keys(body)
        return encode_response(command.opaque, command.serialize, code, ext, remark, body)


_TYPES = tuple(SerializeType)


def later(
    typed: TypedRequest[Header], reply: ReplyTo, ok_frame: bytes | None = None, *, is_trimq: bool = False
) -> Response:
    """Return the handle through which the admission responds to a hot request once its outcome is known."""
    return Response(reply, typed.opaque, _TYPES[typed.serialize], typed.is_oneway, is_trimq, ok_frame)


def success(typed: TypedRequest[Header]) -> bytes:
    """Return an empty SUCCESS response to a hot request."""
    return encode_response(typed.opaque, typed.serialize, ResponseCode.SUCCESS, NO_EXT)


def require_local(request: Request, what: str, allowed: Sequence[str], *, is_forwarded: bool = True) -> None:
    """Raise `Refused` unless the request comes from this machine, or from one of the `allowed` networks.

    If followers forward it to the leader, the refusal says so, since the client may be on a follower's machine.
    """
    peer = request.reply.peer
    if not is_local(peer, request.reply.local, allowed):
        log.warning("administration refused", extra={"request": what, "peer": peer})
        raise Refused(
            ResponseCode.NO_PERMISSION,
            f"{what} from {host_of(peer)} is refused: it deletes data or changes configuration, which is allowed "
            f"only from the broker's host; {remote_advice(request.reply.local)}, or add your address to adminAllowFrom",
            Reason.HOST_NOT_ALLOWED.ext | ({ANY_REPLICA: "true"} if is_forwarded else {}),
        )
