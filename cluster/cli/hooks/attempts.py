"""Output shared by the handler commands: attempt rows, and warnings about missing nodes."""

from __future__ import annotations

from typing import Any

from cluster.cli.output import Brief
from cluster.cli.session import Cli
from cluster.cli.times import show_time

# The revision of a batch is that of its newest event.
ATTEMPT_COLUMNS = ("started", "node", "revision", "events", "attempt", "outcome", "ms", "said")


def attempt_row(attempt: dict[str, Any]) -> list[object]:
    """Format one attempt as a table row."""
    started = attempt.get("started_ms")
    error, output = attempt.get("error"), attempt.get("output")
    message = f"{error}: {output}" if error and output and output not in error else error or output
    return [
        show_time(started) if started else None,
        attempt.get("node"),
        attempt.get("revision"),
        attempt.get("events"),
        attempt.get("attempt"),
        attempt.get("outcome"),
        attempt.get("duration_ms"),
        Brief(message),
    ]


def warn_of_missing_nodes(cli: Cli, responses: list[Any], reached: list[Any], what: str) -> None:
    """Warn if some nodes did not respond. `what` says what is missing as a result."""
    if len(reached) < len(responses):
        missing = len(responses) - len(reached)
        cli.out.note(f"{missing} of {len(responses)} nodes did not respond: {what}", style="yellow")
