import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import sentry_sdk
from fastapi import FastAPI, Request
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel, Field

from trimq import DeadLetter, RetryPolicy, outbox
from trimq.app import App, injected

DATABASE = os.environ.get("DATABASE_URL", "postgresql:///shop")

sentry_sdk.init()  # reports to SENTRY_DSN, if that is set
app = App(name="shop")  # connects to NAMESRV_ADDR


def new_pool() -> AsyncConnectionPool:
    return AsyncConnectionPool(DATABASE, check=AsyncConnectionPool.check_connection, open=False)


@app.resource
async def database() -> AsyncIterator[AsyncConnectionPool]:
    async with new_pool() as pool:
        yield pool


@app.task(retry=RetryPolicy(max_attempts=10, delays=[1, 10, 60]))
async def bill(order_id: int, cents: int, pool: AsyncConnectionPool = injected) -> None:
    if not cents:
        raise DeadLetter("nothing to bill")
    async with pool.connection() as db:  # harmless if the job runs again
        await db.execute("INSERT INTO bills VALUES (%s, %s) ON CONFLICT DO NOTHING", [order_id, cents])


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict]:
    async with new_pool() as pool, app.relay(DATABASE):
        yield {"pool": pool}


api = FastAPI(lifespan=lifespan)


class Order(BaseModel):
    item: str
    cents: int = Field(ge=0, le=10**9)


@api.post("/orders")
async def place(order: Order, request: Request) -> dict:
    async with request.state.pool.connection() as db:  # one transaction
        rows = await db.execute("INSERT INTO orders VALUES (DEFAULT, %s, %s) RETURNING id", [order.item, order.cents])
        (number,) = await rows.fetchone()
        job = await outbox.put_async(db, bill.options(idempotency_key=f"order-{number}").message(number, order.cents))
    return {"order": number, "job": job}


if __name__ == "__main__":
    with psycopg.connect(DATABASE) as db:
        db.execute("CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, item text, cents integer)")
        db.execute("CREATE TABLE IF NOT EXISTS bills (order_id integer PRIMARY KEY, cents integer)")
        outbox.create(db)
