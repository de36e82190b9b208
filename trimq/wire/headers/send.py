"""Headers for sending: send (10, 310, 320), atomic send (9021), send back (36) and reply push (326).

One class covers both spellings of the send header: V1 uses long names, and V2 the letters a to n. Fields without a
letter are trimq extensions, spelled the same in both. They include the producer's sequence (`pid pe ps pf`), `again`
for a resend after an unknown outcome, and `fwd` and `fwdFrom` on a request that a replica forwarded.

An atomic send (a trimq extension) holds messages for several topics of one replica group, which are stored as one log
entry. A reply push delivers a reply from the broker to the waiting client.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Self, cast

import msgspec

from trimq.errors import ProtocolError
from trimq.wire.headers.base import I32, I64, Header

__all__ = [
    "AtomicHeader",
    "OnceHeader",
    "PushReplyHeader",
    "SendBackHeader",
    "SendBackResponse",
    "SendHeader",
    "SendHeaderV2",
    "SendResponse",
    "Sequence",
]


Sequence = tuple[int, int, int, int]
"""A producer's (id, epoch, first sequence, floor)."""

_SHORT_NAMES: Final = {
    "producer_group": "a",
    "topic": "b",
    "default_topic": "c",
    "default_topic_queue_nums": "d",
    "queue_id": "e",
    "sys_flag": "f",
    "born_timestamp": "g",
    "flag": "h",
    "properties": "i",
    "reconsume_times": "j",
    "unit_mode": "k",
    "max_reconsume_times": "l",
    "batch": "m",
    "broker_name": "n",
}

_U64_MAX: Final = 2**64 - 1


def _sequence(header: SendHeader | AtomicHeader | OnceHeader) -> Sequence | None:
    """Return the producer's sequence, or None if the send is not numbered. Raises `ProtocolError` if malformed."""
    if not header.pid:
        return None
    try:
        pid = int(header.pid, 16)
    except ValueError:
        pid = -1
    if not 0 <= pid <= _U64_MAX or header.pe < 0 or header.ps < 0 or not 0 <= header.pf <= header.ps:
        raise ProtocolError(
            f"{type(header).__name__}: bad sequence pid={header.pid!r:.40} pe={header.pe} ps={header.ps} pf={header.pf}"
        )
    return pid, header.pe, header.ps, header.pf


class SendHeader(Header, frozen=True, kw_only=True):
    """The header of a send. `to_ext` writes the long names, `to_short_ext` the letters."""

    quiet = frozenset({"pe", "ps", "pf", "again", "fwd", "new_id"})

    producer_group: str
    topic: str
    default_topic: str = "TBW102"
    default_topic_queue_nums: I32 = 4
    queue_id: I32
    """If negative, the broker chooses the queue."""
    sys_flag: I32
    born_timestamp: I64
    flag: I32 = 0
    properties: str = ""
    reconsume_times: I32 = 0
    unit_mode: bool = False
    max_reconsume_times: I32 | None = None
    batch: bool = False
    broker_name: str = msgspec.field(name="bname", default="")
    pid: str = ""
    """trimq extension: 16 hex digits, random per producer; empty for a send without a sequence."""
    pe: I32 = -1
    ps: I64 = -1
    pf: I64 = -1
    again: bool = False
    fwd: bool = False
    fwd_from: str = ""
    new_id: bool = False
    """trimq extension: this client gives every send a new unique id, so a send with a known id is a retry."""
    key_owner: str = ""
    """trimq extension, for code 10: the replica group that has the key's queue, to which the send is forwarded."""
    payer: str = ""
    """trimq extension, from an admin: the account for which the topic counts, if this send creates it."""

    @classmethod
    def from_ext(cls, ext: Mapping[str, object]) -> Self:
        """Decode either spelling, which is detected from the field names."""
        if cls is SendHeader and "topic" not in ext and "b" in ext:
            return cast(Self, SendHeaderV2.from_ext(ext))
        return super().from_ext(ext)

    def to_short_ext(self) -> dict[str, str]:
        """Return the fields as strings under their V2 letters, for codes 310 and 320."""
        ext = self.to_ext()
        return {_LETTERS.get(key, key): value for key, value in ext.items()}

    sequence = property(_sequence)


def _short(cls: type[SendHeader]) -> type[SendHeader]:
    fields: list[Any] = []  # Any: defstruct takes a union of tuple shapes
    for f in msgspec.structs.fields(cls):
        name = _SHORT_NAMES.get(f.name, f.encode_name)
        fields.append((f.name, f.type, msgspec.field(name=name, default=f.default)))
    made = msgspec.defstruct("SendHeaderV2", fields, bases=(cls,), module=__name__, frozen=True, gc=False, kw_only=True)
    return cast("type[SendHeader]", made)


SendHeaderV2: Final = _short(SendHeader)
"""A `SendHeader` that is decoded from and encoded to the V2 letters."""

_LETTERS: Final = dict(zip(SendHeader.__struct_encode_fields__, SendHeaderV2.__struct_encode_fields__, strict=True))


class SendResponse(Header, frozen=True, kw_only=True):
    """The response to a send, for codes 0, 10, 11 and 12."""

    quiet = frozenset({"dup"})

    msg_id: str = ""
    """The offset id of the stored message. For a batch, the comma-separated ids of its messages."""
    queue_id: I32 = 0
    queue_offset: I64 = -1
    """For a batch, the offset of the first message."""
    transaction_id: str = ""
    batch_uniq_id: str = ""
    recall_handle: str = ""
    """For a timed message, the handle with which code 370 cancels it."""
    dup: bool = False
    """trimq extension: the send was a duplicate, so nothing was stored and this is the original response."""
    region: str = msgspec.field(name="MSG_REGION", default="DefaultRegion")
    trace_on: bool = msgspec.field(name="TRACE_ON", default=True)


class SendBackHeader(Header, frozen=True, kw_only=True):
    """Code 36: a consumer failed to process a message. Old C++ clients send only the first three fields."""

    quiet = frozenset({"attempt", "request_id", "delay_ms", "queue_topic", "queue_id", "queue_offset"})

    offset: I64
    """The message's log position."""
    group: str
    delay_level: I32
    """The delay level. Negative dead-letters the message, and 0 derives the level from the number of retries."""
    origin_msg_id: str = ""
    origin_topic: str = ""
    unit_mode: bool = False
    max_reconsume_times: I32 | None = None
    bname: str = ""
    attempt: I32 = -1
    """trimq extension: the attempt that failed, from a consumer that retries in place. Exact for a dead letter."""
    reason: str = ""
    """trimq extension: the failure reason, stored with a dead letter."""
    error_type: str = ""
    """trimq extension: the class of the handler's exception, stored with a dead letter."""
    traceback: str = ""
    """trimq extension: its traceback, stored with a dead letter."""
    handle: str = ""
    """trimq extension: the handle of a popped message, whose lease ends in the same entry. `attempt` is then exact."""
    handle_topic: str = ""
    """The topic under which that message would be acknowledged."""
    request_id: I64 = 0
    """trimq extension: a random number, by which the broker recognises a repeat of a request without a handle."""
    delay_ms: I64 = -1
    """trimq extension: the exact delay, which `delay_level` rounds up."""
    queue_topic: str = ""
    """trimq extension: with the next two, finds a pulled message that has been rewritten at another position."""
    queue_id: I32 = 0
    queue_offset: I64 = 0


class SendBackResponse(Header, frozen=True, kw_only=True):
    """A trimq extension of the response to code 36."""

    acknowledged: bool = False
    """Whether the lease of `handle` has ended, so that no acknowledgement need follow."""
    stamp: str = ""
    """Set if a failure could lose the copy. See `trimq.wire.body.holds.Stamps`."""
    position: I64 = 0
    """With a stamp, the copy's position in the log, or a later one."""


class AtomicHeader(Header, frozen=True, kw_only=True):
    """Code 9021. The messages are in the body (`trimq.wire.body.atomic`), and are numbered as in a send."""

    quiet = frozenset({"pe", "ps", "pf", "again"})

    producer_group: str = ""
    born_timestamp: I64
    bname: str = ""
    default_topic: str = "TBW102"
    pid: str = ""
    pe: I32 = -1
    ps: I64 = -1
    """The sequence number of the first message. The others are consecutive."""
    pf: I64 = -1
    again: bool = False

    sequence = property(_sequence)


class OnceHeader(Header, frozen=True, kw_only=True):
    """Code 9099. The body is that of an atomic send."""

    quiet = frozenset({"look_up", "pe", "ps", "pf"})

    producer_group: str = ""
    born_timestamp: I64
    key: str
    placement: I64
    """The checksum of the placement by which the key has selected the first message's queue."""
    bodies: str = ""
    """Their digest (`digest_of_bodies`) if any is compressed, because a broker does not decompress."""
    default_topic: str = "TBW102"
    look_up: bool = False
    """Store nothing, and return the receipt of the message with the first one's id, if there is one."""
    pid: str = ""
    """With the next three, a sequence for a single message. A look-up finds it by that even after it has expired."""
    pe: I32 = -1
    ps: I64 = -1
    pf: I64 = -1

    sequence = property(_sequence)


class PushReplyHeader(SendHeader, frozen=True, kw_only=True):
    """Code 326, broker to client: the header with which a reply was sent (324, 325), plus its origin."""

    born_host: str = ""
    """`ip:port` of the replier."""
    store_host: str = ""
    """`ip:port` of the broker."""
    store_timestamp: I64 = 0
