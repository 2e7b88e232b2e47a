"""Declare handlers as functions and as tables, and list the problems of a table."""

from typing import Any

from hooks.configuration.handlers import parse_handler
from tremula.runtime.loading.registry import RegisteredFunction


def function(handler_id: str, pattern: str | None = None, **options: object) -> RegisteredFunction:
    return RegisteredFunction(
        handler_id=handler_id, where=f"m:{handler_id}", pattern=pattern, options=options
    )


def problems_of(table: dict[str, Any]) -> list[str]:
    definition, problems = parse_handler(table)
    assert (definition is None) == bool(problems)
    return [str(problem) for problem in problems]
