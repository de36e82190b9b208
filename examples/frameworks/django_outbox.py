"""Django with PostgreSQL: an order and its message are stored in one transaction, and the message is sent once.

pip install django 'psycopg[binary]'
trimq standalone                                       # in another terminal
python examples/frameworks/django_outbox.py postgresql://user@127.0.0.1/shop [NAMESRV]

In a real project, call `outbox.create(connection)` in a migration (`RunPython`), and run the relay as its own process.
"""

import os
import sys

import anyio
import django
from django.conf import settings
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict

import trimq
from trimq import outbox

address = sys.argv[1]
to = conninfo_to_dict(address)
database = {"ENGINE": "django.db.backends.postgresql", "NAME": to["dbname"], "USER": to.get("user")}
database |= {"HOST": to.get("host"), "PORT": to.get("port", ""), "PASSWORD": to.get("password", "")}
settings.configure(DATABASES={"default": database})
django.setup()


def place_orders() -> None:
    outbox.create(connection)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER)")
    for number in range(100):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (%s)", [number])
            outbox.put(connection, trimq.Message(topic="shop-orders", body=b"%d" % number))


async def relay() -> None:
    namesrv = sys.argv[2] if len(sys.argv) > 2 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    async with trimq.connect(namesrv, default_timeout=60) as mq, outbox.open_relay(mq, address) as running:
        await running.drain()
        print("sent:", running.sent)


if __name__ == "__main__":
    place_orders()
    anyio.run(relay)
