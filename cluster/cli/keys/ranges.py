"""`cluster kv list | watch`: commands for a range of keys."""

from typing import Annotated

import typer

from cluster.cli.console.output import Brief
from cluster.cli.framework.event_output import cluster_id_of, show_events
from cluster.cli.framework.paging import AllResults, MaxResults, take
from cluster.cli.framework.session import Cli, Local
from cluster.cli.framework.start_position import Count, Start, parse_start
from cluster.cli.import_export import transfer
from cluster.cli.keys.kv import entry_fields
from tremula.protocol import LINEARIZABLE, LOCAL, prefix_range

LIST_KEYS_DEFAULT = 1_000

Prefix = Annotated[str, typer.Argument(help="Key prefix. Default: all keys.")]


async def _list(
    cli: Cli,
    prefix: Prefix = "",
    limit: MaxResults = LIST_KEYS_DEFAULT,
    every: AllResults = False,
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Omit the values.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Print only the number of keys.")] = False,
    local: Local = False,
) -> None:
    """List keys in order."""
    level = LOCAL if local else LINEARIZABLE
    start, end = prefix_range(prefix)
    async with cli.client() as client:
        if count:
            number = await client.count(start, end, level=level)
            cli.out.print_result(number, {"prefix": prefix, "count": number})
            return
        found = transfer.entries(client, prefix, keys_only=keys_only, level=level)
        entries, more = await take(found, None if every else limit)
    columns = ["key", "revision", "version"] + ([] if keys_only else ["value"])

    rows = (
        (entry.key, entry.mod_revision, entry.version)
        + (() if entry.value is None else (Brief(entry.value, 60),))
        for entry in entries
    )
    cli.out.show_table({"entries": [*map(entry_fields, entries)], "more": more}, columns, rows)
    if more:
        cli.out.note(f"showing the first {len(entries)}; use --all to show the rest")


async def _watch(
    cli: Cli,
    prefix: Prefix = "",
    start: Start = "latest",
    count: Count = None,
) -> None:
    """Print changes to keys as they happen, until Ctrl-C."""
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        async with client.watch(prefix, parse_start(start)) as changes:
            await show_events(cli.out, changes, cluster_id, count)


COMMANDS = {"kv list": _list, "kv watch": _watch}
