"""Commands that are imported when somebody runs them.

A group lists such a command by its name and one line of help, so that help and completion are
quick, and `kv get` does not import what `cluster dev` needs.
"""

from __future__ import annotations

import gc
from collections.abc import Mapping
from importlib import import_module
from typing import Any, ClassVar

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_group


class Late(TyperCommand):
    """Stands for a command, or for a group of them, in the list of its group."""

    def __init__(self, name: str, module: str, summary: str) -> None:
        super().__init__(name, help=summary)
        self.module = module

    def load(self, word: str = "") -> Any:
        """The command itself, as `register` of its module adds it to a group. A group has only the
        command that the next word names, if there is one: each takes a millisecond to make."""
        holder = typer.Typer(rich_markup_mode=None)
        import_module(f"cluster.cli.{self.module}").register(holder)
        for group in (info.typer_instance for info in holder.registered_groups):
            if group and (named := [c for c in group.registered_commands if c.name == word]):
                group.registered_commands = named
        assert self.name is not None
        command = get_group(holder).commands[self.name]
        if not gc.isenabled():  # `main` disabled it for the imports
            gc.freeze()
            gc.enable()
        return command


class Group(TyperGroup):
    """A group with late commands: for each name the module of this package, and a summary."""

    late: ClassVar[Mapping[str, tuple[str, str]]] = {}

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands.update({name: Late(name, *rest) for name, rest in self.late.items()})

    def invoke(self, ctx: Any) -> Any:
        """Run the command that the arguments name."""
        try:
            return super().invoke(ctx)
        except typer.TyperException as error:
            is_number = getattr(error, "option_name", "")[1:2].isdigit()
            if is_number and "--" not in error.message:  # a group around this one has it too
                error.message += ". A value that begins with - goes last, behind --"
            raise

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """The command that the arguments name, and what is left of them."""
        name, command, rest = super().resolve_command(ctx, args)
        return name, command.load(*rest[:1]) if isinstance(command, Late) else command, rest
