"""Start the runs of `@workflow(on=...)` in a worker program. On a node, a handler does that."""

import inspect
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import trio

from tremula.client.api.groups.group import Group
from tremula.client.api.jobs.handle import error_text, log
from tremula.client.api.requesting import Requesting
from tremula.errors import Fenced, TremulaError
from tremula.runtime.api.marks import MARK
from tremula.workflows.attempt import is_temporary


def starters_of(functions: Iterable[object]) -> list[Any]:
    """Return the event handlers of those functions that are workflows with `on=`."""
    found = [inspect.getattr_static(each, "__tremula_starter__", None) for each in functions]
    starters = [each for each in found if each is not None]
    by_group = {each.group: each for each in starters}
    if shared := next((each.group for each in starters if by_group[each.group] is not each), None):
        raise ValueError(f'two workflows would share the events of "{shared}": give one a `group`')
    return starters


async def start_runs(client: Requesting, starter: Any) -> None:
    """Acknowledge each matching event with the effect that starts its run, until cancelled."""
    mark = getattr(starter, MARK)
    group = Group(client, starter.group)
    version = mark.options.get("version", 0)
    while True:
        try:
            await group.create(mark.pattern, mode="competing", version=version)
            break
        except TremulaError as error:
            if not is_temporary(error):
                raise
            await trio.sleep(1)  # like the worker, wait for the cluster
    async with group.consume(auto_ack=False) as deliveries:
        async for delivery in deliveries:
            try:
                delivery.ack_nowait(starter(delivery))
            except Fenced:
                pass  # Another worker gets the event.
            except Exception as error:
                log.error("event %d started no run", delivery.revision, exc_info=error)
                with suppress(TremulaError):  # then the event is delivered again
                    await delivery.dead_letter(error_text(error))
