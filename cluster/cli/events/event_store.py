"""`cluster event ...`: search, export and import the event log."""

from contextlib import aclosing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.times import parse_time_option, show_time
from cluster.cli.framework.event_output import cluster_id_of, event_line, show_event
from cluster.cli.framework.files import OutputFile, open_output, progress_bar
from cluster.cli.framework.lazy_commands import Lazy
from cluster.cli.framework.paging import AllResults, MaxResults
from cluster.cli.framework.patterns import check_pattern
from cluster.cli.framework.session import BreakGlass, Cli, Local
from cluster.cli.import_export.batches import batches
from cluster.cli.import_export.events import group_by_trace, read_events
from cluster.cli.import_export.importing import (
    IMPORT_TIMEOUT_S,
    Encoding,
    Import,
    ImportContext,
    Restart,
)
from cluster.core.system.terminal import count_of
from pubsub.index import trace
from tremula.client import EventFilter, TrioClient
from tremula.events.ancestry import event_id
from tremula.events.event import Identifier
from tremula.events.publisher import cloud_event
from tremula.limits.events import MESSAGE_ID_WINDOW_MS
from tremula.protocol import LINEARIZABLE, LOCAL
from tremula.values import exact_json

LISTED_DEFAULT = 20

PatternOption = Annotated[
    str | None,
    typer.Option("--pattern", help='Topic pattern: "*" matches one segment, ">" one or more.'),
]
KeyOption = Annotated[str | None, typer.Option("--key", help="Include only events with this key.")]
ActorOption = Annotated[
    str | None, typer.Option("--actor", help="Include only events caused by this actor.")
]
CorrelationOption = Annotated[
    str | None,
    typer.Option(
        "--correlation-id", help="Include only events with this correlation ID or revision."
    ),
]
CausationOption = Annotated[
    str | None,
    typer.Option("--causation-id", help="Include only events with this causation ID or revision."),
]
FromOption = Annotated[
    int | None, typer.Option("--from-revision", min=1, help="First revision to include.")
]
ToOption = Annotated[
    int | None, typer.Option("--to-revision", min=1, help="Last revision to include.")
]
SinceOption = Annotated[
    str | None,
    typer.Option(
        "--since", help="Include only events since this time (2026-01-31T12:00) or age (10m)."
    ),
]
UntilOption = Annotated[
    str | None,
    typer.Option(
        "--until", help="Include only events up to this time or age. A date includes the whole day."
    ),
]


async def _query(
    cli: Cli,
    pattern: PatternOption = None,
    key: KeyOption = None,
    actor: ActorOption = None,
    correlation_id: CorrelationOption = None,
    causation_id: CausationOption = None,
    from_revision: FromOption = None,
    to_revision: ToOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
    limit: MaxResults = LISTED_DEFAULT,
    every: AllResults = False,
    oldest_first: Annotated[
        bool,
        typer.Option("--oldest-first", help="Print the oldest events first instead of the newest."),
    ] = False,
    local: Local = False,
) -> None:
    """Find events by topic, key, actor, correlation ID, causation ID, revision or time."""
    level = LOCAL if local else LINEARIZABLE
    shown = 0
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        fields = EventFilter(
            key=key,
            actor=actor,
            correlation_id=_identifier(correlation_id, cluster_id),
            causation_id=_identifier(causation_id, cluster_id),
            from_revision=from_revision,
            to_revision=to_revision,
        )
        event_filter = _build_filter(pattern, since, until, fields)
        pages = client.every_event(
            descending=not oldest_first,
            level=level,
            limit=None if every else min(limit, 1_000),
            **event_filter,
        )
        async with aclosing(pages):
            async for page in pages:
                for event in page.events:
                    if shown == limit and not every:
                        cli.out.note(
                            f"there are more than {limit}; use --limit or --all to show them"
                        )
                        return
                    show_event(cli.out, event, cluster_id)
                    shown += 1
    if not shown:
        cli.out.note("no event matches")


async def _get(
    cli: Cli,
    revision: Annotated[int, typer.Argument(min=1, help="Revision of the event.")],
    local: Local = False,
) -> None:
    """Print all fields of one event."""
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        event = await client.event(revision, level=LOCAL if local else LINEARIZABLE)
    if event is None:
        raise Failure(
            f"there is no event {revision}", hint="It does not exist yet, or retention removed it."
        )
    envelope = cloud_event(event, cluster_id)
    if cli.out.as_json:
        cli.out.json_line(envelope)
        return
    envelope["time"] = show_time(event.wall_ms)
    details = [(name, value) for name, value in envelope.items() if name != "data"]
    data = envelope.get("data", {})
    inner = data if isinstance(data, dict) else {"data": data}
    cli.out.print_fields([*details, *((f"  {name}", value) for name, value in inner.items())])


async def _trace(
    cli: Cli,
    target: Annotated[
        str, typer.Argument(help="A correlation ID, or the revision of any event in the trace.")
    ],
    local: Local = False,
) -> None:
    """Show the causes and effects of an event as a tree."""
    level = LOCAL if local else LINEARIZABLE
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        correlation_id = parse_identifier(target, cluster_id)
        if isinstance(correlation_id, int):
            event = await client.event(correlation_id, level=level)
            if event is not None and event.correlation_id is not None:
                correlation_id = event.correlation_id
        events, more = await client.trace_events(correlation_id, level=level)
    if not events:
        raise Failure(f"no event belongs to {target}")
    for line in trace.lines(trace.tree(events)):
        if cli.out.as_json:
            cli.out.json_line({**cloud_event(line.event, cluster_id), "depth": line.depth})
        else:
            cli.out.line(line.prefix + event_line(line.event).lstrip())
    if more:
        cli.out.note(f"showing the first {len(events)} events of the trace")


def _build_filter(
    pattern: str | None, since: str | None, until: str | None, rest: EventFilter
) -> EventFilter:
    """Add the options that need validation to a filter."""
    if pattern is not None:
        check_pattern(pattern)
    from_ms = parse_time_option("--since", since)
    to_ms = parse_time_option("--until", until)
    return {**rest, "pattern": pattern, "from_ms": from_ms, "to_ms": to_ms}


def parse_identifier(text: str, cluster_id: str) -> Identifier:
    """Parse a revision, bare or as a CloudEvents ID. Any other string is a user-defined ID."""
    number = text.rpartition("-")[2]
    is_number = number.isascii() and number.isdigit() and len(number) < 19
    is_revision = is_number and text in (number, event_id(cluster_id, int(number)))
    return int(number) if is_revision else text


def _identifier(text: str | None, cluster_id: str) -> Identifier | None:
    return None if text is None else parse_identifier(text, cluster_id)


async def _export(
    cli: Cli,
    file: OutputFile = None,
    pattern: PatternOption = None,
    key: KeyOption = None,
    from_revision: FromOption = None,
    to_revision: ToOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Export events in log order as CloudEvents, one per line."""
    async with cli.client(timeout_s=max(cli.timeout_s, IMPORT_TIMEOUT_S)) as client:
        cluster_id = await cluster_id_of(cli, client)
        fields = EventFilter(key=key, from_revision=from_revision, to_revision=to_revision)
        event_filter = _build_filter(pattern, since, until, fields)
        # Exclude events that are published during the export.
        newest = (await client.query_events(limit=1, **event_filter)).newest_revision
        event_filter["to_revision"] = min(to_revision or newest, newest)
        number = await _write_events(cli, client, cluster_id, event_filter, file) if newest else 0
    cli.out.note(count_of(number, "event"))


async def _write_events(
    cli: Cli, client: TrioClient, cluster_id: str, event_filter: EventFilter, file: Path | None
) -> int:
    number = 0
    first, last = event_filter.get("from_revision") or 1, event_filter.get("to_revision") or 1
    pages = client.every_event(**event_filter)
    with open_output(file) as stream, progress_bar(cli, last - first + 1) as advance:
        async with aclosing(pages):
            async for page in pages:
                for event in page.events:
                    line = exact_json.dumps(cloud_event(event, cluster_id), ensure_ascii=False)
                    stream.write(line + "\n")
                number += len(page.events)
                advance((page.cursor or last + 1) - first, number)
    return number


async def _import(
    cli: Cli,
    file: Annotated[
        Path, typer.Argument(help="A file of CloudEvents in JSON, or - to read standard input.")
    ],
    batch: Annotated[int, typer.Option("--batch", min=1, max=1000, help="Events per request.")] = (
        500
    ),
    encoding: Encoding = None,
    restart: Restart = False,
    break_glass: BreakGlass = None,
) -> None:
    """Publish the user events of a file, in order. An interrupted import can be resumed."""
    job = Import(
        cli=cli,
        file=file,
        encoding=encoding,
        restart=restart,
        break_glass=break_glass,
        deduplication_ms=MESSAGE_ID_WINDOW_MS,
    )
    result = await job.run(partial(_publish_events, batch))
    if isinstance(result, int):
        cli.out.print_result(
            f"{file} was already imported ({result} lines); use --restart to repeat it",
            {"lines": result, "published": 0, "complete": True},
        )
        return
    cli.out.print_result(
        f"{count_of(result['published'], 'event')} published, {result['known']} duplicates, "
        f"{result['skipped']} system events skipped",
        {**result, "complete": True},
    )


async def _publish_events(records_max: int, context: ImportContext) -> dict[str, int]:
    """Publish all records, and return the totals. Only `lines` includes earlier runs.

    Progress is saved even on an error or cancellation.
    """
    progress, totals = context.progress, {"published": 0, "known": 0, "skipped": 0}
    records = read_events(context.text)
    try:
        for batch in batches(records, progress, records_max):
            progress = replace(progress, sent=batch.end)
            context.save(progress)  # before anything is sent
            for trace_ids, items in group_by_trace(batch.records):
                correlation_id, causation_id, traceparent = trace_ids
                meta = [correlation_id, causation_id, None, traceparent] if any(trace_ids) else None
                _, fresh, *_ = await context.client.request("publish_batch", [items], trace=meta)
                totals["published"] += fresh
                totals["known"] += len(items) - fresh  # recent duplicates
            totals["skipped"] += sum(record.item is None for record in batch.records)
            progress = replace(progress, written=batch.end, digest=batch.digest)
            context.notify(len(batch.records))
        progress = replace(progress, complete=True)
    finally:
        context.save(progress)
    return {"lines": progress.written, **totals}


COMMANDS = {
    "event query": _query,
    "event get": _get,
    "event trace": _trace,
    "event export": _export,
    "event import": _import,
    "event replay": Lazy("groups.replays", "Deliver past events to a group again."),
    "event replays": Lazy("groups.replays", "List running and recently finished replays."),
    "event replay-cancel": Lazy("groups.replays", "Cancel a replay."),
}
