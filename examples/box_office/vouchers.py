"""Pay for a held seat with a voucher: a saga over the hooks of two groups."""

from dataclasses import dataclass

from seats import Ticket, pay

from tremula import Decline, HookContext, HookGroup, Run, RunCancelled, StepFailed, workflow

vouchers = HookGroup("vouchers")  # The key of each event is a guest.


@dataclass
class Order:
    guest: str
    seat: str


@vouchers.hook("vouchers.give")
def give(context: HookContext) -> None:
    context.store.increment(f"vouchers/{context.key}")


@vouchers.hook("vouchers.take")
def take(context: HookContext) -> None:
    left = context.store.get(f"vouchers/{context.key}", int)
    if not left:
        raise Decline("the guest has no voucher")
    context.store.put(f"vouchers/{context.key}", left - 1)


@workflow("sales")
async def redeem(run: Run, order: Order) -> Ticket:
    """The guest ends up with either the ticket or the voucher."""
    await run.call("take", take, key=order.guest)
    try:
        return await run.call("pay", pay, order.guest, key=order.seat, timeout="1m")
    except StepFailed, RunCancelled:  # The seat is not sold, and this call will never sell it.
        await run.call("give back", give, key=order.guest)
        raise
