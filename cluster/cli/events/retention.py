"""`cluster retention ...`: manage retention of the event log, and of finished jobs."""

from typing import Annotated, Any

import typer

from cluster.cli.console.quantities import duration_option, show_size, size_option
from cluster.cli.framework.patterns import PatternArgument, check_pattern, warn_if_unmatched
from cluster.cli.framework.session import Cli, Wide
from tremula.values.units import format_duration

WHOLE_LOG = "(whole log)"
COLUMNS = (
    "pattern", "max_age", "max_events", "max_bytes", "events", "bytes", "gone_to", "waits_for",
)  # fmt: skip

MaxAge = Annotated[
    int | None, duration_option("--max-age", min=1, help="Maximum age of events, such as 7d.")
]
MaxEvents = Annotated[
    int | None, typer.Option("--max-events", min=1, help="Maximum number of events.")
]
MaxBytes = Annotated[
    int | None, size_option("--max-bytes", help="Maximum total size, such as 2GB.")
]


async def _list(cli: Cli, wide: Wide = False) -> None:
    """List retention rules, most specific first. The first matching rule applies to an event."""
    rules = await cli.request("retention.list")
    cli.out.show_table({"rules": rules}, COLUMNS, map(_row, rules), wide=wide)
    if not rules:
        cli.out.note("there are no rules: the log keeps everything")


async def _set(
    cli: Cli,
    pattern: PatternArgument,
    max_age: MaxAge = None,
    max_events: MaxEvents = None,
    max_bytes: MaxBytes = None,
    for_ever: Annotated[
        bool,
        typer.Option(
            "--forever", help="Keep these events forever, overriding less specific rules."
        ),
    ] = False,
) -> None:
    """Create or replace the retention rule for a pattern, with all of its limits.

    Events that a protected group has not read are kept.
    """
    checked = check_pattern(pattern)
    bounds = [max_age, max_events, max_bytes]
    if for_ever == any(bound is not None for bound in bounds):
        raise typer.BadParameter(
            "specify --max-age, --max-events or --max-bytes, or else --forever"
        )
    async with cli.client() as client:
        before = await client.request("retention.list")
        is_new = await client.request("retention.set", [pattern, *bounds])
        if not for_ever:
            _warn_of_removed_limits(cli, before, pattern, bounds)
        await warn_if_unmatched(cli.out, client, checked)
    cli.out.print_result(
        f"{'set' if is_new else 'changed'}: {pattern}", {"pattern": pattern, "new": is_new}
    )


async def _delete(cli: Cli, pattern: PatternArgument) -> None:
    """Delete a retention rule. Its events fall back to the next matching rule."""
    await cli.request("retention.delete", [pattern])
    cli.out.print_result(f"deleted: {pattern}", {"pattern": pattern})


async def _cap(
    cli: Cli,
    max_events: MaxEvents = None,
    max_bytes: MaxBytes = None,
    off: Annotated[bool, typer.Option("--off", help="Remove the cap.")] = False,
) -> None:
    """Limit the size of the whole log. This replaces both limits of an earlier cap.

    It removes the oldest events that no hook or protected group needs. If needed ones fill it,
    further ones are refused.
    """
    if off == (max_events is not None or max_bytes is not None):
        raise typer.BadParameter("specify --max-events or --max-bytes, or else --off")
    async with cli.client() as client:
        before = await client.request("retention.list")
        await client.request("retention.cap", [max_events, max_bytes])
    if not off:
        _warn_of_removed_limits(cli, before, None, [None, max_events, max_bytes])
    sentence = "the whole log has no cap" if off else "the whole log is capped"
    cli.out.print_result(sentence, {"max_events": max_events, "max_bytes": max_bytes})


async def _jobs(
    cli: Cli,
    max_bytes: MaxBytes = None,
    reset: Annotated[bool, typer.Option("--reset", help="Restore the default budget.")] = False,
) -> None:
    """Show or set the budget for the finished jobs and runs that their functions keep.

    Beyond it, the oldest lose their details, and keep their id, outcome and times.
    """
    if reset and max_bytes is not None:
        raise typer.BadParameter("specify either --max-bytes or --reset")
    async with cli.client() as client:
        if reset or max_bytes is not None:
            await client.request("job.set_budget", [max_bytes])
        found = await client.request("job.budget")
    fields = {
        "budget": show_size(found["bytes_max"]),
        "ids": show_size(found["id_bytes"]),
        "details": show_size(found["details_bytes"]),
        "trimmed jobs": found["trimmed"],
    }
    cli.out.show(found, lambda: cli.out.print_fields(fields.items()))


def _warn_of_removed_limits(
    cli: Cli, before: list[dict[str, Any]], pattern: str | None, bounds: list[int | None]
) -> None:
    for rule in (each for each in before if (each["pattern"] or None) == pattern):
        for name, old, new in zip(("age", "events", "bytes"), _row(rule)[1:], bounds, strict=False):
            if old is not None and new is None:
                advice = "to keep it, repeat the command with all limits"
                cli.out.note(f"warning: removed --max-{name} {old}; {advice}", style="yellow")


def _row(rule: dict[str, Any]) -> list[object]:
    holder = rule["holder"]
    max_age_ms = rule["max_age_ms"]
    return [
        rule["pattern"] or WHOLE_LOG,
        None if max_age_ms is None else format_duration(max_age_ms),
        rule["max_events"],
        show_size(rule["max_bytes"]),
        rule["events"],
        show_size(rule["bytes"]),
        rule["trimmed_to"],
        None if holder is None else f"{holder} at {rule['holder_floor']}",
    ]


COMMANDS = {
    "retention list": _list,
    "retention set": _set,
    "retention delete": _delete,
    "retention cap": _cap,
    "retention jobs": _jobs,
}
