"""The hook whose delay is measured. Each key holds the time at which its put was sent."""

import time

from tremula import Effect, HookContext, hook, put


@hook("hooks.kv.write_committed", filter='event.key.startsWith("watched/")')
def record_delay(context: HookContext) -> Effect:
    sent_at = (context.key or "").removeprefix("watched/")
    return put(f"delays/{sent_at}", str(time.monotonic() - float(sent_at)))
