"""The handler that `cluster bench hooks` measures. Enable it in each node's configuration file:

    [hooks]
    modules = ["cluster.bench.hook"]

The handler ignores unmarked events. For a marked event it publishes its start time, read from the
monotonic clock that it shares with the benchmark on the same machine. To override its definition
(batching, concurrency), add a `[[hooks.handlers]]` table with `handler_id = "bench"`.
"""

import json
from time import monotonic
from typing import Final

from cluster.bench.workload import HANDLED
from tremula import effects
from tremula.effects import Effect
from tremula.events.event import PublishedData
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

HANDLER: Final = "bench"
WEBHOOK: Final = "bench-webhook"
TOPIC: Final = HANDLED
SEEN: Final = "bench.hooks.seen"
MARKED: Final = "application/x-tremula-mark"
"""The content type of a marked event. The handler publishes its payload back."""


@hook(TOPIC, name=HANDLER, concurrency=128, loop="trio")
async def bench(context: HookContext) -> list[Effect]:
    """Publish the handler's start time for each marked event. Hot path."""
    started = monotonic()
    return [
        effects.publish(SEEN, json.dumps([event.data[PublishedData.PAYLOAD].decode(), started]))
        for event in context.events
        if event.data[PublishedData.CONTENT_TYPE] == MARKED
    ]
