"""Benchmark leases and locks against etcd's, in one run. See ../README.md."""

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

import trio

from benchmarks.leases.etcd import start_etcd
from benchmarks.leases.measurements import PARTS, Sizes
from benchmarks.leases.ours import start_tremula
from benchmarks.peers.etcd_cluster import find_etcd
from benchmarks.peers.figures import benchmark, record

PART_TIMEOUT_S = 120.0


async def compare(options: argparse.Namespace, folder: Path) -> None:
    """Run each part on a fresh cluster of each system."""
    systems = {"Tremula": start_tremula, "etcd": partial(start_etcd, find_etcd(options.binary))}
    sizes = Sizes(options.leases, options.connections, options.seconds)
    for number in range(1, options.rounds + 1):
        for part in options.only:
            results = []
            for name, start in systems.items():
                print(f"round {number}: {part}, {name}", file=sys.stderr)
                async with start(Path(tempfile.mkdtemp(dir=folder))) as system:
                    with trio.fail_after(PART_TIMEOUT_S + 5 * sizes.seconds):
                        results.append(await PARTS[part](system, sizes))
            for ours, theirs in zip(*results, strict=True):
                targets = {"target": ours.target, "ratio_target": ours.ratio_target}
                record(ours.name, ours.unit, ours.value, theirs.value, "etcd", **targets)


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench leases", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run")
    parser.add_argument("--leases", type=int, default=10_000)
    parser.add_argument("--connections", type=int, default=100, help="also lock contenders")
    parser.add_argument("--seconds", type=float, default=5.0, help="per lock; twice for renewals")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    if not 2 < options.connections <= options.leases:
        parser.error("--connections must be at least 3, and at most --leases")
    with benchmark("leases") as folder:
        trio.run(compare, options, folder)


if __name__ == "__main__":
    main()
