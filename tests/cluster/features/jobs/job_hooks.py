"""Handlers for tests of jobs on nodes."""

import trio

from tremula.effects import Effect, put
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.exceptions import GiveUp


@hook("orders.placed", execution_mode="job", max_attempts=6, start="earliest")
async def invoice(context: HookContext) -> list[Effect]:
    """Store the event's payload under its key and revision."""
    return [put(f"invoiced/{context.key}/{context.revision}", context.event.payload)]


@job("mail")
async def send(context: HookContext) -> object:
    """Return a result."""
    context.log.info("sending")
    return {"sent to": context.payload()["to"], "attempt": context.attempt}


@job("mail")
async def fail_once(context: HookContext) -> object:
    """Fail on the first attempt only."""
    if context.attempt == 1:
        raise ValueError("not yet")
    return context.attempt


@job("mail")
async def give_up(context: HookContext) -> None:
    """Fail permanently."""
    raise GiveUp("hopeless")


@job("long", concurrency=1, loop="trio")
async def export(context: HookContext) -> object:
    """Take a minute."""
    await trio.sleep(60)
    return context.attempt


@job("long", loop="trio")
async def write_late(context: HookContext) -> None:
    """Use the client after a second."""
    await trio.sleep(1)
    await context.client.put("written", b"late")
