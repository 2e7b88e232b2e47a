"""Two handlers of one event: the second looks for what the first one returned."""

from tremula import Effect, HookContext, hook, put


@hook("orders.placed", start="earliest")
async def first(context: HookContext) -> list[Effect]:
    return [put(f"first/{context.key}", b"1")]


@hook("orders.placed", start="earliest", after="first")
async def second(context: HookContext) -> list[Effect]:
    found = await context.client.get(f"first/{context.key}", level="local")
    return [put(f"second/{context.key}", "found" if found else "missed")]
