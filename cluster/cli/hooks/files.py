"""`cluster hook validate | events`: handler commands that need no cluster."""

import os
from pathlib import Path
from typing import Annotated

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.framework.patterns import PatternFilter, check_pattern
from cluster.core.config.validate import validate_path
from cluster.core.system.terminal import count_of
from tremula.events.catalogue import CATALOGUE, document
from tremula.runtime.loading.plans import describe_plans

EVENT_COLUMNS = ("topic", "version", "what it says")


def _validate(
    out: Output,
    path: Annotated[
        Path,
        typer.Argument(
            help="A node configuration, a file with [[handlers]], a module or a directory."
        ),
    ],
) -> None:
    """Load handlers as a node would, show how they run, and list every problem."""
    if not path.exists():
        raise Failure(f"{path}: no such file", code=Exit.USAGE)
    found, handlers, schedules, warnings, vetoes, plans = validate_path(path, os.environ)
    for line in describe_plans(plans):
        out.note(line)
    for warning in warnings:
        out.note(warning, style="yellow")
    problems = [str(problem) for problem in found]
    parts = [_counted("handler", handlers)]
    if schedules:
        parts.append(_counted("schedule", schedules))
    if vetoes:
        parts.append(_counted("veto rule", [*vetoes]))
    lines = problems or [f"{path}: ok, {'; '.join(parts)}"]
    out.show(
        {
            "path": str(path),
            "handlers": handlers,
            "schedules": schedules,
            "vetoes": vetoes,
            "functions": [{"name": plan.name, **plan.as_dict()} for plan in plans],
            "problems": problems,
            "warnings": warnings,
        },
        lambda: out.line("\n".join(lines)),
    )
    if problems:
        out.note(count_of(len(problems), "problem"), style="red")
        raise typer.Exit(Exit.USAGE)


def _counted(noun: str, names: list[str]) -> str:
    listed = f": {', '.join(names)}" if names else ""
    return f"{count_of(len(names), noun)}{listed}"


def _events(out: Output, pattern: PatternFilter = "hooks.>") -> None:
    """List the system event types. With --json, include the JSON Schema of each payload."""
    matches = check_pattern(pattern).matches
    types = [each for each in CATALOGUE.values() if matches(each.topic)]
    if not types:
        raise typer.BadParameter(f'no system event type matches "{pattern}"')
    known = document()
    known["events"] = [each for each in known["events"] if matches(each["topic"])]

    def print_text() -> None:
        if len(types) == 1:
            (only,) = types
            out.line(f"{only.topic} (version {only.version}): {only.summary}\n")
            rows = [(name, field.kind, field.description) for name, field in only.fields.items()]
            out.table(("field", "type", "meaning"), rows)
            return
        out.table(EVENT_COLUMNS, [(each.topic, each.version, each.summary) for each in types])

    out.show(known, print_text)


COMMANDS = {"hook validate": _validate, "hook events": _events}
