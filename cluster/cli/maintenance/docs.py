"""`cluster docs`: print the installed manual."""

from typing import Annotated

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output
from cluster.core.system import manual
from tremula.events.topics import did_you_mean


def _docs(
    out: Output,
    page: Annotated[
        str | None,
        typer.Argument(help="A page, such as runbooks/node-down. The folder may be omitted."),
    ] = None,
) -> None:
    """Print a runbook or another page of the manual, or list them. It needs no network."""
    names = [*manual.pages()]
    if page is None:
        out.show({"pages": names}, lambda: out.line("\n".join(names)))
    elif name := manual.find_page(page):
        text = manual.pages()[name].read_text("utf-8")
        out.show({"page": name, "text": text}, lambda: out.line(text.rstrip()))
    else:
        guess = did_you_mean(page, [*names, *(each.rpartition("/")[2] for each in names)])
        message = f'the manual has no page "{page}"{guess}'
        raise Failure(message, hint="`cluster docs` lists the pages.", code=Exit.USAGE)


COMMANDS = {"docs": _docs}
