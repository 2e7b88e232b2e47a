"""`cluster outbox ...`: relay the outbox of a SQL database, and manage its rows."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated, TypeVar

import trio
import typer

from cluster.cli.outcome import Exit, Failure, report
from cluster.cli.output import Brief, Output
from cluster.cli.session import AsJson, Cli, client_command
from tremula.client.blocking import open_client
from tremula.client.stop_signals import on_stop_signal
from tremula.outbox import OutboxError, Relay, Table, schema

T = TypeVar("T")
Url = Annotated[
    str,
    typer.Option(
        "--database", envvar="DATABASE_URL", metavar="URL",
        help="postgresql://USER@HOST/NAME, mysql://USER@HOST/NAME or sqlite:///FILE.",
    ),
]  # fmt: skip


def register(app: typer.Typer) -> None:
    group = typer.Typer(no_args_is_help=True, help="Relay effects from SQL transactions.")
    group.command("init")(_init)
    client_command(group, "relay")(_relay)
    group.command("status")(_status)
    group.command("refused")(_refused)
    group.command("retry")(_retry)
    app.add_typer(group, name="outbox")


def _init(
    url: Url,
    sql: Annotated[bool, typer.Option("--sql", help="Only print the statements.")] = False,
    as_json: AsJson = False,
) -> None:
    """Create the tables of the outbox and the inbox, unless they exist."""
    out = Output(as_json=as_json)
    statements = _query(out, url, lambda table: schema(table.database.dialect))
    if not sql:
        _query(out, url, Table.create)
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
    options = replace(cli.options, timeout_ms=int(cli.timeout_s * 1000))
    with open_client(cli.endpoints, tls=cli.tls, options=options) as client:
        relay = Relay(client, url, metrics_address=metrics)
        try:
            with on_stop_signal(relay.stop):
                await trio.to_thread.run_sync(lambda: relay.run(once=once), abandon_on_cancel=True)
        except OutboxError as error:
            raise Failure(str(error)) from None
    cli.out.print_result(f"rows delivered: {relay.delivered}", {"delivered": relay.delivered})


def _status(url: Url, as_json: AsJson = False) -> None:
    """Show the backlog, the age of its oldest row, and the number of refused rows."""
    out = Output(as_json=as_json)
    status = _query(out, url, Table.status)._asdict()
    out.show(status, lambda: out.print_fields(status.items()))


def _refused(
    url: Url,
    limit: Annotated[int, typer.Option(min=1, max=100_000, help="Maximum number of rows.")] = 100,
    as_json: AsJson = False,
) -> None:
    """List the rows that were set aside or postponed, with the reasons."""
    out = Output(as_json=as_json)
    found = _query(out, url, lambda table: table.refused(limit + 1))
    rows, more = found[:limit], len(found) > limit
    cells = [(row.id, Brief(row.error, 200), Brief(row.effect, 24)) for row in rows]
    value = {"rows": [row._asdict() for row in rows], "more": more}
    out.show(value, lambda: out.table(["id", "error", "effect"], cells))
    if more:
        out.note(f"showing the first {limit}; use --limit to show more")


def _retry(
    url: Url,
    ids: Annotated[list[int] | None, typer.Argument(help="Default: all refused rows.")] = None,
    as_json: AsJson = False,
) -> None:
    """Return refused rows to the backlog."""
    out = Output(as_json=as_json)
    count = _query(out, url, lambda table: table.retry(ids or None))
    out.print_result(f"rows returned to the backlog: {count}", {"retried": count})


def _query(out: Output, url: str, query: Callable[[Table], T]) -> T:
    try:
        with Table(url) as table:
            return query(table)
    except OutboxError as error:
        report(Failure(str(error)), out)
        raise typer.Exit(Exit.DEFINITE_ERROR) from None
