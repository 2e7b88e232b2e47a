"""Hooks for test_plugin.py whose module state is separate for each run of each node."""

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

seen: list[str] = []


def deliver(parcel: str, seen_before: int) -> None:
    """Stand for an external call, which tests replace."""
    raise NotImplementedError


async def call(parcel: str) -> str:
    """Stand for an async external call, which tests replace."""
    raise NotImplementedError


@hook("parcels.sent", start="earliest")
def deliver_parcel(context: HookContext) -> None:
    seen.append(context.key or "")
    deliver(context.key or "", len(seen))


@hook("parcels.announced", start="earliest", max_attempts=2)
async def announce(context: HookContext) -> None:
    await call(context.key or "")
