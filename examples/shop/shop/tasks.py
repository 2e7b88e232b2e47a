"""Tasks, which `manage.py tremula_worker` runs."""

from django.db import connection, transaction
from django.tasks import task
from django.utils import timezone
from receipts import write_receipt

from shop.models import Order
from tremula import outbox


@task(priority=10)
def charge(order_id: int) -> None:
    """Mark an order as paid, and request its receipt, and its label from the TypeScript worker."""
    with transaction.atomic():
        # If the task runs twice, its second update finds no row.
        if Order.objects.filter(id=order_id, status="placed").update(status="paid"):
            outbox.submit(connection, write_receipt, order_id, timezone.now())
            outbox.submit(connection, "labels", "print", {"order": order_id})
