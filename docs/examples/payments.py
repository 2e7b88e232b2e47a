"""Charge the customer for each order. This version has a bug that only a crash reveals."""

from tremula import Effect, HookContext, hook, publish

_charged: set[str] = set()


async def charge(order: str) -> None:
    """Call the bank. Production code would send a request, and tests replace this function."""
    raise NotImplementedError


@hook("orders.placed", start="earliest")
async def charge_order(context: HookContext) -> list[Effect]:
    order = context.key or ""
    if order not in _charged:  # an event can be redelivered
        await charge(order)
        _charged.add(order)
    return [publish("orders.charged", b"", key=order)]
