"""Charge the customer once for each order. The bank rejects duplicates by idempotency key."""

from tremula import Effect, HookContext, hook, publish


async def charge(order: str, idempotency_key: str) -> None:
    """Call the bank. Production code would send a request, and tests replace this function."""
    raise NotImplementedError


@hook("orders.placed", start="earliest")
async def charge_order(context: HookContext) -> list[Effect]:
    order = context.key or ""
    # The key is the same for every attempt on every node, so the bank charges only once.
    await charge(order, idempotency_key=context.event_id)
    return [publish("orders.charged", b"", key=order)]
