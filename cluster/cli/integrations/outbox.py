"""`cluster outbox ...`: relay the outbox of a SQL database, and manage its rows."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated, Literal

import trio
import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.output import Brief, Output, cell
from cluster.cli.framework.session import Cli
from tremula.client.api.jobs.stop_signals import on_stop_signal
from tremula.client.blocking import BlockingClient, open_client
from tremula.outbox import OutboxError, Relay, Table, schema
from tremula.values.units import as_duration

Url = Annotated[
    str,
    typer.Option(
        "--database", envvar="DATABASE_URL", metavar="URL",
        help="postgresql://USER@HOST/NAME, mysql://USER@HOST/NAME or sqlite:///FILE.",
    ),
]  # fmt: skip


def _init(
    out: Output,
    url: Url,
    sql: Annotated[bool, typer.Option("--sql", help="Only print the statements.")] = False,
) -> None:
    """Create the tables of the outbox and the inbox, unless they exist."""
    with _open(url) as table:
        statements = schema(table.database.dialect)
        if not sql:
            table.create()
    text = ";\n".join(statements) + ";" if sql else "the tables are ready"
    out.print_result(text, {"statements": statements})


async def _relay(
    cli: Cli,
    url: Url,
    once: Annotated[bool, typer.Option("--once", help="Exit when the backlog is empty.")] = False,
    metrics: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics here.")
    ] = None,
) -> None:
    """Move committed rows to the cluster, exactly once. Of several relays, one is active."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("tremula.outbox").setLevel(logging.INFO)
    with _open_client(cli) as client:
        relay = Relay(client, url, metrics_address=metrics)
        with _open(url), on_stop_signal(relay.stop):
            await trio.to_thread.run_sync(lambda: relay.run(once=once), abandon_on_cancel=True)
    cli.out.print_result(f"rows delivered: {relay.delivered}", {"delivered": relay.delivered})


async def _adopt(
    cli: Cli,
    url: Url,
    kind: Annotated[
        Literal["move", "new"],
        typer.Argument(
            help="move: it replaces the original, whose relays have stopped. "
            "new: it exists beside the original, so its waiting rows are set aside."
        ),
    ],
) -> None:
    """Let relays use a database that was copied or restored from a dump."""
    with _open_client(cli) as client, _open(url):
        relay = Relay(client, url)
        adopted = await trio.to_thread.run_sync(relay.adopt, kind, abandon_on_cancel=True)
    text = "relays can now use this database" if adopted else "not a copy, so nothing has changed"
    cli.out.print_result(text, {"adopted": adopted})


def _status(out: Output, url: Url) -> None:
    """Show the backlog, the age of its oldest row, and the number of refused rows."""
    with _open(url) as table:
        status = table.status()._asdict()
    out.show(status, lambda: out.print_fields(status.items()))


def _refused(
    out: Output,
    url: Url,
    limit: Annotated[int, typer.Option(min=1, max=100_000, help="Maximum number of rows.")] = 100,
) -> None:
    """List the rows that were set aside or postponed, with the reasons."""
    with _open(url) as table:
        found = table.refused(limit + 1)
    rows, more = found[:limit], len(found) > limit
    # A table would cut off the reasons.
    lines = [f"{row.id}: {row.error}\n    {cell(Brief(row.effect, 72))}" for row in rows]
    value = {"rows": [row._asdict() for row in rows], "more": more}
    out.show(value, lambda: out.line("\n".join(lines) or "no rows are set aside"))
    if more:
        out.note(f"showing the first {limit}; use --limit to show more")


def _retry(
    out: Output,
    url: Url,
    ids: Annotated[list[int] | None, typer.Argument(help="Default: all refused rows.")] = None,
) -> None:
    """Return refused rows to the backlog."""
    with _open(url) as table:
        count = table.retry(ids or None)
    out.print_result(f"rows returned to the backlog: {count}", {"retried": count})


def _open_client(cli: Cli) -> BlockingClient:
    options = replace(cli.options, timeout=as_duration(int(cli.timeout_s * 1000)))
    return open_client(cli.endpoints, tls=cli.tls, options=options)


@contextmanager
def _open(url: str) -> Iterator[Table]:
    """Validate the URL, and report an OutboxError in the block. The table connects on first use."""
    try:
        with Table(url) as table:
            yield table
    except OutboxError as error:
        raise Failure(str(error)) from None


COMMANDS = {
    "outbox init": _init,
    "outbox relay": _relay,
    "outbox adopt": _adopt,
    "outbox status": _status,
    "outbox refused": _refused,
    "outbox retry": _retry,
}
