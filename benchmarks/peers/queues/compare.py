"""Compare job queues in one run, and print the table for `compare --peer rq --peer celery ...`."""

from __future__ import annotations

import argparse
import statistics
import sys
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.peers.queues.ours import measure_tremula
from benchmarks.peers.queues.processes import Programs
from benchmarks.peers.queues.systems import SYSTEMS, find_python
from benchmarks.peers.queues.turn import QueueMeasurement, measure_queue
from benchmarks.peers.rows import describe_fsync_cost

OURS = "Tremula"
COLUMNS = 80
PROCESSES = (1, 2, 4)
"""The numbers of submitters, and of workers, to try. Each system's best result counts."""


Rounds = Sequence[Mapping[int, QueueMeasurement]]
"""One system's results: for each round, a turn for each process count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """A row of the table.

    `best` selects among the results of the different process counts. If `compared` is set, the row
    shows the ratio of our result to the best of the other systems.
    """

    name: str
    value: Callable[[QueueMeasurement], float]
    best: Callable[[Iterable[float]], float]
    number_format: str = ",.0f"
    compared: bool = True
    bound: str = ""
    meets_bound: Callable[[float, float], bool] = lambda ours, ratio: True


LINES = (
    Line(name="jobs in a run", value=lambda turn: turn.jobs, best=max, compared=False),
    Line(name="submit (/s)", value=lambda turn: turn.submitted, best=max),
    Line(name="claim, complete (/s)", value=lambda turn: turn.drained, best=max),
    Line(
        name="all at once (/s)",
        value=lambda turn: turn.both,
        best=max,
        bound=">= 5",
        meets_bound=lambda ours, ratio: ratio >= 5,
    ),
    Line(
        name="submit to start (ms)",
        value=lambda turn: turn.median_ms,
        best=min,
        number_format=",.1f",
        bound="10 ms",
        meets_bound=lambda ours, ratio: ours < 10,
    ),
    Line(
        name="99th percentile (ms)", value=lambda turn: turn.p99_ms, best=min, number_format=",.1f"
    ),
    Line(name="CPU per job (us)", value=lambda turn: turn.cpu_us, best=min),
    Line(name="- of the servers", value=lambda turn: turn.servers_us, best=min, compared=False),
    Line(
        name="others (cores)",
        value=lambda turn: turn.other_cores,
        best=min,
        number_format=",.1f",
        compared=False,
    ),
)


def compare_queues(names: Sequence[str], options: argparse.Namespace, folder: Path) -> int:
    """Run all rounds and print the table."""
    systems = [SYSTEMS[name] for name in names]
    python, versions = find_python(options.binary, systems)
    folder.chmod(0o711)  # PostgreSQL may run as another user
    servers = {}
    for system in systems:
        (folder / system.name).mkdir()
        servers[system] = system.server(folder / system.name)
    print(describe_fsync_cost(folder), file=sys.stderr)
    takes: dict[str, Callable[[int], QueueMeasurement]] = {
        OURS: partial(measure_tremula, folder, options.seconds)
    }
    for system in systems:
        log = folder / system.name / "programs.log"
        programs = partial(Programs, system, servers[system], python, log)
        takes[system.title] = partial(measure_queue, servers[system], programs, options.seconds)
    turns: dict[str, list[dict[int, QueueMeasurement]]] = {title: [] for title in takes}
    for number in range(1, options.rounds + 1):
        for rounds in turns.values():
            rounds.append({})
        for processes in PROCESSES:  # interleave the systems
            for title, take in takes.items():
                turns[title][-1][processes] = take(processes)
                _print_round(number, title, processes, turns[title][-1][processes])
    text, missed = table(turns)
    print(text)
    for system in systems:
        package = f"{system.title} {versions[system.packages[0]]}"
        text = f"{package} on {servers[system].title}: {system.settings}"
        print(textwrap.fill(text, COLUMNS, subsequent_indent="  "))
    return 1 if missed else 0


def _print_round(number: int, title: str, processes: int, turn: QueueMeasurement) -> None:
    values = ", ".join(f"{line.name} {line.value(turn):{line.number_format}}" for line in LINES)
    print(f"{number} {title} x{processes}: {values}", file=sys.stderr)


def table(turns: Mapping[str, Rounds]) -> tuple[str, int]:
    """Return the table of each system's medians, and the number of bounds that were missed."""
    widths = {title: max(len(title), 7) + 1 for title in turns}
    head = "".join(f"{title:>{width}}" for title, width in widths.items())
    lines, missed = [f"{'':20}{head}  ratio  bound"], 0
    for line in LINES:
        best = {title: _best(line, rounds) for title, rounds in turns.items()}
        medians = {title: statistics.median(values) for title, values in best.items()}
        text = "".join(
            f"{medians[title]:{width}{line.number_format}}" for title, width in widths.items()
        )
        if line.compared:
            others = [values for title, values in best.items() if title != OURS]
            ratio = statistics.median(
                ours / line.best(theirs) for ours, *theirs in zip(best[OURS], *others, strict=True)
            )
            holds = line.meets_bound(medians[OURS], ratio)
            missed += not holds
            text += f"{ratio:7.2f}{line.bound:>7}{'' if holds else ' MISSED'}"
        lines.append(f"{line.name:20}{text}".rstrip())
    return "\n".join(lines), missed


def _best(line: Line, rounds: Rounds) -> list[float]:
    """Return the best value of each round."""
    return [line.best([line.value(turn) for turn in found.values()]) for found in rounds]
