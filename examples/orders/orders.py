"""Process an order: charge it, pack it and notify the warehouse.

Each step is a job, so it is retried if it fails. Its writes are committed with its completion,
so a node crash neither loses an order nor packs one twice.
"""

from dataclasses import dataclass

from tremula import (
    AsyncJobContext,
    Effect,
    GiveUp,
    HookContext,
    JobContext,
    hook,
    job,
    publish,
    submit,
)


@dataclass
class Order:
    id: int
    items: list[str]
    card: str


@hook("shop.orders-create", start="earliest")  # including earlier events
def take_order(context: HookContext, order: Order) -> Effect:
    """Handle the event that the shop's webhook produced."""
    context.store.put(f"orders/{order.id}", "new")
    return submit(charge, order)


@job("payments")
async def charge(job: AsyncJobContext, order: Order) -> Effect:
    """Charge the order. Call your provider here, and pass it job.idempotency_key."""
    card = await job.store.get(f"cards/{order.id}", str) or order.card
    if card == "expired":
        raise GiveUp(f"the card of order {order.id} has expired")  # do not retry
    job.store.put(f"orders/{order.id}", "paid")
    return submit(pack, order)


@job("packing")
def pack(job: JobContext, order: Order) -> Effect:
    """Publish the event that the webhook in orders.toml sends to the warehouse."""
    job.store.put(f"orders/{order.id}", "packed")
    return publish("orders.packed", {"order": order.id, "items": order.items}, key=str(order.id))
