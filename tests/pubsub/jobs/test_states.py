"""docs/guides/jobs.md draws the table of states that the code has."""

from __future__ import annotations

from pathlib import Path

from pubsub.jobs.states import NAMES, TRANSITIONS

PAGE = Path(__file__).parents[3] / "docs/guides/jobs.md"


def table() -> str:
    """The table as the page has it: run this module to print it."""
    lines = ["| from | to | when |", "|---|---|---|"]
    for before, after, reason in TRANSITIONS:
        start = "" if before is None else f"`{NAMES[before]}`"
        lines.append(f"| {start} | `{NAMES[after]}` | {reason} |")
    return "\n".join(lines)


def test_the_page_draws_the_table_of_states() -> None:
    """With every way from one state to another."""
    assert table() in PAGE.read_text()


if __name__ == "__main__":
    print(table())
