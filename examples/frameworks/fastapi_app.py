"""FastAPI: one application accepts orders over HTTP and bills each of them once, in a message handler.

pip install fastapi uvicorn
trimq standalone                                       # in another terminal
uvicorn examples.frameworks.fastapi_app:api
curl -d '{"item": "lamp", "count": 2}' -H 'Content-Type: application/json' http://127.0.0.1:8000/orders
curl http://127.0.0.1:8000/bills
"""

import os
import sqlite3

from fastapi import FastAPI
from pydantic import BaseModel

from trimq import Received, Start
from trimq.app import App

queue = App(default_timeout=60)  # connects to NAMESRV_ADDR
api = FastAPI(lifespan=queue.lifespan)
db = sqlite3.connect(os.environ.get("BILLS", "bills.db"))
db.execute("CREATE TABLE IF NOT EXISTS bills (id TEXT PRIMARY KEY, item TEXT, count INTEGER)")


class Order(BaseModel):
    item: str
    count: int


@api.post("/orders")
async def place(order: Order) -> str:
    return (await queue.mq.send("web-orders", order.model_dump_json())).id


@queue.on("web-orders", group="web-billing", start=Start.FIRST)
async def bill(order: Order, message: Received) -> None:
    with db:  # delivery is at least once, so deduplicate by message id
        db.execute("INSERT OR IGNORE INTO bills VALUES (?, ?, ?)", (message.id, order.item, order.count))


@api.get("/bills")
async def bills() -> list[tuple[str, int]]:
    return db.execute("SELECT item, count FROM bills").fetchall()
