"""Send a background job twice with one idempotency key, and run it once.

trimq standalone                     # in another terminal
python examples/tasks.py [NAMESRV]

Prints:

    billing order 42
    Invoice(order_id=42, total=Decimal('9.90'))
"""

import os
import sys
from dataclasses import dataclass
from decimal import Decimal

import trio

from trimq import RetryPolicy
from trimq.app import App

app = App(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR") or "127.0.0.1:9876", name="shop")


@dataclass
class Invoice:
    order_id: int
    total: Decimal


@app.task(topic="invoicing", timeout=30, retry=RetryPolicy(max_attempts=5))
async def bill(order_id: int, amount: Decimal) -> Invoice:
    print("billing order", order_id)
    return Invoice(order_id, amount)


async def main() -> None:
    async with app.open():  # in production, `trimq run` runs the jobs, and other programs use app.sending()
        once = bill.options(idempotency_key=f"checkout-{os.getpid()}")
        await once.send(42, Decimal("9.90"))
        job = await once.send(42, Decimal("9.90"))  # the customer has clicked twice
        print(await job.result())


if __name__ == "__main__":
    trio.run(main)
