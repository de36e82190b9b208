"""Headers of transactions (37, 39, 323) and of timed messages (370, 9020).

A producer ends a half message (37); a broker asks the producer for its outcome (39); an operator has a half message
checked again after the broker gave it up (323). A timed message can be cancelled (370, RocketMQ 5.3.2), and those that
are not due yet can be listed (9020, a trimq extension).
"""

from __future__ import annotations

import base64

from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "CheckTransactionHeader",
    "EndTransactionHeader",
    "ListTimersHeader",
    "ListTimersResponse",
    "RecallHeader",
    "RecallResponse",
    "ResumeCheckHeader",
    "make_handle",
    "read_handle",
]


def make_handle(topic: str, broker_name: str, due_ms: int, unique: str) -> str:
    """RocketMQ's recall handle: what a client gives back to cancel the message (code 370)."""
    return base64.urlsafe_b64encode(f"v1 {topic} {broker_name} {due_ms} {unique}".encode()).decode()


def read_handle(text: str) -> tuple[str, str, int, str]:
    """(topic, brokerName, due time, unique id). Raises `ValueError`."""
    parts = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)).decode().split(" ")
    if len(parts) != 5 or parts[0] != "v1":
        raise ValueError("it has not five parts, the first being v1")
    return parts[1], parts[2], int(parts[3]), parts[4]


class RecallHeader(Header, frozen=True, kw_only=True):
    """Code 370: do not deliver a timed message. The handle came with the answer to its send."""

    producer_group: str = ""
    topic: str
    recall_handle: str
    bname: str = ""


class RecallResponse(Header, frozen=True, kw_only=True):
    msg_id: str = ""
    """The unique id of the message that was recalled."""


class ListTimersHeader(Header, frozen=True, kw_only=True):
    """Code 9020 (trimq extension): timed messages that wait, slot by slot of the wheel, the far ones last."""

    topic: str = ""
    """Only messages of this topic; empty: of all."""
    max_num: I32 = 256
    after: str = ""
    """`next` of the answer before; empty: from the beginning."""
    key: str = ""
    """Only messages with this key or unique id, in one page: of any topic. Senders get only their due times."""
    bname: str = ""


class ListTimersResponse(Header, frozen=True, kw_only=True):
    next: str = ""
    """Ask again with this; empty: that was all."""


class EndTransactionHeader(Header, frozen=True, kw_only=True):
    """Code 37. Java and C++ send it oneway; ours waits for the answer, which says where the message lies."""

    producer_group: str
    tran_state_table_offset: I64
    """Offset of the half message in its queue."""
    commit_log_offset: I64
    """Its position in the log, taken from its offset id."""
    commit_or_rollback: I32
    """8 commit, 12 rollback, 0 unknown."""
    from_transaction_check: bool = False
    msg_id: str = ""
    transaction_id: str = ""
    topic: str = ""
    bname: str = ""


class CheckTransactionHeader(Header, frozen=True, kw_only=True):
    """Code 39, broker to a producer, oneway; the body is the half message as it would be delivered."""

    topic: str = ""
    tran_state_table_offset: I64
    commit_log_offset: I64
    msg_id: str = ""
    transaction_id: str = ""
    offset_msg_id: str = ""
    bname: str = ""


class ResumeCheckHeader(Header, frozen=True, kw_only=True):
    """Code 323: a half message that was given up is checked again."""

    topic: str = ""
    msg_id: str
    """Its offset id."""
