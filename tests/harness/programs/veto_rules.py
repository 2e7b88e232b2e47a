"""Functions for veto rules on real nodes."""

import time

import trio

from tremula import Effect, HookContext, Veto, hook, put


@hook()
def no_bad_words(context: HookContext) -> None:
    """Veto values that contain "bad"."""
    if "bad" in context.payload()["value"]:
        raise Veto("no bad words")


@hook()
def takes_a_millisecond(context: HookContext) -> None:
    """Allow the write after a short delay."""
    time.sleep(0.001)


@hook(loop="trio")
async def waits_a_millisecond(context: HookContext) -> None:
    """Allow the write after a short delay, without blocking other calls."""
    await trio.sleep(0.001)


@hook()
def in_lower_case(context: HookContext) -> Effect:
    """Convert the value to lower case."""
    payload = context.payload()
    return put(payload["key"], payload["value"].lower())
