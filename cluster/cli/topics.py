"""`cluster sub | topic`: subscribe to events and list topics."""

from typing import Annotated

import typer

from cluster.cli.events import cluster_id_of, show_event
from cluster.cli.patterns import check_pattern, warn_if_unmatched, warn_if_unpublished
from cluster.cli.session import Cli, client_command
from cluster.cli.start_position import Count, Start, parse_start
from tremula.events.topics import Pattern, validate_pattern

LISTED_DEFAULT = 1_000


def register(app: typer.Typer) -> None:
    client_command(app, "sub")(_sub)
    topic = typer.Typer(no_args_is_help=True, help="List topics.")
    client_command(topic, "list")(_list_topics)
    app.add_typer(topic, name="topic")


async def _sub(
    cli: Cli,
    pattern: Annotated[
        str, typer.Argument(help='Topic pattern: "*" matches one segment, ">" one or more.')
    ] = ">",
    start: Start = "latest",
    count: Count = None,
) -> None:
    """Print matching events as they arrive, until Ctrl-C."""
    known = check_pattern(pattern)
    first = parse_start(start)
    seen = 0
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        async with client.subscribe(pattern, first) as events:
            await warn_if_unmatched(cli.out, client, known)
            await warn_if_unpublished(cli.out, client, known)
            async for event in events:
                show_event(cli.out, event, cluster_id)
                seen += 1
                if seen == count:
                    return


async def _list_topics(
    cli: Cli,
    pattern: Annotated[str, typer.Argument(help="List only topics that match this pattern.")] = ">",
    limit: Annotated[
        int, typer.Option("--limit", min=1, help="Maximum number of results.")
    ] = LISTED_DEFAULT,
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
    cli.out.show(
        {
            "topics": [{"topic": t, "revision": r, "last_revision": r} for t, r in found],
            "more": more,
        },
        lambda: cli.out.table(["topic", "last revision"], found),
    )
    if more:
        cli.out.note(f"showing the first {len(found)}; use --limit to show more")
