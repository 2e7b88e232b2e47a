"""`cluster delayed ...`: list and cancel delayed events."""

from typing import Annotated

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.times import show_time
from cluster.cli.events.topics import LISTED_DEFAULT
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import Cli
from tremula.client import DelayedEvent


async def _list(cli: Cli, limit: MaxResults = LISTED_DEFAULT) -> None:
    """List pending delayed events in the order in which they were submitted."""
    found: list[DelayedEvent] = []
    more = True
    async with cli.client() as client:
        while more and len(found) <= limit:
            page, more = await client.delayed_events(found[-1].id if found else 0)
            found += page
    more = more or len(found) > limit
    del found[limit:]
    cli.out.show_table(
        {"delayed": [event._asdict() for event in found], "more": more},
        ["id", "due", "topic", "key", "bytes"],
        ((e.id, show_time(e.due_ms), e.topic, e.key, e.size_bytes) for e in found),
    )
    if more:
        cli.out.note(f"showing the first {len(found)}; use --limit to show more")


async def _cancel(
    cli: Cli,
    identity: Annotated[
        int, typer.Argument(metavar="ID", min=0, help="ID shown by `delayed list`.")
    ],
) -> None:
    """Cancel a delayed event that has not been published yet."""
    async with cli.client() as client:
        if not await client.cancel_delayed(identity):
            raise Failure(f"no delayed event has the ID {identity}")
    cli.out.print_result(f"cancelled {identity}", {"id": identity})


COMMANDS = {"delayed list": _list, "delayed cancel": _cancel}
