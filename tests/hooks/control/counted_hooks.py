"""Handlers whose work waits in queues."""

from tremula import GiveUp, HookContext, JobContext, hook, job


@hook("orders.placed", execution_mode="job")
async def ship(context: HookContext) -> None:
    """Fail permanently while the key `broken` exists."""
    if await context.client.get("broken") is not None:
        raise GiveUp("the carrier is down")


@hook("refunds.made", execution_mode="job")
async def refund(context: HookContext) -> None:
    """Share the queue of `ship`."""


@job("mail")
async def send(context: JobContext) -> None:
    raise GiveUp("no address")


@job("mail")
async def remind(context: JobContext) -> None:
    """Share the queue of `send`."""
