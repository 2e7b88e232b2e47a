"""Run `cluster gateway` with a planted bug that its tests must catch."""

from __future__ import annotations

import sys
from typing import Any

from cluster.cli import main
from cluster.gateway.routes import sockets, streams
from tremula.client.asyncio import AsyncioClient, AsyncioSubscription

PLANTED_BUGS = ("skips one on resume", "tells the place before the event")
subscribe, messages = streams.subscribe, streams.messages


def skip_on_resume(
    client: AsyncioClient, pattern: str, after: int | None, **options: Any
) -> AsyncioSubscription:
    """Skip one event when a reader resumes."""
    return subscribe(client, pattern, None if after is None else after + 1, **options)


async def send_bookmark_early(events: AsyncioSubscription, *arguments: Any) -> streams.Messages:
    """Send the bookmark before its event, so a reader that disconnects in between misses the
    event."""
    async for kind, revision, content in messages(events, *arguments):
        if kind == "event":
            yield "bookmark", revision, None
        yield kind, revision, content


if __name__ == "__main__":
    if sys.argv.pop(1) == PLANTED_BUGS[0]:
        streams.subscribe = sockets.subscribe = skip_on_resume
    else:
        streams.messages = sockets.messages = send_bookmark_early
    main()
