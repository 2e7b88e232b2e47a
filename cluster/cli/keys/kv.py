"""`cluster kv put | get | increment | delete`: commands for a single key."""

import re
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import value_fields
from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.files import ValueFile, value_bytes
from cluster.cli.framework.lazy_commands import Lazy
from cluster.cli.framework.session import BreakGlass, Cli, Local
from cluster.cli.framework.wait_for import WaitFor, check_handlers, finish_write
from cluster.core.system.terminal import count_of
from tremula.client import Entry, TrioClient
from tremula.client.api.effects import delete, increment, put
from tremula.client.api.results import entry_from_wire
from tremula.effects import Effect, compare, txn
from tremula.errors import LockLost
from tremula.protocol import LINEARIZABLE, LOCAL
from tremula.values.lease_ids import format_lease_id, parse_lease_id
from tremula.values.units import as_duration

Key = Annotated[str, typer.Argument(help="The key.")]
ExpectedRevision = Annotated[
    int | None,
    typer.Option(
        "--expected-revision",
        min=0,
        help="Apply only if the key is at this revision. 0 means that it must not exist.",
    ),
]
Fence = Annotated[
    str | None,
    typer.Option(
        "--fence", metavar="NAME:TOKEN", help="Apply only if this fencing token holds the lock."
    ),
]


async def _put(
    cli: Cli,
    key: Key,
    value: Annotated[
        str | None, typer.Argument(help="The value, or - to read it from standard input.")
    ] = None,
    file: ValueFile = None,
    ttl_ms: Annotated[
        int | None, duration_option("--ttl", min=1, help="Delete the key after this time.")
    ] = None,
    lease: Annotated[
        int | None,
        typer.Option(
            "--lease", parser=parse_lease_id, metavar="ID", help="Delete the key with this lease."
        ),
    ] = None,
    expected_revision: ExpectedRevision = None,
    fence: Fence = None,
    wait_for: WaitFor = None,
    break_glass: BreakGlass = None,
) -> None:
    """Set the value of a key."""
    if ttl_ms is not None and lease is not None:
        raise typer.BadParameter("specify either --ttl or --lease")
    data = value_bytes(value, file)
    async with cli.writer(break_glass) as client:
        await check_handlers(client, wait_for)
        effect = put(
            key, data, ttl=as_duration(ttl_ms), expected_revision=expected_revision, lease=lease
        )
        revision = await _write(client, effect, fence)
        written = {"key": key, "revision": revision}
        await finish_write(cli, client, f"revision {revision}", written, wait_for)


async def _get(
    cli: Cli,
    key: Key,
    raw: Annotated[
        bool, typer.Option("--raw", help="Print only the value bytes, without a newline.")
    ] = False,
    local: Local = False,
) -> None:
    """Print the value of a key."""
    async with cli.client() as client:
        entry = await client.get(key, level=LOCAL if local else LINEARIZABLE)
    if entry is None or entry.value is None:
        raise Failure(f"there is no key {key!r}")
    if cli.out.as_json:
        cli.out.json_line(entry_fields(entry))
    else:
        cli.out.raw(entry.value if raw else entry.value + b"\n")
        if entry.lease and not raw:
            cli.out.note(f"lease {format_lease_id(entry.lease)}")


async def _increment(
    cli: Cli,
    key: Key,
    amount: Annotated[int, typer.Option("--by", help="What to add. It may be negative.")] = 1,
    fence: Fence = None,
    wait_for: WaitFor = None,
    break_glass: BreakGlass = None,
) -> None:
    """Add to the integer in a key, and print the new value. A missing key counts as 0."""
    async with cli.writer(break_glass) as client:
        await check_handlers(client, wait_for)
        entry = entry_from_wire(await _write(client, increment(key, amount), fence))
        value = int(entry.value or 0)
        written = {"key": key, "value": value, "revision": entry.mod_revision}
        await finish_write(cli, client, str(value), written, wait_for)


async def _delete(
    cli: Cli,
    key: Annotated[str | None, typer.Argument(help="The key.")] = None,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Delete all keys with this prefix.")
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Do not prompt for confirmation with --prefix.")
    ] = False,
    expected_revision: ExpectedRevision = None,
    fence: Fence = None,
    break_glass: BreakGlass = None,
) -> None:
    """Delete a key, or all keys with a prefix."""
    if (key is None) == (prefix is None):
        raise typer.BadParameter("specify either a key or --prefix")
    if prefix is not None and fence is not None:
        raise typer.BadParameter("--fence applies to one key, not to --prefix")
    async with cli.writer(break_glass) as client:
        if prefix is not None:
            await _delete_all(cli, client, prefix, yes=yes)
            return
        assert key is not None
        revision = await _write(client, delete(key, expected_revision=expected_revision), fence)
    if not revision:
        raise Failure(f"there is no key {key!r}")
    cli.out.print_result(f"revision {revision}", {"key": key, "revision": revision})


async def _write(client: TrioClient, effect: Effect, fence: str | None) -> Any:
    """Apply a write of one key, unless the fence fails. Return the request's result."""
    if fence is None:
        return await client.request(*effect)
    name, _, token = fence.rpartition(":")
    if not (name and re.fullmatch("[0-9]{1,18}", token)):
        raise typer.BadParameter(f"--fence: expected NAME:TOKEN, got {fence!r}")
    succeeded, results = await client.request(
        *txn([compare(name, "lock", "=", int(token))], [effect])
    )
    if not succeeded:
        raise Failure(f'token {token} does not hold lock "{name}"', error_code=LockLost.kind)
    return results[0]


async def _delete_all(cli: Cli, client: TrioClient, prefix: str, *, yes: bool) -> None:
    """Delete the keys with a prefix page by page, after the user confirms their number."""
    count = await client.count(prefix=prefix)
    keys = f"{count_of(count, 'key')} that begin{'s' if count == 1 else ''}"
    if count and not yes:
        if not cli.out.is_interactive:
            raise Failure(f"{keys} with {prefix!r}; use --yes to delete them", code=Exit.USAGE)
        typer.confirm(f"Delete {keys} with {prefix!r}?", abort=True)
    from cluster.cli.framework.bulk import write_all

    deleted, after, more = 0, None, count > 0
    while more:
        page = await client.range(prefix=prefix, after=after, keys_only=True)
        deleted += await write_all(client, [delete(entry.key) for entry in page.entries])
        more, after = page.more, page.entries[-1].key if page.entries else None
    cli.out.print_result(f"{deleted} deleted", {"prefix": prefix, "deleted": deleted})


def entry_fields(entry: Entry) -> dict[str, object]:
    """Return the JSON fields of a key."""
    value = {} if entry.value is None else value_fields(entry.value)
    return {
        "key": entry.key,
        **value,
        "revision": entry.mod_revision,
        "create_revision": entry.create_revision,
        "mod_revision": entry.mod_revision,
        "version": entry.version,
        "expires_ms": entry.expires_ms,
        "lease": entry.lease and format_lease_id(entry.lease),
    }


COMMANDS = {
    "kv put": _put,
    "kv get": _get,
    "kv increment": _increment,
    "kv delete": _delete,
    "kv list": Lazy("keys.ranges", "List keys in order."),
    "kv watch": Lazy("keys.ranges", "Print changes to keys as they happen."),
    "kv import": Lazy("import_export.transfer", "Import keys from a JSON or CSV file."),
    "kv export": Lazy("import_export.transfer", "Export keys as NDJSON."),
}
