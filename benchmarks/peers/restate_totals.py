"""A total for each key as a virtual object of Restate."""

import asyncio

import restate

totals = restate.VirtualObject("totals")


@totals.handler()
async def add(context: restate.ObjectContext, cents: int) -> int:
    total = cents + (await context.get("cents") or 0)
    context.set("cents", total)
    return total


@totals.handler()
async def count(context: restate.ObjectContext, seconds: float) -> int:
    total = 1 + (await context.get("cents") or 0)
    await asyncio.sleep(seconds)
    context.set("cents", total)
    return total


app = restate.app([totals])
