"""Compare with etcd under overload, on slow disks and across regions. See README.md."""

import argparse
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from benchmarks.conditions.measurements import Figures
from benchmarks.conditions.network import isolate
from benchmarks.conditions.rows import ROWS, Row
from benchmarks.conditions.systems import System, start_etcd, start_tremula
from benchmarks.peers.etcd_cluster import find_etcd
from benchmarks.peers.figures import benchmark, record


async def measure(row: Row, options: argparse.Namespace, folder: Path) -> None:
    """Measure one round. The systems take turns, each as a new cluster."""

    async def run(start: Callable[..., AbstractAsyncContextManager[System]]) -> Figures:
        with TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as data:
            async with start(Path(data), row.conditions) as system:
                return await row.measure(system, options.seconds or row.seconds)

    ours = await run(start_tremula)
    theirs: Figures = {}
    if row.has_peer and not options.alone:
        theirs = await run(partial(start_etcd, find_etcd(options.binary)))
    for figure, value in ours.items():
        name, _, unit = figure.removesuffix(")").partition(" (")
        targets = {"target": row.targets.get(figure), "ratio_target": row.ratios.get(figure)}
        record(f"{row.label}: {name}", unit, value, theirs.get(figure), "etcd", **targets)


def main() -> None:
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
    if any(ROWS[name].conditions.round_trip_ms for name in names):
        try:
            isolate()
        except PermissionError as error:
            parser.error(str(error))
    with benchmark("conditions") as folder:
        for name in names * options.rounds:
            trio.run(measure, ROWS[name], options, folder)


if __name__ == "__main__":
    main()
