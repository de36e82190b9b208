"""Value types for queues and stored messages."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Self

from trimq.message import properties as props
from trimq.message.compression import MAX_EXPANDED_BYTES, decompress
from trimq.message.ids import host_text, offset_message_id
from trimq.message.record import Buffer, Record, unpack_records

__all__ = ["MessageExt", "MessageQueue", "decode_messages"]


class MessageQueue(NamedTuple):
    """One queue of a topic in one replica group.

    Queues sort by topic, broker name and queue id. Queue allocation uses this order, so all members of a consumer group
    must agree on it.
    """

    topic: str
    broker_name: str
    queue_id: int


@dataclass(frozen=True, kw_only=True)
class MessageExt:
    """A stored message with its metadata, like Java's MessageExt. The body is already decompressed."""

    topic: str
    queue_id: int
    queue_offset: int
    position: int
    """The message's position in its replica group's log."""
    body: bytes
    properties: dict[str, str]
    flag: int
    sys_flag: int
    born_ms: int
    """The time at which the producer created the message, by its own clock, in milliseconds since the epoch."""
    born_host: bytes
    store_ms: int
    """The time at which the broker stored the message, by its own clock, in milliseconds since the epoch."""
    store_host: bytes
    reconsume_times: int
    prepared_offset: int
    stored_bytes: int
    """The size of the stored record, in bytes."""

    @classmethod
    def from_record(cls, record: Record, max_body: int = MAX_EXPANDED_BYTES) -> Self:
        """Create a message from a record, decompressing its body.

        Raises `RecordError` if a compressed body is corrupt or expands to more than `max_body` bytes.
        """
        return cls(
            topic=record.topic.decode("utf-8", "replace"),
            queue_id=record.queue_id,
            queue_offset=record.queue_offset,
            position=record.position,
            body=decompress(record.body, record.sys_flag, max_body),
            properties=props.parse(record.properties),
            flag=record.flag,
            sys_flag=record.sys_flag,
            born_ms=record.born_ms,
            born_host=record.born_host,
            store_ms=record.store_ms,
            store_host=record.store_host,
            reconsume_times=record.reconsume_times,
            prepared_offset=record.prepared_offset,
            stored_bytes=record.size,
        )

    @cached_property
    def offset_message_id(self) -> str:
        """The id that encodes the message's location: its store host and log position."""
        return offset_message_id(self.store_host, self.position)

    @property
    def message_id(self) -> str:
        """The unique id assigned by the producer, or the offset id if it assigned none."""
        return self.properties.get(props.UNIQ_KEY) or self.offset_message_id

    @property
    def tag(self) -> str | None:
        return self.properties.get(props.TAGS)

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple(word for word in self.properties.get(props.KEYS, "").split(" ") if word)

    @property
    def born_address(self) -> str:
        return host_text(self.born_host)

    @property
    def store_address(self) -> str:
        return host_text(self.store_host)


def decode_messages(body: Buffer, max_body: int = MAX_EXPANDED_BYTES) -> list[MessageExt]:
    """Decode the messages in the body of a pull, query or view response.

    Raises `RecordError` if a record is corrupt, or a compressed body expands to more than `max_body` bytes.
    """
    return [MessageExt.from_record(record, max_body) for record in unpack_records(body)]
