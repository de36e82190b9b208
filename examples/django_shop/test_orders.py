import pytest
from django.db import connection

from orders.models import Bill
from shop.jobs import app


@pytest.mark.django_db(transaction=True)
def test_an_order_is_billed(client, mq_app):
    service = mq_app(app, outbox=connection)
    client.post("/orders", {"item": "lamp", "cents": 990})
    service.drain()
    assert Bill.objects.get().cents == 990
