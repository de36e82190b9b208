"""RocketMQ 5's status codes, and their mapping from remoting response codes.

The code is part of the response message, and combines a class and a detail (40402 is "topic not found"). gRPC's own
status is OK whenever the call produced a response. Clients distinguish few codes: producers resend after any failure,
and push consumers give up on a handle only after INVALID_RECEIPT_HANDLE.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Final

from trimq.errors import BadName
from trimq.grpc.rocketmq_pb2 import Status
from trimq.wire.codes import ResponseCode
from trimq.wire.command import Command

__all__ = ["OK", "Code", "Refusal", "common", "status_of", "validate_name"]


class Code(IntEnum):
    OK = 20000
    MULTIPLE_RESULTS = 30000
    BAD_REQUEST = 40000
    ILLEGAL_TOPIC = 40002
    ILLEGAL_CONSUMER_GROUP = 40003
    ILLEGAL_MESSAGE_TAG = 40004
    ILLEGAL_MESSAGE_GROUP = 40006
    ILLEGAL_MESSAGE_PROPERTY_KEY = 40007
    INVALID_TRANSACTION_ID = 40008
    ILLEGAL_FILTER_EXPRESSION = 40010
    ILLEGAL_INVISIBLE_TIME = 40011
    INVALID_RECEIPT_HANDLE = 40013
    MESSAGE_PROPERTY_CONFLICT_WITH_TYPE = 40014
    UNRECOGNIZED_CLIENT_TYPE = 40015
    MESSAGE_CORRUPTED = 40016
    CLIENT_ID_REQUIRED = 40017
    ILLEGAL_LITE_TOPIC = 40020
    UNAUTHORIZED = 40100
    FORBIDDEN = 40300
    NOT_FOUND = 40400
    MESSAGE_NOT_FOUND = 40401
    TOPIC_NOT_FOUND = 40402
    CONSUMER_GROUP_NOT_FOUND = 40403
    MESSAGE_BODY_TOO_LARGE = 41301
    TOO_MANY_REQUESTS = 42900
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 42902
    MESSAGE_PROPERTIES_TOO_LARGE = 43101
    INTERNAL_SERVER_ERROR = 50001
    HA_NOT_AVAILABLE = 50002
    NOT_IMPLEMENTED = 50100
    PROXY_TIMEOUT = 50400
    MASTER_PERSISTENCE_TIMEOUT = 50401
    SLAVE_PERSISTENCE_TIMEOUT = 50402


OK: Final = Status(code=Code.OK, message="OK")

_CODES: Final[Mapping[int, Code]] = {
    ResponseCode.SYSTEM_ERROR: Code.INTERNAL_SERVER_ERROR,
    ResponseCode.SYSTEM_BUSY: Code.TOO_MANY_REQUESTS,
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED: Code.NOT_IMPLEMENTED,
    ResponseCode.FLUSH_DISK_TIMEOUT: Code.MASTER_PERSISTENCE_TIMEOUT,
    ResponseCode.FLUSH_SLAVE_TIMEOUT: Code.SLAVE_PERSISTENCE_TIMEOUT,
    ResponseCode.SLAVE_NOT_AVAILABLE: Code.SLAVE_PERSISTENCE_TIMEOUT,
    ResponseCode.SERVICE_NOT_AVAILABLE: Code.HA_NOT_AVAILABLE,
    ResponseCode.NO_PERMISSION: Code.FORBIDDEN,
    ResponseCode.TOPIC_NOT_EXIST: Code.TOPIC_NOT_FOUND,
    ResponseCode.PULL_NOT_FOUND: Code.MESSAGE_NOT_FOUND,
    ResponseCode.SUBSCRIPTION_PARSE_FAILED: Code.ILLEGAL_FILTER_EXPRESSION,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST: Code.CONSUMER_GROUP_NOT_FOUND,
    ResponseCode.NO_MESSAGE: Code.INVALID_RECEIPT_HANDLE,
    ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED: Code.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
    ResponseCode.FLOW_CONTROL: Code.TOO_MANY_REQUESTS,
    ResponseCode.POLLING_FULL: Code.TOO_MANY_REQUESTS,
    ResponseCode.POLLING_TIMEOUT: Code.MESSAGE_NOT_FOUND,
}


class Refusal(Exception):
    """Fails a call with a status. The text describes the error and the remedy."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.status = Status(code=code, message=text)


def validate_name(check: Callable[[str], str], name: str, code: Code) -> None:
    """Raise `Refusal` with `code` if `check` rejects the name."""
    try:
        check(name)
    except BadName as error:
        raise Refusal(code, str(error)) from None


def status_of(response: Command) -> Status:
    """Return the status that corresponds to a remoting response."""
    if response.code == ResponseCode.SUCCESS:
        return OK
    code = _CODES.get(response.code, Code.BAD_REQUEST)
    # The Java client's exception has no code, so programs look for this name in its text.
    name = f"{code.name}: " if code is Code.INVALID_RECEIPT_HANDLE else ""
    return Status(code=code, message=name + response.remark)


def common(statuses: Sequence[Status]) -> Status:
    """Return the overall status of a call, given the statuses of its entries."""
    if len(statuses) == 1:
        return statuses[0]
    different = {status.code: status for status in statuses}
    if len(different) == 1:
        return next(iter(different.values()))
    return Status(code=Code.MULTIPLE_RESULTS, message="see the status of each entry")
