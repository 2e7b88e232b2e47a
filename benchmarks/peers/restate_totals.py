"""A total for each key as a virtual object of Restate, for benchmarks/totals.py."""

import restate

totals = restate.VirtualObject("totals")


@totals.handler()
async def add(context: restate.ObjectContext, cents: int) -> int:
    total = cents + (await context.get("cents") or 0)
    context.set("cents", total)
    return total


app = restate.app([totals])
