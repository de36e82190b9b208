"""Transactional messages: a commit, a rollback, and a broker's check of an undecided transaction.

trimq standalone                     # in another terminal
python examples/transaction.py [NAMESRV]

Prints:

    booked A
    B was not booked: out of stock
    C: simulating a crash before the commit...
    checked C: committed
    seen: A, C
"""

import os
import sqlite3
import sys

import trio

import trimq


async def main() -> None:
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    sent_ids: set[str] = set()
    books = sqlite3.connect(":memory:")
    books.execute("CREATE TABLE booked (message_id TEXT PRIMARY KEY, name TEXT)")

    async def check(message: trimq.Received) -> trimq.Outcome:
        """Resolve an undecided transaction for the broker, by looking it up in the database.

        This is the only producer. With several, return UNKNOWN while another may still be booking.
        """
        row = books.execute("SELECT name FROM booked WHERE message_id = ?", (message.id,)).fetchone()
        outcome = trimq.Outcome.COMMIT if row else trimq.Outcome.ROLLBACK
        print(f"checked {message.body.decode()}: {'committed' if row else 'rolled back'}")
        return outcome

    def book(tx: trimq.Transaction, name: str) -> None:
        if name == "B":
            raise RuntimeError("out of stock")
        with books:
            books.execute("INSERT INTO booked VALUES (?, ?)", (tx.id, name))

    async with trimq.connect(address) as mq, mq.producer("booker", check=check) as producer:
        for name in ("A", "B", "C"):
            try:
                async with producer.transaction(trimq.Message(topic="bookings", body=name.encode())) as tx:
                    sent_ids.add(tx.id)
                    book(tx, name)
                    if name == "C":
                        print("C: simulating a crash before the commit; the broker will check back")
                        tx.unknown()
                    else:
                        print(f"booked {name}")
            except RuntimeError as error:
                print(f"{name} was not booked: {error}")
        seen: list[str] = []
        with trio.fail_after(55):  # every 30 s, brokers check transactions that are undecided after 6 s
            async with mq.pull() as reader:
                async for message in reader.iterate("bookings", follow=True):
                    if message.id in sent_ids:
                        seen.append(message.body.decode())
                    if len(seen) == 2:
                        break
        print("seen:", ", ".join(sorted(seen)))
    books.close()


if __name__ == "__main__":
    trio.run(main)
