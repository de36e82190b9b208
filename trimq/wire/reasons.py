"""The `reason` field of a refusal, which tells apart refusals that share a response code.

Programs read `reason_of`, never a remark. RocketMQ's servers and those of release 0.3 or earlier send no reason, so for
them this module recognizes the remark. Clients of those releases do the same, so servers must keep its fragment.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from trimq.errors import BrokerError
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command

__all__ = [
    "ANY_REPLICA",
    "FRAGMENTS",
    "Reason",
    "broker_error",
    "is_over_quota",
    "reason_ext",
    "reason_of",
    "rejects_message",
]

_FIELD: Final = "reason"
ANY_REPLICA: Final = "anyReplica"
"""A field beside `HOST_NOT_ALLOWED`: any replica that allows the client's host would forward the request."""


class Reason(StrEnum):
    """Why a server refused a request."""

    NO_SUCH_QUEUE = "no_such_queue"
    """The topic has no queue of this number, so the client's route is stale."""
    QUEUE_REMOVED = "queue_removed"
    """A popped message's queue no longer exists, for example because its topic was recreated with fewer queues."""
    TOPIC_IS_LOGICAL = "topic_is_logical"
    """A numbered send named no mapping item, so the producer's route is from before the topic had logical queues."""
    AWAITING_ACCOUNTS = "awaiting_accounts"
    """The replica group is locked until it has the cluster's accounts."""
    HOST_NOT_ALLOWED = "host_not_allowed"
    """There are no accounts, and the client's host may not administer this server."""
    LOGIN_FAILED = "login_failed"
    """The account is unknown or disabled, the secret is wrong, or an extension refuses the login."""
    MISSING_RIGHT = "missing_right"
    """The account has logged in, and lacks a right on the topic, the consumer group or the cluster."""
    OVER_QUOTA = "over_quota"
    """The account has reached one of its quotas."""
    NOT_READABLE = "not_readable"
    """An operator has turned off reading for the topic, whoever asks."""
    WRITE_ONLY = "write_only"
    """The same for the whole broker."""
    READ_ONLY = "read_only"
    """An operator has turned off sending for the topic or the broker, for example to drain it."""
    KEYS_MOVING = "keys_moving"
    """The topic's queues are changing or have just changed, so the send must be repeated, by a new route."""
    ALREADY_ENDED = "already_ended"
    """The transaction has already ended with another outcome."""
    ALREADY_RECALLED = "already_recalled"
    """An earlier request has recalled the delayed message."""
    POLICIES_CHANGED = "policies_changed"
    """Another request has changed the policies since the sender read them."""
    MESSAGE_GONE = "message_gone"
    """A message that is sent back is no longer in the log."""
    LEVEL_TOO_LOW = "level_too_low"
    """The replica group's feature level is too low for the request."""
    KEYS_FULL = "keys_full"
    """The replica group has no room for another idempotency key."""
    BODY_DIFFERS = "body_differs"
    """The idempotency key was first sent with another body."""
    BODY_UNKNOWN = "body_unknown"
    """The idempotency key was sent before, and the broker does not know with which body."""
    TIMERS_DISABLED = "timers_disabled"
    """The broker accepts no message with a delivery time."""
    UNCONFIRMED = "unconfirmed"
    """The message is stored, and waits for a flush or for slaves. A repeat succeeds once they have it."""
    NOT_LEADER = "not_leader"
    """The replica stopped leading after the request had reached it."""
    OUTCOME_UNKNOWN = "outcome_unknown"
    """The request may have taken effect, or may yet do so."""
    HOME_IS_DOWN = "home_is_down"
    """A cluster-wide change needs the replica group that keeps the directory. It may yet take effect."""
    UNKNOWN_ATTRIBUTE = "unknown_attribute"
    """The broker does not support one of a topic's or a consumer group's attributes."""
    DISK_FULL = "disk_full"
    NO_CONSUMER_ONLINE = "no_consumer_online"
    NOT_FOUND = "not_found"
    """The producer group or statistic that was asked for is unknown."""

    @property
    def ext(self) -> dict[str, str]:
        """The fields of a response with this reason."""
        return {_FIELD: self.value}


FRAGMENTS: Final = (
    (Reason.DISK_FULL, ResponseCode.SERVICE_NOT_AVAILABLE, "is nearly full"),
    (Reason.NO_SUCH_QUEUE, ResponseCode.INVALID_PARAMETER, "is out of range: topic"),
    (Reason.UNKNOWN_ATTRIBUTE, ResponseCode.INVALID_PARAMETER, "is not supported: use one of"),
    (Reason.QUEUE_REMOVED, ResponseCode.MESSAGE_ILLEGAL, "topicConfig.readQueueNums"),
    (Reason.TOPIC_IS_LOGICAL, ResponseCode.MESSAGE_ILLEGAL, "has logical queues, which this producer does not know"),
    (Reason.AWAITING_ACCOUNTS, ResponseCode.SERVICE_NOT_AVAILABLE, "no accounts yet"),
    (Reason.HOST_NOT_ALLOWED, ResponseCode.NO_PERMISSION, "adminAllowFrom"),
    (Reason.MISSING_RIGHT, ResponseCode.NO_PERMISSION, "trimq account grant"),
    (Reason.MISSING_RIGHT, ResponseCode.NO_PERMISSION, "has no permission to access"),
    (Reason.NOT_READABLE, ResponseCode.NO_PERMISSION, "is not readable (perm"),
    (Reason.WRITE_ONLY, ResponseCode.NO_PERMISSION, "is write-only"),
    (Reason.READ_ONLY, ResponseCode.NO_PERMISSION, "is read-only"),
    (Reason.TIMERS_DISABLED, ResponseCode.SYSTEM_ERROR, "timerWheelEnable"),
    (Reason.ALREADY_ENDED, ResponseCode.SYSTEM_ERROR, "the transaction was already"),
    (Reason.MESSAGE_GONE, ResponseCode.SYSTEM_ERROR, "it expired or belongs to another replica group"),
    (Reason.NO_CONSUMER_ONLINE, ResponseCode.SYSTEM_ERROR, "No Any Consumer online"),
    (Reason.NOT_FOUND, ResponseCode.SYSTEM_ERROR, "not exist"),
)
"""Each reason with its response code, and the text by which the remark of an older server shows it."""


def reason_of(response: Command) -> str:
    """Return the reason of a response, or "" if it has none. A newer server may send one that `Reason` lacks."""
    if stated := response.ext.get(_FIELD):
        return stated
    for reason, code, fragment in FRAGMENTS:
        if response.code == code and fragment in response.remark:
            return reason
    return ""


def is_over_quota(response: Command) -> bool:
    """Return whether a request was refused by the quota of an account, or by that of a lite consumer group."""
    return response.code == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED or reason_of(response) == Reason.OVER_QUOTA


def rejects_message(response: Command) -> bool:
    """Return whether a send was refused for its content, so that repeating it unchanged cannot store it."""
    codes = ResponseCode.MESSAGE_ILLEGAL, ResponseCode.INVALID_PARAMETER, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    return response.code in codes or reason_of(response) == Reason.TIMERS_DISABLED


def broker_error(response: Command, address: str = "") -> BrokerError:
    """Return the exception for an error response that has no more specific class."""
    return BrokerError(response.code, response.remark, address=address, reason=reason_of(response))


def reason_ext(response: Command) -> dict[str, str]:
    """Return the fields with which a server passes on the reason of another server's response."""
    return {_FIELD: reason} if (reason := reason_of(response)) else {}
