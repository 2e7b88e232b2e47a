"""`cluster kv import | export`: copy keys from and to files.

An import has three parts. `Import` opens the file, and keeps the progress from which an interrupted
run resumes. A parser turns the text into records: `_reader` chooses it, unless the file is an
export of Consul or etcd. `Importer` then writes the records in batches, through `ClientTarget`.
"""

import json
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import trio
import typer

from cluster.cli.console.output import value_fields
from cluster.cli.framework.bulk import write_all
from cluster.cli.framework.files import OutputFile, open_output
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.cli.import_export.exports import CONSUL, ETCD, ExportReader, detect
from cluster.cli.import_export.importer import Imported, Importer
from cluster.cli.import_export.importing import Encoding, Import, ImportContext, Restart, spooled
from cluster.cli.import_export.records import (
    EVERY_COLUMN,
    Record,
    read_json,
    read_json_or_table,
    read_table,
)
from cluster.core.system.terminal import count_of
from tremula.client import Entry, TrioClient
from tremula.effects import Effect
from tremula.protocol import LINEARIZABLE, prefix_range
from tremula.values.lease_ids import format_lease_id

FORMATS: Final = {
    **dict.fromkeys((".ndjson", ".jsonl", ".json"), "ndjson"),
    **dict.fromkeys((".csv", ".tsv", ".tab"), "csv"),
}
SEPARATORS: Final = {"comma": ",", "semicolon": ";", "tab": "\t", r"\t": "\t"}


async def entries(
    client: TrioClient, prefix: str, *, keys_only: bool = False, level: str = LINEARIZABLE
) -> AsyncGenerator[Entry]:
    """Yield all keys with a prefix, page by page."""
    start, end = prefix_range(prefix)
    after: str | None = None
    while True:
        page = await client.range(start, end, after=after, keys_only=keys_only, level=level)
        for entry in page.entries:
            yield entry
        if not page.more:
            return
        after = page.entries[-1].key


class ClientTarget:
    """The importer's interface to the cluster."""

    def __init__(self, client: TrioClient) -> None:
        self._client = client

    async def write(self, records: Sequence[Record]) -> None:
        """Write records; the client repeats a request safely until the timeout."""
        puts = [Effect("put", (each.key, each.value, each.ttl_ms, None)) for each in records]
        await write_all(self._client, puts)

    async def read(self, keys: Sequence[str]) -> list[Entry | None]:
        """Read the current entries concurrently."""
        found: list[Entry | None] = [None] * len(keys)

        async def read_one(index: int) -> None:
            found[index] = await self._client.get(keys[index])

        async with trio.open_nursery() as nursery:
            for index in range(len(keys)):
                nursery.start_soon(read_one, index)
        return found


async def _import(
    cli: Cli,
    file: Annotated[Path, typer.Argument(help="A JSON or CSV file, or - to read standard input.")],
    file_format: Annotated[
        str | None,
        typer.Option(
            "--format",
            help="ndjson, csv, consul or etcd. Default: detect it from the file name or content.",
        ),
    ] = None,
    key_column: Annotated[
        str, typer.Option("--key-column", help="CSV column that contains the key.")
    ] = "key",
    value_column: Annotated[
        str | None,
        typer.Option(
            "--value-column",
            help=f'CSV column with the value, or "{EVERY_COLUMN}" for all other columns. '
            'Default: "value" if present, or else all.',
        ),
    ] = None,
    separator: Annotated[
        str | None,
        typer.Option(
            "--separator", help="CSV separator: comma, semicolon, tab or any other character."
        ),
    ] = None,
    encoding: Encoding = None,
    batch: Annotated[int, typer.Option("--batch", min=1, max=1000, help="Keys per request.")] = 100,
    in_flight: Annotated[
        int, typer.Option("--in-flight", min=1, max=64, help="Maximum concurrent requests.")
    ] = 8,
    changed_only: Annotated[
        bool, typer.Option("--changed-only", help="Write only the keys whose values differ.")
    ] = False,
    keep_leased: Annotated[
        bool,
        typer.Option(
            "--keep-leased", help="Import keys that have a lease, as keys that never expire."
        ),
    ] = False,
    skip_invalid: Annotated[
        bool,
        typer.Option(
            "--skip-invalid", help="Leave out etcd or Consul keys that are too large or not UTF-8."
        ),
    ] = False,
    restart: Restart = False,
    break_glass: BreakGlass = None,
) -> None:
    """Import keys from a JSON or CSV file.

    It also recognizes the output of `consul kv export` and of `etcdctl get --prefix -w json`.
    Records are written in atomic batches, each exactly once. An interrupted import can be resumed.
    """
    read = _reader(file, file_format, key_column, value_column, separator)

    async def write(context: ImportContext) -> tuple[Imported, ExportReader]:
        export = ExportReader(keeps_leased=keep_leased, skips_invalid=skip_invalid)
        importer = Importer(
            ClientTarget(context.client),
            context.progress,
            save=context.save,
            wall_ms=lambda: time.time_ns() // 1_000_000,
            records_max=batch,
            in_flight_max=in_flight,
            changed_only=changed_only,
            notify=context.notify,
        )
        warn = partial(cli.out.note, style="yellow")
        source, text = (file_format, context.text) if file_format else detect(context.text, warn)
        if source not in (CONSUL, ETCD):
            return await importer.run(export.filter_leased(read(text))), export
        async with spooled(export.read(source, text)) as records:
            return await importer.run(records), export

    job = Import(
        cli=cli,
        file=file,
        encoding=encoding,
        restart=restart,
        break_glass=break_glass,
        compares=changed_only,
    )
    result = await job.run(write)
    if isinstance(result, int):
        records = count_of(result, "record")
        cli.out.print_result(
            f"{file} was already imported ({records}); --changed-only compares it with the "
            "cluster, "
            "--restart writes it again",
            {"records": result, "written": 0, "unchanged": 0, "expired": 0, "complete": True},
        )
    else:
        _print_totals(cli, *result)


def _print_totals(cli: Cli, result: Imported, export: ExportReader) -> None:
    records = result.records + export.skipped
    fields = {**asdict(result), "records": records, "complete": True}
    if warnings := export.warnings():
        fields |= {"skipped": export.skipped, "warnings": warnings}
    for warning in warnings:
        cli.out.note(f"warning: {warning}", style="yellow")
    text = f"{count_of(records, 'record')}: {result.written} written, {result.unchanged} unchanged"
    text += f", {result.expired} expired" if result.expired else ""
    text += f", {export.skipped} skipped" if export.skipped else ""
    cli.out.print_result(text, fields)


async def _export(
    cli: Cli,
    prefix: Annotated[str, typer.Argument(help="Key prefix. Default: all keys.")] = "",
    file: OutputFile = None,
) -> None:
    """Export keys as NDJSON for `kv import`.

    The keys are read in pages. A warning says if they changed in the meantime.
    """
    number = 0
    with open_output(file) as stream:
        async with cli.client() as client, aclosing(entries(client, prefix)) as every:
            began = await _current_revision(client, prefix)
            async for entry in every:
                assert entry.value is not None
                fields: dict[str, object] = {"key": entry.key, **value_fields(entry.value)}
                if entry.expires_ms is not None:
                    fields["expires_ms"] = entry.expires_ms
                if entry.lease is not None:
                    fields["lease"] = format_lease_id(entry.lease)
                stream.write(json.dumps(fields, ensure_ascii=False) + "\n")
                number += 1
            if not await _is_unchanged(client, prefix, began, number):
                cli.out.note(
                    "warning: keys changed during the export, so it may mix older and newer data;"
                    " stop the writers, or use `cluster backup create`",
                    style="yellow",
                )
    cli.out.note(count_of(number, "key"))


async def _is_unchanged(client: TrioClient, prefix: str, revision: int, count: int) -> bool:
    """Return whether a prefix still has `count` keys, and none was written after `revision`."""
    if await _current_revision(client, prefix) == revision:
        return True
    async with aclosing(entries(client, prefix, keys_only=True)) as every:
        async for entry in every:
            if entry.mod_revision > revision:
                return False
            count -= 1
    return count == 0


async def _current_revision(client: TrioClient, prefix: str) -> int:
    """Return the cluster's revision, with a request that needs only access to the prefix."""
    page = await client.range(prefix=prefix, keys_only=True, limit=1)
    return page.revision


def _reader(
    file: Path,
    file_format: str | None,
    key_column: str,
    value_column: str | None,
    separator: str | None,
) -> Callable[[Iterator[str]], Iterator[Record]]:
    """Return the parser that the options or the file's suffix select."""
    if separator is not None:
        separator = SEPARATORS.get(separator, separator)
        if len(separator) != 1 or separator in '"\r\n':
            raise typer.BadParameter(
                "--separator must be comma, semicolon, tab or another character"
            )
    table = partial(
        read_table, key_column=key_column, value_column=value_column, separator=separator
    )
    chosen = file_format or FORMATS.get(file.suffix.lower())
    if chosen == "csv" or (separator and not file_format):
        return table
    if chosen is None:
        return partial(read_json_or_table, table=table)
    if chosen not in ("ndjson", CONSUL, ETCD):
        raise typer.BadParameter(f"--format must be ndjson, csv, consul or etcd, got {chosen!r}")
    return read_json


COMMANDS = {"kv import": _import, "kv export": _export}
