"""EndTransaction and RecallMessage: the gRPC calls with which a producer commits or withdraws a sent message.

Clients send a recall to their configured endpoint, and the Rust client ends transactions there too. A transaction id
therefore names its replica group, as a recall handle does: any other server relays the request to that group. The id
also holds the position of the half message, so it is valid at every replica and after a failover.
"""

from __future__ import annotations

import re
from typing import Final

from trimq.grpc import rocketmq_pb2 as pb
from trimq.grpc.calls import CallKind, Exchange, Steps
from trimq.grpc.relay import relayed
from trimq.grpc.status import OK, Code, Refusal, status_of
from trimq.message.sysflag import TRANSACTION_COMMIT, TRANSACTION_ROLLBACK
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.transaction import EndTransactionHeader, RecallHeader, RecallResponse, read_handle

__all__ = ["Decisions", "transaction_id"]


_ID: Final = re.compile(r"([0-9]{1,18})-([0-9]{1,18})@(.+)")


def transaction_id(broker: str, queue_offset: int, position: int) -> str:
    """Return a transaction id, which encodes the location of the half message."""
    return f"{queue_offset}-{position}@{broker}"


class Decisions:
    """Serves both calls at a replica of the group `broker`, or at a name server if `broker` is None."""

    def __init__(self, broker: str | None = None) -> None:
        self._broker = broker
        self.kinds = {
            "EndTransaction": CallKind(pb.EndTransactionRequest, pb.EndTransactionResponse, self._end_transaction),
            "RecallMessage": CallKind(pb.RecallMessageRequest, pb.RecallMessageResponse, self._recall),
        }

    def _end_transaction(self, exchange: Exchange, request: pb.EndTransactionRequest) -> Steps:
        if request.resolution == pb.TRANSACTION_RESOLUTION_UNSPECIFIED:  # Go's and Rust's word for "unknown"
            return pb.EndTransactionResponse(status=OK)
        decided = {pb.COMMIT: TRANSACTION_COMMIT, pb.ROLLBACK: TRANSACTION_ROLLBACK}.get(request.resolution)
        if decided is None:
            raise Refusal(Code.BAD_REQUEST, "the transaction resolution must be COMMIT or ROLLBACK")
        found = _ID.fullmatch(request.transaction_id)
        if found is None:
            raise Refusal(Code.INVALID_TRANSACTION_ID, "invalid transaction id: use the one from the send response")
        offset, position, broker = found.groups()
        header = EndTransactionHeader(
            producer_group=request.topic.name,
            tran_state_table_offset=int(offset),
            commit_log_offset=int(position),
            commit_or_rollback=decided,
            from_transaction_check=request.source == pb.SOURCE_SERVER_CHECK,
            msg_id=request.message_id,
            transaction_id=request.message_id,
            topic=request.topic.name,
            bname=broker,
        )
        command = Command(code=RequestCode.END_TRANSACTION, ext=header.to_ext())
        (response,) = yield [self._addressed(exchange, command, request.topic.name, broker)]
        return pb.EndTransactionResponse(status=status_of(response))

    def _recall(self, exchange: Exchange, request: pb.RecallMessageRequest) -> Steps:
        try:
            _, broker, _, _ = read_handle(request.recall_handle)
        except ValueError:
            raise Refusal(Code.BAD_REQUEST, "invalid recall handle: use the one from the send response") from None
        header = RecallHeader(topic=request.topic.name, recall_handle=request.recall_handle, bname=broker)
        command = Command(code=RequestCode.RECALL_MESSAGE, ext=header.to_ext())
        (response,) = yield [self._addressed(exchange, command, request.topic.name, broker)]
        if response.code != ResponseCode.SUCCESS:
            return pb.RecallMessageResponse(status=status_of(response))
        return pb.RecallMessageResponse(
            status=status_of(response), message_id=RecallResponse.from_ext(response.ext).msg_id
        )

    def _addressed(self, exchange: Exchange, command: Command, topic: str, broker: str) -> Command:
        return command if broker == self._broker else relayed(exchange, command, topic, broker)
