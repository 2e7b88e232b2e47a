"""Argument types that validate handler and group names."""

from typing import Annotated

import typer

from tremula.events.topics import validate_name


def _checked(name: str) -> str:
    is_text = name.encode(errors="replace").decode() == name
    if problem := validate_name(name, "name") if is_text else "name: not valid UTF-8":
        raise typer.BadParameter(problem)
    return name


HandlerName = Annotated[str, typer.Argument(help="The handler's name.", callback=_checked)]
GroupName = Annotated[str, typer.Argument(help="The group's name.", callback=_checked)]
