"""Process an order: charge it, pack it and notify the warehouse.

Each step is a job, so it is retried if it fails. Its effects are committed with its completion,
so a node crash neither loses an order nor packs one twice.
"""

from tremula import AsyncHookContext, Effect, GiveUp, HookContext, hook, job, publish, put, submit


@hook("shop.orders-create", start="earliest")  # including earlier events
def take_order(context: HookContext) -> list[Effect]:
    """Handle the event that the shop's webhook produced."""
    order = context.content()
    return [put(f"orders/{order['id']}", "new"), submit("payments", "charge", order)]


@job("payments")
async def charge(context: AsyncHookContext) -> list[Effect]:
    """Charge the order. Call your provider here, with context.event_id as the idempotency key."""
    order = context.content()
    newer = await context.client.get(f"cards/{order['id']}")
    card = (newer.value or b"").decode() if newer else order["card"]
    if card == "expired":
        raise GiveUp(f"the card of order {order['id']} has expired")  # do not retry
    return [put(f"orders/{order['id']}", "paid"), submit("packing", "pack", order)]


@job("packing")
def pack(context: HookContext) -> list[Effect]:
    """Publish the event that the webhook in orders.toml sends to the warehouse."""
    order = context.content()
    packed = {"order": order["id"], "items": order["items"]}
    return [
        put(f"orders/{order['id']}", "packed"),
        publish("orders.packed", packed, key=str(order["id"])),
    ]
