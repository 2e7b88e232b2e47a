"""Commands that are imported only when they run.

A group lists each by its name and a one-line summary. That keeps help and completion fast, and `kv
get` does not import what `cluster dev` needs.

Each module ends with a table `COMMANDS`, keyed by whole names such as "kv get". A value is the
command's function (see `add_command`), `Lazy` if another module has it, or the help text of a group
if that differs from its summary.
"""

import gc
from collections.abc import Mapping
from importlib import import_module
from typing import Any, ClassVar, NamedTuple

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_group


class Lazy(NamedTuple):
    """The module of a command or group, below `cluster.cli`, and its summary."""

    module: str
    summary: str


class LazyCommand(TyperCommand):
    """A placeholder for a command or group that has not been imported yet."""

    def __init__(self, path: str, module: str, summary: str) -> None:
        super().__init__(path.split()[-1], help=summary)
        self.path = path
        self.module = module

    def load(self, word: str = "") -> Any:
        """Import the module and return the real command.

        If `word` names a command of the group, only that one is built: each takes a millisecond.
        """
        command = self._build(import_module(f"cluster.cli.{self.module}").COMMANDS, word)
        if not gc.isenabled():  # `main` disabled it for the imports
            gc.freeze()
            gc.enable()
        return command

    def _build(self, table: Mapping[str, Any], word: str) -> Any:
        """Return the command at `path`, or else a group of the table's commands below `path`."""
        if callable(own := table.get(self.path, self.help)):
            return _command(self.path, own)
        paths = [path for path in table if path.startswith(f"{self.path} ")]
        if (chosen := f"{self.path} {word}") in paths:
            paths = [chosen]
        commands = [_command(path, table[path]) for path in paths]
        return LazyGroup(
            name=self.name, commands=commands, help=own, no_args_is_help=True, rich_markup_mode=None
        )


def _command(path: str, entry: Any) -> Any:
    """Convert a value of `COMMANDS` to a command, using a temporary Typer application."""
    # Imported late, because `cluster --help` does not need the client.
    from cluster.cli.framework.session import add_command

    if isinstance(entry, Lazy):
        return LazyCommand(path, *entry)
    holder, name = typer.Typer(rich_markup_mode=None), path.split()[-1]
    add_command(holder, name, entry)
    return get_group(holder).commands[name]


class LazyGroup(TyperGroup):
    """A group with lazy commands. `lazy_commands` maps each name to a module and a summary."""

    lazy_commands: ClassVar[Mapping[str, tuple[str, str]]] = {}

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands.update(
            {name: LazyCommand(name, *rest) for name, rest in self.lazy_commands.items()}
        )

    def invoke(self, ctx: Any) -> Any:
        """Run the command, and add a hint if a negative number was taken for an option."""
        try:
            return super().invoke(ctx)
        except typer.TyperException as error:
            is_number = getattr(error, "option_name", "")[1:2].isdigit()
            if is_number and ctx.parent is None:  # once, although nested groups see it too
                error.message += ". Put a value that starts with - last, after --"
            raise

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Resolve the command name, and load the command if it is lazy."""
        name, command, rest = super().resolve_command(ctx, args)
        return name, command.load(*rest[:1]) if isinstance(command, LazyCommand) else command, rest
