"""`cluster sub | topic`: subscribe to events and list topics."""

from typing import Annotated

import typer

from cluster.cli.framework.event_output import cluster_id_of, show_events
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.patterns import (
    PatternArgument,
    PatternFilter,
    check_pattern,
    warn_if_unmatched,
    warn_if_unpublished,
)
from cluster.cli.framework.session import Cli
from cluster.cli.framework.start_position import Count, Start, parse_start
from tremula.events.topics import Pattern, validate_pattern

LISTED_DEFAULT = 1_000


async def _sub(
    cli: Cli,
    pattern: PatternArgument = ">",
    start: Start = "latest",
    count: Count = None,
    key: Annotated[
        str | None, typer.Option("--key", metavar="KEY", help="Only the events with this key.")
    ] = None,
) -> None:
    """Print matching events as they arrive, until Ctrl-C."""
    known = check_pattern(pattern)
    first = parse_start(start)
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        async with client.subscribe(pattern, first, key=key) as events:
            await warn_if_unmatched(cli.out, client, known)
            await warn_if_unpublished(cli.out, client, known)
            await show_events(cli.out, events, cluster_id, count)


async def _list_topics(
    cli: Cli, pattern: PatternFilter = ">", limit: MaxResults = LISTED_DEFAULT
) -> None:
    """List user topics with the revision of their newest event."""
    if problem := validate_pattern(pattern):
        raise typer.BadParameter(problem)
    matches = Pattern(pattern).matches
    found: list[tuple[str, int]] = []
    after, more = "", True
    async with cli.client() as client:
        while more and len(found) <= limit:
            page, more = await client.topics(after)
            found += [row for row in page if matches(row[0])]
            after = page[-1][0] if page else after
    more = more or len(found) > limit
    del found[limit:]
    cli.out.show_table(
        {
            "topics": [{"topic": t, "revision": r, "last_revision": r} for t, r in found],
            "more": more,
        },
        ["topic", "last revision"],
        found,
    )
    if more:
        cli.out.note(f"showing the first {len(found)}; use --limit to show more")


COMMANDS = {"sub": _sub, "topic list": _list_topics}
