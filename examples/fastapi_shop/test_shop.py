import psycopg
from fastapi.testclient import TestClient

from shop import DATABASE, api, app


def test_an_order_is_billed(mq_app):
    service = mq_app(app)
    with TestClient(api) as web:
        placed = web.post("/orders", json={"item": "lamp", "cents": 990}).json()
        service.drain()
    with psycopg.connect(DATABASE) as db:
        assert db.execute("SELECT cents FROM bills WHERE order_id = %s", [placed["order"]]).fetchall() == [(990,)]
