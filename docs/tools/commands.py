"""Render the command reference from the command line's own definitions."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup

from cluster.cli.app import app
from cluster.cli.framework.lazy_commands import LazyCommand
from docs.tools.tables import code_list, escape, table

# Most commands have these options, so the page describes them once.
_COMMON = (
    "--endpoints",
    "--ca",
    "--certificate",
    "--key-file",
    "--token-file",
    "--timeout",
    "--json",
)
_HEADER = ("Argument or option", "Description")


def render_commands() -> str:
    commands = dict(_walk(typer.main.get_group(app), "cluster"))
    common = [row for row in _rows(commands["cluster kv get"]) if row[0] in _COMMON]
    index = [
        (f"[`{name}`](#{name.replace(' ', '-')})", _paragraphs(command)[0])
        for name, command in commands.items()
        if name.count(" ") == 1
    ]
    blocks = [table(("Command", "Purpose"), index), "## Common options"]
    blocks.append(table(_HEADER, [row[1:] for row in common]))
    for name, command in commands.items():
        blocks.append(f"{'#' * (name.count(' ') + 1)} `{name}`")
        blocks += map(escape, _paragraphs(command))
        if isinstance(command, TyperGroup):
            continue
        usage = command.collect_usage_pieces(typer.Context(command))
        blocks.append(f"```text\n{name} {' '.join(usage)}\n```")
        rows = _rows(command)
        if own := [row[1:] for row in rows if row not in common]:
            blocks.append(table(_HEADER, own))
        if shared := [row[0] for row in rows if row in common]:
            names = "all" if len(shared) == len(common) else code_list(shared)
            blocks.append(f"[Common options](#common-options): {names}.")
    return "\n\n".join(blocks)


def _walk(group: TyperGroup, path: str) -> Iterator[tuple[str, Any]]:
    """Yield every command and group under its full name, in alphabetical order."""
    for name, listed in sorted(group.commands.items()):
        command = listed.load() if isinstance(listed, LazyCommand) else listed
        if not command.hidden:
            yield f"{path} {name}", command
            if isinstance(command, TyperGroup):
                yield from _walk(command, f"{path} {name}")


def _paragraphs(command: Any) -> list[str]:
    return inspect.cleandoc(command.help or "").replace("\b", "").split("\n\n")


def _rows(command: Any) -> list[tuple[str, str, str]]:
    """Return the name, syntax and description of each visible parameter, as in `--help`."""
    context = typer.Context(command)
    rows = []
    for parameter in command.params:
        if record := parameter.get_help_record(context):
            name = "" if isinstance(parameter, TyperArgument) else max(parameter.opts, key=len)
            rows.append((name, f"`{record[0]}`", record[1]))
    return rows
