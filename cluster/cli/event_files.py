"""`cluster event export | import`: copy events to and from NDJSON files of CloudEvents."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.cli.files import bar, written
from cluster.cli.importing import IMPORT_TIMEOUT_S, Encoding, Import, ImportContext, Restart
from cluster.cli.quantities import count_of
from cluster.cli.session import BreakGlass, Cli, online
from cluster.client import Client, EventFilter
from cluster.transfer.events import EventImporter, Imported, Trace, read_events
from hooks.events.publisher import cloud_event
from pubsub import exact_json
from pubsub.limits import MESSAGE_ID_WINDOW_MS


def register(group: typer.Typer, wanted: Callable[..., EventFilter]) -> None:
    """Add the commands to `event`. `wanted` builds a filter from their options."""

    async def export(
        cli: Cli,
        file: Annotated[
            Path | None,
            typer.Option("--file", help="Write to this new file instead of standard output."),
        ] = None,
        pattern: Annotated[
            str | None,
            typer.Option("--pattern", help="Include only topics that match this pattern."),
        ] = None,
        key: Annotated[
            str | None, typer.Option("--key", help="Include only events with this key.")
        ] = None,
        from_revision: Annotated[
            int | None, typer.Option("--from-revision", min=1, help="First revision to include.")
        ] = None,
        to_revision: Annotated[
            int | None, typer.Option("--to-revision", min=1, help="Last revision to include.")
        ] = None,
        since: Annotated[
            str | None,
            typer.Option(
                "--since",
                help="Include only events since this time (2026-01-31T12:00) or age (10m).",
            ),
        ] = None,
        until: Annotated[
            str | None,
            typer.Option(
                "--until",
                help="Include only events up to this time or age. A date includes the whole day.",
            ),
        ] = None,
    ) -> None:
        """Export events in log order as CloudEvents, one per line."""
        async with cli.client(timeout_s=max(cli.timeout_s, IMPORT_TIMEOUT_S)) as client:
            status = await client.request("status", timeout_ms=int(cli.timeout_s * 1000))
            cluster_id = status["cluster_id"]
            event_filter = wanted(
                cluster_id,
                pattern=pattern,
                key=key,
                actor=None,
                correlation_id=None,
                causation_id=None,
                from_revision=from_revision,
                to_revision=to_revision,
                since=since,
                until=until,
            )
            # Exclude events that are published during the export.
            newest = int(status["revision"])
            event_filter["to_revision"] = min(to_revision or newest, newest)
            number = await _export(cli, client, cluster_id, event_filter, file) if newest else 0
        cli.out.note(count_of(number, "event"))

    online(group, "export")(export)
    online(group, "import")(_import)


class ClientTarget:
    """The importer's interface to the cluster."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def publish(self, items: list[list[Any]], trace: Trace) -> int:
        """Publish one atomic batch. The client retries it safely until the timeout."""
        correlation_id, causation_id, traceparent = trace
        meta = [correlation_id, causation_id, None, traceparent] if any(trace) else None
        _, count, *_ = await self._client.request("publish_batch", [items], trace=meta)
        return int(count)


async def _export(
    cli: Cli, client: Client, cluster_id: str, event_filter: EventFilter, file: Path | None
) -> int:
    number = 0
    first, last = event_filter.get("from_revision") or 1, event_filter.get("to_revision") or 1
    pages = client.every_event(**event_filter)
    with written(file) as stream, bar(cli, last - first + 1) as advance:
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

    async def publish(context: ImportContext) -> Imported:
        target = ClientTarget(context.client)
        importer = EventImporter(
            target, context.progress, save=context.save, records_max=batch, notify=context.notify
        )
        return await importer.run(read_events(context.text))

    job = Import(
        cli=cli,
        file=file,
        encoding=encoding,
        restart=restart,
        break_glass=break_glass,
        known_ms=MESSAGE_ID_WINDOW_MS,
    )
    result = await job.run(publish)
    if isinstance(result, int):
        cli.out.say(
            f"{file} was already imported ({result} lines); use --restart to repeat it",
            {"lines": result, "published": 0, "complete": True},
        )
        return
    cli.out.say(
        f"{count_of(result.published, 'event')} published, {result.known} duplicates, "
        f"{result.skipped} system events skipped",
        {**result._asdict(), "complete": True},
    )
