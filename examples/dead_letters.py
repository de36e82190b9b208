"""Dead letters: a handler rejects a message, which is then corrected and redriven.

trimq standalone                     # in another terminal
python examples/dead_letters.py [NAMESRV]

Prints:

    invoice 1: attempt 1 fails
    dead letter: invoice 1 ...
    invoice 1 (corrected): done
"""

import logging
import os
import sys
from dataclasses import replace

import trio

import trimq
from trimq.admin.dead_letters import DeadLetterMessage


async def main() -> None:
    address = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876"
    done = trio.Event()

    async def book(invoice: trimq.Received) -> None:
        text = invoice.body.decode()
        if "corrected" in text:
            print(f"{text}: done")
            done.set()
            return
        print(f"{text}: attempt {invoice.attempt} fails")
        # Other exceptions are retried after 10 s, 30 s, 1 min ... up to max_attempts. DeadLetter skips the retries.
        raise trimq.DeadLetter("no amount")

    def correct(letter: DeadLetterMessage) -> DeadLetterMessage:
        return replace(letter, body=letter.body + b" (corrected)")

    async with (
        trimq.connect(address) as mq,
        mq.subscribe("invoices", group="books") as invoices,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(invoices.run, book)
        await mq.send("invoices", "invoice 1", keys=["invoice-1"])
        async with mq.admin.dead_letters("books") as letters:
            found: list[DeadLetterMessage] = []
            with trio.fail_after(20):
                while not found:
                    found = [letter async for letter in letters.read(again=False)]
                    await trio.sleep(0.1)
            for letter in found:
                print(f"dead letter: {letter.body.decode()} from {letter.topic}, attempts: {letter.attempts}")
            async for result in letters.redrive(edit=correct):
                print(f"redriven: {result.letter.id} {'stored' if result.ok else result.error}")
            with trio.fail_after(20):
                await done.wait()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # the library logs a warning for every dead letter
    trio.run(main)
