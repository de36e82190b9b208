import logging

from orders.models import Bill, Order
from shop.jobs import app
from trimq import DeadLetter, RetryPolicy

log = logging.getLogger(__name__)


@app.task(retry=RetryPolicy(max_attempts=10, delays=[1, 10, 60]))
def bill(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    if not order.cents:
        raise DeadLetter("nothing to bill")
    Bill.objects.get_or_create(order=order, cents=order.cents)  # harmless if the job runs again
    log.info("billed order %d", order_id)


@app.task
async def write_receipt(order_id: int) -> str:
    order = await Order.objects.aget(pk=order_id)
    return f"{order.item}: {order.cents / 100:.2f}"
