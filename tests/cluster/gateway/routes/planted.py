"""Run `cluster gateway` with a planted bug that its tests must catch."""

import sys
from typing import Any

from cluster.cli import main
from cluster.gateway.backend.subscriptions import GatewaySubscription
from cluster.gateway.routes import streams

PLANTED_BUGS = ("skips one on resume", "tells the place before the event")
take_events = streams._take_events


async def skip_on_resume(events: GatewaySubscription, *more: Any) -> list[streams.Message]:
    """Drop the event after a reader's position.

    Starting one revision later would be refused whenever the reader is at the end of the log.
    """
    batch = await take_events(events, *more)
    skipped = None if events.after is None else events.after + 1
    return [(kind, revision, line) for kind, revision, line in batch if revision != skipped]


async def send_bookmark_early(events: GatewaySubscription, *more: Any) -> list[streams.Message]:
    """Send the bookmark before its events, so a reader that disconnects in between misses them."""
    batch = await take_events(events, *more)
    return [streams._bookmark(events), *batch]


if __name__ == "__main__":
    if sys.argv.pop(1) == PLANTED_BUGS[0]:
        streams._take_events = skip_on_resume
    else:
        streams._take_events = send_bookmark_early
    main()
