"""`cluster hook capture ...`: control how much of each value the event log stores."""

from typing import Annotated

import typer

from cluster.cli.console.quantities import show_size, size_option
from cluster.cli.framework.session import Cli
from hooks.capture import FULL, MODES, TRUNCATED
from tremula.events.topics import did_you_mean

COLUMNS = ("prefix", "mode", "bytes")
EVERY_KEY = "(every key)"

Prefix = Annotated[str, typer.Argument(help='Key prefix. Use "" for all keys.')]


async def _list(cli: Cli) -> None:
    """List the capture rules. The longest matching prefix applies to a key."""
    rules = await cli.request("capture.list")
    cli.out.show_table(
        {"rules": rules},
        COLUMNS,
        ([rule["prefix"] or EVERY_KEY, rule["mode"], show_size(rule["bytes"])] for rule in rules),
    )
    if not rules:
        cli.out.note("there are no rules: the log keeps every value")


async def _set(
    cli: Cli,
    prefix: Prefix,
    mode: Annotated[
        str,
        typer.Argument(help="full, truncated, hash (SHA-256 and size) or none (size only)."),
    ],
    size: Annotated[
        int | None, size_option("--bytes", help="Bytes to keep in truncated mode, such as 1KiB.")
    ] = None,
) -> None:
    """Set how much of future values the event log stores. The store always keeps whole values."""
    if mode not in MODES:
        raise typer.BadParameter(
            f"the mode must be one of {', '.join(MODES)}{did_you_mean(mode, MODES)}"
        )
    if size is not None and mode != TRUNCATED:
        raise typer.BadParameter(f"--bytes requires the mode {TRUNCATED}")
    changed = await cli.request("capture.set", [prefix, mode, size])
    cli.out.print_result(
        f"{'set' if changed else 'unchanged'}: {prefix or EVERY_KEY} {mode}",
        {"prefix": prefix, "mode": mode, "changed": changed},
    )
    if changed and mode != FULL:
        cli.out.note("events already in the log are not changed")


async def _delete(cli: Cli, prefix: Prefix) -> None:
    """Delete a capture rule. Its keys fall back to the rule of a shorter prefix, if any."""
    await cli.request("capture.delete", [prefix])
    cli.out.print_result(f"deleted: {prefix or EVERY_KEY}", {"prefix": prefix})


COMMANDS = {
    "hook capture": "Control how much of each written value the event log stores.",
    "hook capture list": _list,
    "hook capture set": _set,
    "hook capture delete": _delete,
}
