"""The result of a proof."""

from dataclasses import dataclass, field
from typing import NamedTuple


class MissingInput(Exception):
    """A proof cannot run on this machine. The message says what to install."""


class Check(NamedTuple):
    """One row of the result table."""

    name: str
    passed: bool
    detail: str


@dataclass(slots=True)
class Outcome:
    """The result: statistics to print, and checks that determine the exit code."""

    statistics: list[tuple[str, str]] = field(default_factory=list)
    checks: list[Check] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        return all(check.passed for check in self.checks)
