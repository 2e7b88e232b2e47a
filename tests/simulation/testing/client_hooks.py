"""Hooks that use their client, for test_hook_client."""

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook


@hook("orders.placed", start="earliest")
async def reserve(context: HookContext) -> None:
    """Writes through the client of its node."""
    await context.client.put(f"reserved/{context.key}", b"yes")


@hook("orders.placed", start="earliest", max_attempts=1)
def cannot_wait(context: HookContext) -> None:
    """Sync, so that it has no client here."""
    context.client.put("never", b"")
