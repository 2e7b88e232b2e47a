"""A hook that TypeScript calls."""

from tremula import Decline, HookContext, Snooze, hook


@hook("parcels.weighed")
def load(context: HookContext, weight: int) -> dict[str, int]:
    if not weight:
        raise Snooze("1h")
    before = context.store.get(f"loads/{context.key}", int) or 0
    if before + weight > 100:
        raise Decline("too heavy", {"free": 100 - before})
    context.store.put(f"loads/{context.key}", before + weight)
    return {"total": before + weight}
