"""A handler that records every event, for the tests that cover all event types.

A record is a line `revision topic mark node` in the handler's file, in the directory RECORDS. The
mark is 1 for a manually triggered event and - otherwise. Each line is appended with one write, so
lines from all nodes are whole and in time order. Commands use the same format: see `all_events.py`
for single events and `recording_command.py` for batches.
"""

import os

from tremula import Effect, publish_later
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook


@hook()
def note(context: HookContext) -> None:
    """Record each event of the attempt."""
    path = os.path.join(os.environ["RECORDS"], context.handler)
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    for delivery in context.deliveries:
        mark = "1" if delivery.triggered else "-"
        line = f"{delivery.revision} {delivery.topic} {mark} {os.environ['NODE']}\n"
        os.write(file, line.encode())
    os.close(file)


@hook()
def set_timer(context: HookContext) -> Effect | None:
    """Set a timer that sets no other."""
    return publish_later(context.topic, False, delay="0s", name="n") if context.content() else None
