"""The shop's HTTP API."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.tasks.exceptions import TaskResultDoesNotExist
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order, Sales
from shop.tasks import charge

IN_STOCK = ("tea", "coffee")


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    with transaction.atomic():
        order = Order.objects.create(item=request.POST.get("item", ""))
        order.payment = charge.enqueue(order.id).id
        order.save()
        if order.item not in IN_STOCK:
            transaction.set_rollback(True)  # also undoes the enqueue
            return JsonResponse({"error": "out of stock"}, status=409)
    return JsonResponse({"order": order.id}, status=201)


def show_order(request: HttpRequest, order_id: int) -> JsonResponse:
    order = get_object_or_404(Order, id=order_id)
    try:
        payment = charge.get_result(order.payment).status
    except TaskResultDoesNotExist:  # results are kept for an hour
        payment = None
    return JsonResponse({"status": order.status, "payment": payment, "label": order.label})


def show_sales(request: HttpRequest) -> JsonResponse:
    return JsonResponse(dict(Sales.objects.values_list("item", "shipped")))


urlpatterns = [
    path("orders", place_order),
    path("orders/<int:order_id>", show_order),
    path("sales", show_sales),
]
