"""Compare with etcd under overload, on slow disks and across regions. See README.md."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from benchmarks.conditions.measurements import Figures
from benchmarks.conditions.network import isolate
from benchmarks.conditions.rows import ROWS, Row
from benchmarks.conditions.systems import start_etcd, start_tremula
from benchmarks.peers.etcd_cluster import find_etcd
from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.rows import describe_fsync_cost
from tests.harness.cleanup import scratch_folder

LINE = "{:17} {:31} {:>9} {:>9} {:>6}  {}"


async def measure(row: Row, options: argparse.Namespace, folder: Path) -> tuple[Figures, Figures]:
    """Return the medians of Tremula and of etcd. They take turns, each time as a new cluster."""
    ours: list[Figures] = []
    theirs: list[Figures] = []
    turns = [(partial(start_tremula), ours)]
    if row.has_peer and not options.alone:
        turns.append((partial(start_etcd, find_etcd(options.binary)), theirs))
    for start, results in turns * options.rounds:
        with TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as data:
            async with start(Path(data), row.conditions) as system:
                results.append(await row.measure(system, options.seconds or row.seconds))
    return medians(ours), medians(theirs)


def medians(rounds: list[Figures]) -> Figures:
    if not rounds:
        return {}
    return {name: median(figures[name] for figures in rounds) for name in rounds[0]}


def report(name: str, ours: Figures, theirs: Figures) -> int:
    """Print a row's figures, and return how many have missed their target."""
    row = ROWS[name]
    missed = 0
    for figure, value in ours.items():
        other = theirs.get(figure)
        ratio = value / other if other else None
        verdict = ""
        if figure in row.targets:
            verdict = row.targets[figure].verdict(value)
            missed += row.targets[figure].fails(value)
        elif figure in row.ratios and ratio is not None:
            verdict = f"ratio {row.ratios[figure].verdict(ratio)}"
            missed += row.ratios[figure].fails(ratio)
        cells = ["" if number is None else f"{number:.2f}" for number in (value, other, ratio)]
        print(LINE.format(name, figure, *cells, verdict).rstrip(), flush=True)
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.conditions", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--alone", action="store_true", help="measure only Tremula")
    parser.add_argument("--only", nargs="+", default=[""], help=f"parts of: {', '.join(ROWS)}")
    parser.add_argument("--seconds", type=float, help="of each load (default: 3 to 30, by row)")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    names = [name for name in ROWS if any(part in name for part in options.only)]
    if not names:
        parser.error(f"--only: the rows are {', '.join(ROWS)}")
    missed = 0
    try:
        if any(ROWS[name].conditions.round_trip_ms for name in names):
            isolate()
        with scratch_folder("conditions-") as folder:
            print(describe_fsync_cost(folder), file=sys.stderr)
            print(LINE.format("row", "figure", "Tremula", "etcd", "ratio", "target"))
            for name in names:
                missed += report(name, *trio.run(measure, ROWS[name], options, folder))
    except (PeerNotInstalled, PermissionError) as error:
        print(error, file=sys.stderr)
        return 2
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
