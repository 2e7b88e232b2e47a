"""`cluster sub | topic`: events as they arrive, and the topics that were published to."""

from typing import Annotated

import typer

from cluster.cli.events import show_event
from cluster.cli.patterns import check_pattern, note_silent, note_unpublished
from cluster.cli.session import Cli, online
from cluster.cli.start_position import START_HELP, parse_start
from pubsub.topics import Pattern, validate_pattern

LISTED_DEFAULT = 1_000


def register(app: typer.Typer) -> None:
    """Add the commands."""
    online(app, "sub")(_sub)
    topic = typer.Typer(no_args_is_help=True, help="The topics that were published to.")
    online(topic, "list")(_list_topics)
    app.add_typer(topic, name="topic")


async def _sub(
    cli: Cli,
    pattern: Annotated[str, typer.Argument(help='"*" is one segment, ">" one or more.')] = ">",
    start: Annotated[str, typer.Option("--from", help=START_HELP)] = "latest",
    count: Annotated[int | None, typer.Option("--count", min=1, help="Stop after so many.")] = None,
) -> None:
    """Follow the events that match, each exactly once, until Ctrl-C."""
    known = check_pattern(pattern)
    first = parse_start(start)
    seen = 0
    async with cli.client() as client:
        cluster_id = (await client.request("status"))["cluster_id"]
        async with client.subscribe(pattern, first) as events:
            await note_silent(cli.out, client, known)
            await note_unpublished(cli.out, client, known)
            async for event in events:
                show_event(cli.out, event, cluster_id)
                seen += 1
                if seen == count:
                    return


async def _list_topics(
    cli: Cli,
    pattern: Annotated[str, typer.Argument(help="Only those that match.")] = ">",
    limit: Annotated[int, typer.Option("--limit", min=1, help="At most so many.")] = LISTED_DEFAULT,
) -> None:
    """List the topics of users, with the revision of the newest event of each."""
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
        cli.out.note(f"only the first {len(found)}; --limit shows more")
