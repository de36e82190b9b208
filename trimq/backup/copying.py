"""Stored messages into a queue of another cluster, in their order, and where each of them is there.

Nobody else writes to that queue, so its end says how much of a copy is there: an interrupted one goes on from it, and
what is found there is compared with what should be.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

import anyio

import trimq
from trimq.client.options import ProducerOptions
from trimq.errors import BadRequest, NotStored, SendUnknown, TrimqError
from trimq.message.compression import decompress
from trimq.message.ids import offset_message_id
from trimq.message.properties import DELAYS, MARKS, append, get
from trimq.message.record import Record, unpack_records
from trimq.message.sysflag import COMPRESSED

__all__ = ["OPTIONS", "Copy", "contents", "ids_from", "unique_id"]

OPTIONS = ProducerOptions("TRIMQ_COPY", max_in_flight=8192)
"""Of the producer that sends them."""
PATIENCE_S = 600.0
"""For so long the other cluster may take nothing."""
_JOURNEY = frozenset({*MARKS, *DELAYS, b"TRAN_MSG", b"__CRC32#"})
"""Properties that were of a message's way into its queue: sent with them, it would wait, or be half, once more."""


def unique_id(record: Record) -> str:
    """The id that its producer gave it, else that of its place."""
    found = get(record.properties, b"UNIQ_KEY")
    return found.decode("utf-8", "replace") if found else offset_message_id(record.store_host, record.position)


def contents(record: Record) -> tuple[bytes, bytes, int]:
    """What a copy has to have in common with its original: body, properties, flag."""
    body = decompress(record.body, record.sys_flag) if record.sys_flag & COMPRESSED else bytes(record.body)
    own = [item for item in record.properties.split(b"\x02") if item.partition(b"\x01")[0] not in _JOURNEY]
    return body, b"\x02".join(own), record.flag


def _postponed(message: trimq.Message, properties: bytes, record: Record) -> tuple[trimq.Message, bytes]:
    """A timed message keeps its time; one with a delay level waits for that level anew."""
    if due := get(record.properties, b"TIMER_OUT_MS"):
        at = datetime.fromtimestamp(int(due) / 1000, UTC)
        return replace(message, at=at), append(properties, b"TIMER_DELIVER_MS", due)
    level = record.queue_id + 1
    return replace(message, delay_level=level), append(properties, b"DELAY", b"%d" % level)


class Copy:
    """The way into one queue."""

    def __init__(self, producer: trimq.Producer, queue: trimq.Queue) -> None:
        self._producer = producer
        self.queue = queue

    async def put(self, records: Sequence[Record], *, delayed: bool = False) -> list[int]:
        """Store them and return their offsets; `delayed`: they have not been delivered yet, and wait there too.

        Raises `BadRequest` for the first that was refused, `SendUnknown` when the time was over before all were taken.
        """
        messages = []
        for record in records:
            body, properties, flag = contents(record)
            message = trimq.Message(topic=self.queue.topic, body=body, flag=flag, id=unique_id(record))
            if delayed:
                message, properties = _postponed(message, properties, record)
            messages.append((message, properties.decode("utf-8", "replace"), self.queue))
        sent: list[trimq.Receipt | TrimqError] = [SendUnknown("no answer before the deadline")] * len(records)
        with anyio.move_on_after(PATIENCE_S):
            sent = await self._producer.send_stored(messages)
        for number, (receipt, record) in enumerate(zip(sent, records, strict=True)):
            if isinstance(receipt, TrimqError):
                if all(isinstance(each, NotStored | SendUnknown) for each in sent[number:]):  # the copy has no hole
                    raise SendUnknown(
                        f"{self.queue} takes nothing: {receipt.message}",
                        id=unique_id(record),
                        advice="run the command again when that cluster works: it goes on where it stopped",
                    ) from receipt
                raise BadRequest(
                    f"{self.queue} does not take the message {unique_id(record)}: {receipt.message}",
                    advice="see the reason; delete the topic there before you begin again",
                ) from receipt
        return [receipt.offset for receipt in sent if isinstance(receipt, trimq.Receipt)]


async def ids_from(there: trimq.PullConsumer, target: trimq.Queue, at: int) -> dict[str, list[int]]:
    """What the destination has from an offset on: unique id → offsets."""
    found: dict[str, list[int]] = {}
    _, end = await there.bounds(target)
    while at < end:
        got = await there.read_stored(target, at, max=4096, wait=0)
        for record in unpack_records(got.body, check_body=False):
            found.setdefault(unique_id(record), []).append(record.queue_offset)
        if got.next_offset <= at:
            break
        at = got.next_offset
    return found
