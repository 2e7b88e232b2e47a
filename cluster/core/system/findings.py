"""Problems that a node detects in itself and reports to `cluster doctor`.

A component that can detect problems adds a check to `Node.checks`. Checks run on the node's event
loop, so they may only inspect existing state. One that scans is async, and does so in a thread.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from tremula.errors import TremulaError

Level = Literal["ok", "warning", "problem"]


class QuotingDetail(str):
    """A detail that ends with an error, which only callers who can read all data may see.

    It is a string because clients reject a finding with an additional field.
    """

    summary: str  # the detail without the error

    @classmethod
    def of(cls, summary: str, error: str | None) -> QuotingDetail:
        """Join a summary and an error."""
        detail = cls(summary if error is None else f"{summary}: {error}")
        detail.summary = summary
        return detail


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `remedy` tells the operator what to do."""

    check: str
    level: Level
    detail: str
    remedy: str = ""


PAUSED = Finding(
    "paused",
    "warning",
    "restored with --paused: no handlers, webhooks, forwarding, schedules or backups run",
    "Unless this is a rehearsal, run `cluster backup resume`.",
)

Check = Callable[[], Iterable[Finding] | Awaitable[Iterable[Finding]]]


def not_checked(check: str, error: TremulaError) -> Finding:
    """Report a check that did not run. It is a problem, because it may hide one."""
    remedy = "Run `cluster doctor` again, with a longer --timeout if the node is busy."
    return Finding(check, "problem", f"not checked: {error.message()}", remedy)


def format_seconds(seconds: float) -> str:
    """Format a duration for display: `12 s`, `90 min`, `3 h`, `4 days`."""
    units = (("days", 86_400), ("h", 3_600), ("min", 60))
    unit, size = next(((unit, size) for unit, size in units if seconds >= 2 * size), ("s", 1))
    return f"{seconds / size:.0f} {unit}"
