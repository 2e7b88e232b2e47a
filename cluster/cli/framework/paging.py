"""The options that page and search a list."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Annotated, Any

import typer

from cluster.cli.console.output import Output

Search = Annotated[
    str | None,
    typer.Option("--search", metavar="TEXT", help="List only those that contain this text."),
]
After = Annotated[
    str | None, typer.Option("--after", metavar="NAME", help="List only the names after this one.")
]
Limit = Annotated[
    int | None, typer.Option("--limit", min=1, help="Maximum number of results. Default: all.")
]
MaxResults = Annotated[int, typer.Option("--limit", min=1, help="Maximum number of results.")]
AllResults = Annotated[bool, typer.Option("--all", help="Show all results, ignoring --limit.")]


def note_next_page(
    out: Output, rows: Sequence[dict[str, Any]], field: str, limit: int | None
) -> None:
    """Say how to continue if the page is full. `field` holds the name in each row."""
    if len(rows) == limit:
        out.note(f"there may be more; continue with --after {rows[-1][field]}")


async def take(results: AsyncGenerator[Any], limit: int | None) -> tuple[list[Any], bool]:
    """Return the first `limit` results, and whether there are more."""
    found: list[Any] = []
    async with aclosing(results):
        async for each in results:
            if len(found) == limit:
                return found, True
            found.append(each)
    return found, False
