"""Shared parts of the handler commands: attempt rows, and requests to all nodes."""

from typing import Any

from cluster.cli.console.output import Brief, cells_of
from cluster.cli.console.times import show_time
from cluster.cli.framework.all_nodes import request_all
from cluster.cli.framework.session import Cli
from tremula.errors import Rejected, TremulaError

# The revision of a batch is that of its newest event.
ATTEMPT_COLUMNS = ("started", "node", "revision", "events", "attempt", "outcome", "ms", "said")


def function_column(rows: list[dict[str, Any]]) -> tuple[str, ...]:
    """Return the column `function` if a row belongs to a handler with several functions."""
    return ("function",) if any("function" in each for each in rows) else ()


def call_column(rows: list[dict[str, Any]]) -> tuple[str, ...]:
    """Return the column `call` if a row has the outcome of a call."""
    return ("call",) if any("call" in each for each in rows) else ()


def call_text(row: dict[str, Any]) -> str | None:
    """Return how a row's call has ended, such as "declined: sold out", if it is a call."""
    call = row.get("call")
    if call is None:
        return None
    if call["status"] == "unknown":
        return "result unknown"
    return ": ".join(filter(None, (call["status"], call["text"])))


def attempt_table(attempts: list[dict[str, Any]]) -> tuple[tuple[str, ...], list[list[object]]]:
    """Return the columns and the rows for attempts."""
    further = ("key", *function_column(attempts), *call_column(attempts))
    records = [{**each, "call": call_text(each)} for each in attempts]
    rows = [[*attempt_row(each), *cells_of(each, further, "call")] for each in records]
    return (*ATTEMPT_COLUMNS, *further), rows


def attempt_row(attempt: dict[str, Any]) -> list[object]:
    """Format one attempt as a table row."""
    started = attempt.get("started_ms")
    error, output = attempt.get("error"), attempt.get("output")
    message = f"{error}: {output}" if error and output and output not in error else error or output
    fields = ("node", "revision", "events", "attempt", "outcome", "duration_ms")
    return [show_time(started) if started else None, *cells_of(attempt, fields), Brief(message)]


async def query_nodes(cli: Cli, request: str, args: list[Any]) -> list[Any]:
    """Return the responses of the endpoints that succeed, or raise an error if none does."""
    responses = await request_all(cli, request, args)
    if reached := [each for each in responses if not isinstance(each, TremulaError)]:
        return reached
    raise next((each for each in responses if isinstance(each, Rejected)), responses[0])


def warn_of_missing_nodes(cli: Cli, reached: list[Any], what: str) -> None:
    """Warn if some nodes did not respond. `what` says what is missing as a result."""
    if missing := len(cli.endpoints) - len(reached):
        cli.out.note(f"{missing} of {len(cli.endpoints)} nodes did not respond: {what}", "yellow")
