from django.db import connection, transaction
from django.forms import modelform_factory
from django.http import JsonResponse
from django.shortcuts import aget_object_or_404
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from orders.models import Order
from orders.tasks import bill, write_receipt
from trimq import outbox

OrderForm = modelform_factory(Order, fields=["item", "cents"])


@csrf_exempt  # for curl; remove it from a real shop
@require_POST
def place(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        job = outbox.put(connection, bill.options(idempotency_key=f"order-{order.pk}").message(order.pk))
    return JsonResponse({"order": order.pk, "job": job})


async def receipt(request, order_id):
    order = await aget_object_or_404(Order, pk=order_id)
    job = await write_receipt.send(order.pk)
    return JsonResponse({"receipt": await job.result(timeout=30)})
