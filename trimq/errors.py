"""The exceptions that trimq raises.

    TrimqError                  .advice, .reason, .retriable, .refresh_route
    ├── BadInput                malformed data from a peer or a file
    │   └── ProtocolError       a frame, header or body violates the wire format; the connection is closed
    │       ├── FrameTooLarge
    │       └── RecordError     a stored message, batch body, id or compressed body is malformed
    ├── BadRequest (ValueError) invalid arguments, such as a bad name or an oversized message
    │   └── BadName
    ├── BrokerError             any other error response from a server: .code, .remark
    ├── NoRoute                 no name server, topic, writable queue or broker is available
    ├── NotStored               the message was definitely not stored; it can be sent again
    ├── SendUnknown             the message may have been stored: .id; send the same Message again
    ├── NoReply                 a request got no reply in time: .id; it may still be processed
    │   └── RequestFailed       its handler has failed, and would not be called again in time
    ├── Busy                    the server is overloaded: .retry_after
    ├── Denied                  authentication or authorization failed
    └── Disconnected            a connection was lost; the request may have arrived
        └── ConnectFailed       no connection could be opened; nothing was sent

An error response or a lost connection is translated into one of these once, with the cause attached as `__cause__`.
Applications catch the specific classes, and servers catch `BadInput` for each connection.
"""

from __future__ import annotations

from typing import ClassVar

__all__ = [
    "BadInput",
    "BadName",
    "BadRequest",
    "BrokerError",
    "Busy",
    "ConnectFailed",
    "Denied",
    "Disconnected",
    "FrameTooLarge",
    "NoReply",
    "NoRoute",
    "NotStored",
    "ProtocolError",
    "RecordError",
    "RequestFailed",
    "SendUnknown",
    "TrimqError",
]


class TrimqError(Exception):
    """The base class of trimq's errors.

        try:
            await mq.send("orders", {"id": 42, "amount": 30})
        except trimq.errors.TrimqError as error:
            print("try again later:" if error.retriable else "failed:", error)

    `message` describes the failure, and `advice`, which may be empty, suggests what to do. `str()` includes both.
    `reason` is a server's stable word for why it refused, such as `missing_right`, or "". Test it, never the text.
    """

    default_advice: ClassVar[str] = ""
    """Advice that suits every error of the class. More specific advice is passed in where the cause is known."""
    retriable: ClassVar[bool] = False
    """True if the same call may succeed when it is retried."""
    refresh_route: ClassVar[bool] = False
    """True if the route should be refreshed before a retry."""
    _is_unconfirmed: bool = False
    """Set by `Instance.call` if one of its attempts may have taken effect."""

    def __init__(self, message: str = "", *, advice: str | None = None, reason: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason
        self.advice: str = self.default_advice if advice is None else advice

    def __str__(self) -> str:
        return f"{self.message} ({self.advice})" if self.advice else self.message


class BadInput(TrimqError):
    """Raised when data from a peer or a file is malformed. The message includes the value."""


class ProtocolError(BadInput):
    """Raised when a peer violates the wire format. That is logged in one line, and the connection is closed."""


class FrameTooLarge(ProtocolError):
    """Raised when a frame's length prefix exceeds the limit, before the frame is buffered."""

    def __init__(self, message: str = "", *, advice: str | None = None, begun: bytes = b"") -> None:
        super().__init__(message, advice=advice)
        self.begun = begun
        """The bytes received after the length prefix, which are usually enough to send an error response."""


class RecordError(ProtocolError):
    """Raised when a stored message, batch body, message id or compressed body is corrupt or truncated."""


class BadRequest(TrimqError, ValueError):
    """Raised when the call itself is invalid. Retrying it cannot succeed.

    For example:

        try:
            await mq.send("new orders", "a lamp")  # a topic's name has no spaces
        except trimq.errors.BadRequest as error:
            print(error.message, error.advice)
    """


class BadName(BadRequest):
    """Raised when a topic or group name is invalid."""


class BrokerError(TrimqError):
    """Raised when a server returns an error that has no more specific exception class.

    `code` is the response code, `remark` is the server's description, and `address` identifies the server, if known.
    """

    def __init__(
        self, code: int, remark: str = "", *, address: str = "", advice: str | None = None, reason: str = ""
    ) -> None:
        where = f" from {address}" if address else ""
        super().__init__(f"{remark or 'the request failed'} (code {code}{where})", advice=advice, reason=reason)
        self.code = code
        self.remark = remark
        self.address = address


class NoRoute(TrimqError):
    """Raised when no broker is available for a request. The message says what is missing.

    For example:

        try:
            await mq.admin.topic_info("ordres")
        except trimq.errors.NoRoute as error:
            print(error.message)
    """

    default_advice = "run trimq doctor to check the cluster"
    retriable = True
    refresh_route = True


class NotStored(TrimqError):
    """Raised when a send failed, and the message was definitely not stored.

    It can be sent again: to any queue, unless it has an idempotency key.
    """

    default_advice = "nothing was stored, so the message can be sent again, to any queue"
    retriable = True
    refresh_route = True


class SendUnknown(TrimqError):
    """Raised when a send got no response in time, so the message may or may not have been stored.

        message = trimq.Message.of("orders", {"id": 42, "amount": 30})
        try:
            await producer.send(message)
        except trimq.errors.SendUnknown:
            await producer.send(message)

    Send the same `Message` object again, and it is stored once. `id` is the message's id, and `reason` that of the last
    attempt that was refused.
    """

    default_advice = "a retry is stored only once if it has the same idempotency key, or is the same Message object"
    retriable = True
    refresh_route = True

    def __init__(self, message: str = "", *, id: str = "", advice: str | None = None, reason: str = "") -> None:
        super().__init__(message, advice=advice, reason=reason)
        self.id = id


class NoReply(TrimqError):
    """Raised when a request was stored, but no reply arrived in time. It may still be processed.

    `id` is the id of the request message.
    """

    default_advice = "check that a consumer reads the topic and replies; retry if the request is idempotent"
    retriable = True

    def __init__(self, message: str = "", *, id: str = "", advice: str | None = None) -> None:
        super().__init__(message, advice=advice)
        self.id = id


class RequestFailed(NoReply):
    """Raised when the handler of a request has failed, and would not be called again in time."""

    default_advice = "see the responder's log, and its dead letters"


class Busy(TrimqError):
    """Raised when an overloaded server rejects a request without processing it. Retry after `retry_after` seconds."""

    default_advice = "wait retry_after seconds, then try again"
    retriable = True

    def __init__(
        self, message: str = "", *, retry_after: float = 0.1, advice: str | None = None, reason: str = ""
    ) -> None:
        super().__init__(message, advice=advice, reason=reason)
        self.retry_after = retry_after


class Denied(TrimqError):
    """Raised when the credentials are rejected, or the permissions of the topic, group or broker forbid the request."""


class Disconnected(TrimqError):
    """Raised when a connection could not be opened, or was lost before the response. The request may have arrived."""

    retriable = True
    refresh_route = True


class ConnectFailed(Disconnected):
    """Raised when a connection could not be opened. Nothing was sent."""


def group_is_down(*names: str) -> NoRoute:
    """Return the error for an operation that needs replica groups that are no longer registered with a name server."""
    return NoRoute(
        f"replica group {', '.join(names)} is down, so the result would be incomplete",
        advice=f"start its brokers, or if it is permanently gone, run trimq broker delete {names[0]} --force",
    )


def keys_are_unplaced(topic: str, *groups: str) -> NoRoute:
    """Return the error for an order key whose queue depends on replica groups that a restarted name server lacks."""
    return NoRoute(
        f"the queue of a key in topic {topic!r} is unknown, because replica group {', '.join(groups)} has had no leader"
        " since the name server started",
        advice="start its brokers, or retry in a minute, when its keys move, unless the topic is compacted",
    )


def topic_may_be_down(topic: str, groups: str) -> NoRoute:
    """Return the error for a topic that must not be created yet, because that would move its order keys."""
    return NoRoute(
        f"topic {topic!r} may exist in replica group {groups}, which is down",
        advice="start its brokers, or retry in a minute, when the topic can be created in another group",
    )


def no_name_server(*failures: str) -> NoRoute:
    """Return the error for when every name server has failed. `failures` are the individual error messages."""
    reason = "; ".join(failures) or "no address was given"
    if all("is not a valid address" in each for each in failures):
        advice = ""
    elif all("TLS" in each for each in failures):
        advice = "check the CA, and that the server has a certificate for this host"
    else:
        advice = "check its address and that it is running; commands take -n HOST:PORT"
    return NoRoute(f"cannot reach any name server: {reason}", advice=advice)


def first_cause(error: BaseException) -> BaseException:
    """Return the first error inside nested exception groups, such as those that Trio's nurseries raise."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
