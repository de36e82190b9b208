"""A transactional outbox: messages are sent if and only if a database transaction commits, and are stored once.

    from trimq import outbox

    with sqlite3.connect("shop.db") as db:                  # your transaction
        db.execute("INSERT INTO orders ...")
        outbox.put(db, trimq.Message(topic="orders", body=b"..."))

    async with trimq.connect(...) as mq, outbox.open_relay(mq, "shop.db") as relay:
        ...                                                 # sends existing and new rows

`put` writes a row to your database inside your transaction, so the data and its message commit together, without a half
message or a check. A *relay*, in this process or another, then sends the rows. SQLite and PostgreSQL are supported.
`put` accepts a connection from `sqlite3`, psycopg or Django, and `put_async` one from psycopg, aiosqlite, asyncpg or
SQLAlchemy.

**Ordering.** Rows keep their order within a queue, so messages with the same `order_key` stay in order. A row that the
broker permanently rejects (too large, not permitted) is marked with its error and does not block the others. `failed`
lists such rows.

**Deduplication.** Before a batch is first sent, its rows, queue and producer sequence are committed to the database. A
restarted relay resends exactly that batch, and the broker deduplicates it (docs/internals/protocol.md, section 5).
Two relays on one database are safe, because they resend each other's batches. RocketMQ's brokers ignore
sequences, so with them a crash can store a batch twice.

**Restores.** A restored backup or a promoted standby rewinds the database, including its sequences. Each batch
therefore skips a number of sequences that is a hash of its message ids, so that a "duplicate" response can only refer
to those ids. A broker that is ahead of the database reveals the restore. The relay then takes a new producer id, and
has the broker look up the id of every pending row before storing it.

**Logical queues.** Sequences are counted per replica group, or per queue on a topic with logical queues. Such a queue
may have moved since a batch was stored, so the ids of the first batch for each mapping item are also looked up in the
queue's earlier replica groups.

**Locking.** The same statements serve SQLite and PostgreSQL. Relays exclude each other with SQLite's write lock, or
with a PostgreSQL advisory lock, which does not block `put`. No lock is held while a batch is sent.
"""

from trimq.outbox.relay import Relay, open_relay
from trimq.outbox.tables import FailedRow, create, failed, forget, pending, put, put_async

__all__ = ["FailedRow", "Relay", "create", "failed", "forget", "open_relay", "pending", "put", "put_async"]
