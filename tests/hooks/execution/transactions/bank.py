"""Hooks for the simulator, where a function that uses the client must be async."""

import trio

from tremula import HookContext, hook, put


@hook("count", start="earliest")
async def count(context):
    entry = await context.client.get(f"totals/{context.key}")
    return put(f"totals/{context.key}", int(entry.value) + 1 if entry else 1)


@hook("count", start="earliest")
async def count_all(context):
    entry = await context.client.get("all")
    total = int(entry.value) + 1 if entry else 1
    return put("all", total, expected_revision=entry.mod_revision if entry else 0)


@hook("append", start="earliest", max_attempts=1)
def append(context: HookContext, number: int) -> None:
    key = f"lists/{context.key}"
    context.store.put(key, [*(context.store.get(key, list[int]) or []), number])
    context.store.put("shared", (context.store.get("shared", int) or 0) + 1)


@hook("slow", start="earliest", max_attempts=1, loop="trio")
async def slow(context: HookContext) -> None:
    total = await context.store.get("shared", int) or 0
    await trio.sleep(0.3)
    context.store.put("shared", total + 1_000_000)
