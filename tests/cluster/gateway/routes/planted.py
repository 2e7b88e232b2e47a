"""Run `cluster gateway` with a planted bug that its tests must catch."""

from __future__ import annotations

import sys
from typing import Any

from cluster.cli import main
from cluster.gateway.backend.subscriptions import GatewaySubscription
from cluster.gateway.routes import streams

PLANTED_BUGS = ("skips one on resume", "tells the place before the event")
subscribe, take_events = GatewaySubscription.__init__, streams._take_events


def skip_on_resume(self: Any, caller: Any, selection: Any, after: int | None, *more: Any) -> None:
    """Skip one event when a reader resumes."""
    subscribe(self, caller, selection, None if after is None else after + 1, *more)


async def send_bookmark_early(events: GatewaySubscription, *more: Any) -> list[streams.Message]:
    """Send the bookmark before its events, so a reader that disconnects in between misses them."""
    batch = await take_events(events, *more)
    return [streams._bookmark(events), *batch]


if __name__ == "__main__":
    if sys.argv.pop(1) == PLANTED_BUGS[0]:
        GatewaySubscription.__init__ = skip_on_resume
    else:
        streams._take_events = send_bookmark_early
    main()
