"""The shared command-line shell of the proofs: folder, progress, result table and exit code."""

import shutil
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio
import typer
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from cluster.cli.framework.session import unwrap_error
from proofs.reporting.bars import Bars, open_bars
from proofs.reporting.outcome import MissingInput, Outcome
from tremula.errors import TremulaError

Proof = Callable[[Path, Bars], Awaitable[Outcome]]


def run_proof(title: str, proof: Proof, *, keep: bool) -> None:
    """Run `proof` in a new folder, print the results, and exit with 0 if all checks passed.

    The folder is deleted after a success unless `keep` is set.
    """
    console = Console()
    folder = Path(tempfile.mkdtemp(prefix="tremula-proof-"))
    console.print(f"{title}; everything is in {folder}")
    outcome: Outcome | None = None
    try:
        with open_bars(console) as bars:
            outcome = trio.run(partial(proof, folder, bars))
    except BaseException as error:
        cause = unwrap_error(error)
        if isinstance(cause, MissingInput):
            shutil.rmtree(folder)
            console.print(str(cause), style="red", markup=False)
            raise typer.Exit(1) from None
        if not isinstance(cause, AssertionError | TremulaError):
            raise
        text = f"the proof failed before its checks: {cause}"
        console.print(text, style="red", markup=False)
    if outcome is not None:
        print_outcome(console, outcome)
    if keep or outcome is None or not outcome.passed:
        console.print(f"the nodes' data and logs are in {folder}")
    else:
        shutil.rmtree(folder)
    raise typer.Exit(0 if outcome is not None and outcome.passed else 1)


def print_outcome(console: Console, outcome: Outcome) -> None:
    """Print the statistics and the table of checks."""
    for name, text in outcome.statistics:
        console.print(f"[bold]{name}[/]: {escape(text)}", highlight=False)
    table = Table("", "check", "found")
    for check in outcome.checks:
        mark = "[green]ok[/]" if check.passed else "[red]NO[/]"
        table.add_row(mark, escape(check.name), escape(check.detail))
    console.print(table)
