"""The relay's record of what it sends. Each function that takes a connection runs inside one transaction.

Such a function may be repeated after it was committed, or run long after its arguments were read. So it first checks
that its batch or rows are still as the relay saw them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from trimq.client.model import Message, Queue
from trimq.message.names import LOGICAL_GROUP
from trimq.outbox.database import Connection, run
from trimq.outbox.tables import decode_message

__all__ = [
    "BATCH_ROWS",
    "Batch",
    "Row",
    "assign",
    "begin_keyed",
    "end_rows",
    "open_rows",
    "recover",
    "refused",
    "sequence_of",
    "settle",
    "stream_of",
    "unsettled",
]

BATCH_ROWS: Final = 128
SEQUENCE_MAX: Final = 1 << 62
"""Past this sequence, the outbox starts over with a new producer id."""


@dataclass(frozen=True, slots=True)
class Row:
    number: int
    message: Message
    alone: bool
    """Whether it has been in a refused batch or, with an idempotency key, may have been sent."""


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch as recorded in the database. Every retry sends it unchanged."""

    number: int
    queue: Queue
    first: int
    rows: tuple[Row, ...]
    pid: str
    previous_end: int
    """The sequence after the stream's last batch that the database records as stored."""
    restored: bool
    """True if it has rows from a restored database, which may have been sent since the backup was made."""

    @property
    def identified(self) -> bool:
        """Whether the sequence identifies the messages. False for a batch left by an older relay."""
        return self.first == self.previous_end + _gap(self.rows)


def stream_of(queue: Queue) -> str:
    """Return the name of the stream in which this queue's sequences are counted."""
    return f"{queue.group}/{queue.topic}/{queue.id}" if queue.group == LOGICAL_GROUP else queue.group


def _gap(rows: Sequence[Row]) -> int:
    """Return the number of sequences to skip before these rows: a 40-bit hash of their ids, never 0."""
    ids = json.dumps([(row.message.topic, row.message.id) for row in rows])
    return 1 + int.from_bytes(hashlib.blake2b(ids.encode(), digest_size=5).digest())


def _state(db: Connection) -> dict[str, str]:
    return dict(run(db, "SELECT name, value FROM trimq_outbox_state").fetchall())


def _set_state(db: Connection, name: str, value: object) -> None:
    run(
        db,
        "INSERT INTO trimq_outbox_state VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value",
        *(name, str(value)),
    )


def _batch(state: dict[str, str], number: int, queue: Queue, first: int, rows: Sequence[Row]) -> Batch:
    previous_end = int(state.get(f"next:{stream_of(queue)}", 0))
    restored = any(row.number <= int(state.get("restored", 0)) for row in rows)
    pid = state["pid"]
    if queue.group == LOGICAL_GROUP:  # one replica group may own several streams
        pid = hashlib.blake2b(f"{pid} {stream_of(queue)}".encode(), digest_size=8).hexdigest()
    return Batch(number, queue, first, tuple(rows), pid, previous_end, restored)


def _rows(cursor: Any) -> list[Row]:
    return [
        Row(number, decode_message(topic, bytes(body), fields), bool(alone))
        for number, topic, body, fields, alone in cursor.fetchall()
    ]


def open_rows(db: Connection, skipped_topics: Sequence[str]) -> list[Row]:
    skip = f" AND topic NOT IN ({','.join('?' * len(skipped_topics))})" if skipped_topics else ""
    return _rows(
        run(
            db,
            "SELECT number, topic, body, fields, alone FROM trimq_outbox"  # noqa: S608
            f" WHERE batch IS NULL AND error IS NULL{skip} ORDER BY number LIMIT ?",
            *skipped_topics,
            BATCH_ROWS,
        )
    )


def unsettled(db: Connection) -> list[Batch]:
    found: list[Batch] = []
    for number, group, topic, queue, first in run(
        db, "SELECT number, replica_group, topic, queue, first FROM trimq_outbox_batch ORDER BY number"
    ).fetchall():
        rows = _rows(
            run(
                db,
                "SELECT number, topic, body, fields, alone FROM trimq_outbox WHERE batch = ? ORDER BY number",
                number,
            )
        )
        found.append(_batch(_state(db), number, Queue(topic, group, queue), first, rows))
    return found


def _are_next(db: Connection, rows: Sequence[Row]) -> bool:
    """Return whether these rows of one topic are still free, and would overtake none that another relay has taken."""
    marks = ",".join("?" * len(rows))
    free = run(
        db,
        f"SELECT fields FROM trimq_outbox WHERE (number IN ({marks}) OR (number < ? AND topic = ?))"  # noqa: S608
        " AND number <= ? AND batch IS NULL AND error IS NULL ORDER BY number",  # the bound ends the index scan
        *(row.number for row in rows),
        *(rows[0].number, rows[0].message.topic, max(row.number for row in rows)),
    ).fetchall()
    (open_batches,) = run(db, "SELECT count(*) FROM trimq_outbox_batch").fetchone()
    return not open_batches and [json.loads(fields)["id"] for (fields,) in free] == [row.message.id for row in rows]


def assign(db: Connection, queue: Queue, rows: Sequence[Row], new_pid: str) -> Batch | None:
    """Record the next batch. Return None if another relay got there first, or a restore has replaced the rows."""
    if not _are_next(db, rows):
        return None
    marks, numbers = ",".join("?" * len(rows)), [row.number for row in rows]
    state, name = _state(db), f"next:{stream_of(queue)}"
    if "pid" not in state or int(state.get(name, 0)) > SEQUENCE_MAX:
        run(db, "DELETE FROM trimq_outbox_state WHERE name LIKE ?", "next:%")
        _set_state(db, "pid", new_pid)
        state = _state(db)
    first = int(state.get(name, 0)) + _gap(rows)
    run(
        db,
        "INSERT INTO trimq_outbox_batch (replica_group, topic, queue, first, size) VALUES (?, ?, ?, ?, ?)",
        *(queue.group, queue.topic, queue.id, first, len(rows)),
    )
    (batch,) = run(db, "SELECT max(number) FROM trimq_outbox_batch").fetchone()
    run(db, f"UPDATE trimq_outbox SET batch = ? WHERE number IN ({marks})", batch, *numbers)  # noqa: S608
    return _batch(state, batch, queue, first, rows)


def _close(db: Connection, batch: Batch) -> bool:
    """Delete a batch's record. Return False if another relay has already closed it, or a restore has removed it."""
    cursor = run(db, "DELETE FROM trimq_outbox_batch WHERE number = ? AND first = ?", batch.number, batch.first)
    return bool(cursor.rowcount)


def settle(db: Connection, batch: Batch) -> None:
    """Delete the rows of a stored batch, and advance its stream's sequence."""
    if _close(db, batch):
        _set_state(db, f"next:{stream_of(batch.queue)}", batch.first + len(batch.rows))
        run(db, "DELETE FROM trimq_outbox WHERE batch = ?", batch.number)


def begin_keyed(db: Connection, rows: Sequence[Row], new_id: str) -> str | None:
    """Record that these rows may have been sent, and return the id for `sequence_of`. None is as for `assign`."""
    if not _are_next(db, rows):
        return None
    marks = ",".join("?" * len(rows))
    run(db, f"UPDATE trimq_outbox SET alone = 1 WHERE number IN ({marks})", *(row.number for row in rows))  # noqa: S608
    if "keyed" not in _state(db):
        _set_state(db, "keyed", new_id)
    return _state(db)["keyed"]


def sequence_of(outbox_id: str, row: Row) -> dict[str, str]:
    """Return the sequence of a row with an idempotency key, which a broker remembers until the next of its producer.

    Such rows are sent concurrently, so the outbox acts as `BATCH_ROWS` producers. The row's number is the epoch, which
    replaces the previous row. The sequence is a hash of its id, because a restored database uses numbers again.
    """
    pid = hashlib.blake2b(f"{outbox_id} {row.number % BATCH_ROWS}".encode(), digest_size=8).hexdigest()
    first = str(_gap([row]))
    return {"pid": pid, "pe": str(row.number // BATCH_ROWS % 2**31), "ps": first, "pf": first}


def end_rows(db: Connection, ended: Sequence[tuple[Row, str | None]]) -> None:
    """Delete the rows that were stored, and record the errors of the others. A restore may have replaced them."""
    for row, error in ended:
        stored = run(db, "SELECT fields FROM trimq_outbox WHERE number = ?", row.number).fetchone()
        if stored is None or json.loads(stored[0])["id"] != row.message.id:
            continue
        if error is None:
            run(db, "DELETE FROM trimq_outbox WHERE number = ?", row.number)
        else:
            run(db, "UPDATE trimq_outbox SET error = ? WHERE number = ?", error, row.number)


def refused(db: Connection, batch: Batch, error: str | None) -> None:
    """Close a rejected batch. Record `error` for its single row, or have its rows retried singly."""
    if _close(db, batch):
        run(db, "UPDATE trimq_outbox SET batch = NULL, alone = 1, error = ? WHERE batch = ?", error, batch.number)


def recover(db: Connection, batch: Batch, new_pid: str) -> bool:
    """Release a batch whose sequence the broker has passed, and mark all pending rows as possibly sent.

    Return False if the batch is already closed, which means that another relay advanced the sequence.
    """
    if not _close(db, batch):
        return False
    run(db, "UPDATE trimq_outbox SET batch = NULL WHERE batch = ?", batch.number)
    (last,) = run(db, "SELECT coalesce(max(number), 0) FROM trimq_outbox").fetchone()
    _set_state(db, "restored", last)
    _set_state(db, "pid", new_pid)
    return True
