"""Configuration errors, each with its location, its reason and a suggested spelling."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hooks.configuration.terms import Path, Problem


@dataclass(frozen=True, slots=True)
class LocatedProblem:
    """A problem and its location: `FILE:LINE` or an environment variable."""

    location: str
    problem: Problem

    def __str__(self) -> str:
        problem = self.problem
        question = f'; did you mean "{problem.suggestion}"?' if problem.suggestion else ""
        key = f"{dotted(problem.path)}: " if problem.path else ""
        return f"{self.location}: {key}{problem.message}{question}"


class ConfigError(Exception):
    """The configuration is invalid. `problems` lists every error."""

    def __init__(self, problems: tuple[LocatedProblem, ...]) -> None:
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        return "\n".join(str(problem) for problem in self.problems)


def dotted(path: Path) -> str:
    """Format a key path, such as `hooks.handlers[0].name`."""
    text = ""
    for part in path:
        text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else part
    return text or "file"
