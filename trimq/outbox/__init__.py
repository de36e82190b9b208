"""A transactional outbox: messages are sent if and only if a database transaction commits, and are stored once.

    from trimq import outbox

    with db:  # your transaction
        db.execute("insert into orders values (42)")
        outbox.put(db, trimq.Message.of("orders", {"id": 42, "amount": 30}))

    async with trimq.connect() as mq, outbox.open_relay(mq, "shop.db") as relay:
        await relay.drain()  # a service would stay in this block, and the relay would send new rows too

`put` writes a row to your database inside your transaction, so the data and its message commit together, without a half
message or a check. A *relay*, in this process or another, then sends the rows. SQLite and PostgreSQL are supported.
`put` accepts a connection from `sqlite3`, psycopg or Django, and `put_async` one from psycopg, aiosqlite, asyncpg or
SQLAlchemy.

**Ordering.** Rows keep their order within a queue, so messages with the same `order_key` stay in order. A row that the
broker permanently rejects (too large, not permitted) is marked with its error and does not block the others. `failed`
lists such rows.

**Deduplication.** A relay may crash or restart, and two relays may share a database: each message is stored once. With
RocketMQ's brokers, a crash can store a batch twice. After a restore of the database, some rows may be stored again.
"""

from trimq.outbox.relay import Relay, open_relay
from trimq.outbox.tables import FailedRow, create, failed, forget, pending, put, put_async

__all__ = ["FailedRow", "Relay", "create", "failed", "forget", "open_relay", "pending", "put", "put_async"]
