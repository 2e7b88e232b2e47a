"""`cluster kv import | export`: many keys from a file and to one."""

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

from cluster.cli.bulk import write_all
from cluster.cli.files import written
from cluster.cli.importing import Encoding, Import, Restart, Way
from cluster.cli.output import value_fields
from cluster.cli.quantities import count_of
from cluster.cli.session import BreakGlass, Cli, online
from cluster.client import Client, Entry
from cluster.protocol import LINEARIZABLE, prefix_range
from cluster.transfer.importer import Imported, Importer
from cluster.transfer.records import EVERY_COLUMN, Record, read_either, read_json, read_table

FORMATS: Final = {
    **dict.fromkeys((".ndjson", ".jsonl", ".json"), "ndjson"),
    **dict.fromkeys((".csv", ".tsv", ".tab"), "csv"),
}
SEPARATORS: Final = {"comma": ",", "semicolon": ";", "tab": "\t", r"\t": "\t"}


def register(group: typer.Typer) -> None:
    """Add the commands to `kv`."""
    online(group, "import")(_import)
    online(group, "export")(_export)


async def entries(
    client: Client, prefix: str, *, keys_only: bool = False, level: str = LINEARIZABLE
) -> AsyncGenerator[Entry, None]:
    """All keys that begin with `prefix`, page by page."""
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
    """A cluster as the importer sees it."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def write(self, records: Sequence[Record]) -> None:
        """Write records; the client repeats a request safely until the timeout."""
        operations = [["put", record.key, record.value, record.ttl_ms, None] for record in records]
        await write_all(self._client, operations)

    async def read(self, keys: Sequence[str]) -> list[Entry | None]:
        """What is there now, asked for all at once."""
        found: list[Entry | None] = [None] * len(keys)

        async def read_one(index: int) -> None:
            found[index] = await self._client.get(keys[index])

        async with trio.open_nursery() as nursery:
            for index in range(len(keys)):
                nursery.start_soon(read_one, index)
        return found


async def _import(
    cli: Cli,
    file: Annotated[Path, typer.Argument(help="JSON or a table (CSV); - reads from input.")],
    file_format: Annotated[
        str | None,
        typer.Option("--format", help="ndjson or csv; default: the file's name, or what it says."),
    ] = None,
    key_column: Annotated[str, typer.Option("--key-column", help="CSV: the key.")] = "key",
    value_column: Annotated[
        str | None,
        typer.Option(
            "--value-column",
            help=f'CSV: the value, or "{EVERY_COLUMN}": all others. Default: "value", or all.',
        ),
    ] = None,
    separator: Annotated[
        str | None,
        typer.Option("--separator", help="CSV: comma, semicolon, tab or any other character."),
    ] = None,
    encoding: Encoding = None,
    batch: Annotated[int, typer.Option("--batch", min=1, max=1000, help="Keys per request.")] = 100,
    in_flight: Annotated[
        int, typer.Option("--in-flight", min=1, max=64, help="Requests at a time.")
    ] = 8,
    changed_only: Annotated[
        bool, typer.Option("--changed-only", help="Read first, write only what differs.")
    ] = False,
    restart: Restart = False,
    break_glass: BreakGlass = None,
) -> None:
    """Write the keys of a file: in atomic batches, resumable, each record exactly once."""
    read = _reader(file, file_format, key_column, value_column, separator)

    async def write(way: Way) -> Imported:
        importer = Importer(
            ClientTarget(way.client),
            way.progress,
            save=way.save,
            wall_ms=lambda: time.time_ns() // 1_000_000,
            records_max=batch,
            in_flight_max=in_flight,
            changed_only=changed_only,
            notify=way.notify,
        )
        return await importer.run(read(way.text))

    what = Import(
        cli=cli,
        file=file,
        encoding=encoding,
        restart=restart,
        break_glass=break_glass,
        compares=changed_only,
    )
    result = await what.run(write)
    if isinstance(result, int):
        records = count_of(result, "record")
        cli.out.say(
            f"{file} was imported before ({records}); --changed-only compares it with the cluster, "
            "--restart writes it again",
            {"records": result, "written": 0, "unchanged": 0, "expired": 0, "complete": True},
        )
        return
    over = f", {result.expired} expired" if result.expired else ""
    records = count_of(result.records, "record")
    cli.out.say(
        f"{records}: {result.written} written, {result.unchanged} unchanged{over}",
        {**asdict(result), "complete": True},
    )


async def _export(
    cli: Cli,
    prefix: Annotated[str, typer.Argument(help="Keys that begin with this.")] = "",
    file: Annotated[Path | None, typer.Option("--file", help="Default: output.")] = None,
) -> None:
    """Write keys as NDJSON that `kv import` reads. Pages are consistent, not the whole."""
    number = 0
    with written(file) as stream:
        async with cli.client() as client, aclosing(entries(client, prefix)) as every:
            async for entry in every:
                assert entry.value is not None
                fields: dict[str, object] = {"key": entry.key, **value_fields(entry.value)}
                if entry.expires_ms is not None:
                    fields["expires_ms"] = entry.expires_ms
                stream.write(json.dumps(fields, ensure_ascii=False) + "\n")
                number += 1
    cli.out.note(count_of(number, "key"))


def _reader(
    file: Path,
    file_format: str | None,
    key_column: str,
    value_column: str | None,
    separator: str | None,
) -> Callable[[Iterator[str]], Iterator[Record]]:
    if separator is not None:
        separator = SEPARATORS.get(separator, separator)
        if len(separator) != 1 or separator in '"\r\n':
            raise typer.BadParameter("--separator is comma, semicolon, tab or another character")
    table = partial(
        read_table, key_column=key_column, value_column=value_column, separator=separator
    )
    chosen = file_format or FORMATS.get(file.suffix.lower())
    if chosen == "csv" or (separator and not file_format):
        return table
    if chosen is None:
        return partial(read_either, table=table)
    if chosen != "ndjson":
        raise typer.BadParameter(f"--format is ndjson or csv, got {chosen!r}")
    return read_json
