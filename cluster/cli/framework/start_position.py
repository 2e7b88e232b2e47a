"""Parse the log position at which a reader starts, and the number of events that it reads."""

from typing import Annotated, Final

import typer

from cluster.cli.console.times import parse_time
from tremula.values.timestamps import quote_with_cause

START_HELP: Final = (
    'Log position: "latest", "earliest", a revision, a time (2026-01-31T12:00) or an age (10m).'
)
Start = Annotated[str, typer.Option("--from", help=START_HELP)]
Count = Annotated[int | None, typer.Option("--count", min=1, help="Exit after this many events.")]
ResumeAt = Annotated[
    str | None,
    typer.Option(
        "--from", help=f"Resume at this position instead of the current one. {START_HELP}"
    ),
]


def parse_start(text: str, now_ms: int | None = None) -> int | str | list[object]:
    """Return a keyword, a revision or `["time", wall_ms]`. A time without a zone is local."""
    if text in ("latest", "earliest"):
        return text
    if text.isascii() and text.isdigit() and int(text) >= 1:
        return int(text)
    wall_ms = parse_time(text, now_ms)
    if wall_ms is None:
        raise typer.BadParameter(
            'expected "latest", "earliest", a revision from 1, a time like 2026-01-31T12:00 '
            f"or an age like 10m, got {quote_with_cause(text)}"
        )
    return ["time", wall_ms]
