"""A relay with short timeouts, which runs until its standard input is closed.

python outbox_relay.py NAMESRV ADDRESS [FREEZE]

With FREEZE, the process stops itself in the transaction that would settle its first batch: while `idle`, or while
`receiving` a result that is larger than the sockets' buffers.
"""

import asyncio
import logging
import os
import signal
import socket
import sys

import trimq
from trimq import outbox

namesrv, address, *freeze = sys.argv[1:]
outbox.relay.POLL_S = outbox.relay.RETRY_S = 0.05
outbox.relay.REMIND_S = 1
outbox.postgres.LOCKED_S = 1
outbox.postgres.SILENT_S = int(os.environ.get("SILENT_S", "4"))
settle, getaddrinfo = outbox.batches.settle, socket.getaddrinfo


def freezing_settle(db, batch):
    if freeze:
        if freeze.pop() == "receiving":
            db.pgconn.send_query(b"SELECT repeat('x', 50000000)")
        print("frozen", file=sys.stderr, flush=True)
        signal.raise_signal(signal.SIGSTOP)
    settle(db, batch)


def resolve(host, *args, **kwargs):
    hosts = ["127.0.0.2", "127.0.0.1"] if host == "both.localhost" else [host]
    return [found for each in hosts for found in getaddrinfo(each, *args, **kwargs)]


async def main():
    async with trimq.connect(namesrv) as mq, outbox.open_relay(mq, address):
        print("running", file=sys.stderr, flush=True)
        await asyncio.to_thread(sys.stdin.read)


outbox.batches.settle, socket.getaddrinfo = freezing_settle, resolve
logging.basicConfig()
asyncio.run(main())
