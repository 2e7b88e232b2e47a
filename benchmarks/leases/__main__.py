"""Benchmark leases and locks against etcd's, in one run. See ../README.md."""

from __future__ import annotations

import argparse
import math
import statistics
import sys
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path

import trio

from benchmarks.leases.etcd import start_etcd
from benchmarks.leases.measurements import PARTS, Figure, Sizes
from benchmarks.leases.ours import start_tremula
from benchmarks.peers.etcd_cluster import find_etcd
from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.rows import describe_fsync_cost
from tests.harness.cleanup import scratch_folder

PART_TIMEOUT_S = 120.0

Pair = tuple[Figure, Figure]
"""Tremula's figure and etcd's, from one round."""


async def compare(options: argparse.Namespace, folder: Path) -> list[list[Pair]]:
    """Run each part on a fresh cluster of each system, and return the rounds of each figure."""
    systems = {"Tremula": start_tremula, "etcd": partial(start_etcd, find_etcd(options.binary))}
    sizes = Sizes(options.leases, options.connections, options.seconds)
    print(describe_fsync_cost(folder), file=sys.stderr)
    rounds: dict[str, list[Pair]] = defaultdict(list)
    for number in range(1, options.rounds + 1):
        for part in options.only:
            results = []
            for name, start in systems.items():
                print(f"round {number}: {part}, {name}", file=sys.stderr)
                async with start(Path(tempfile.mkdtemp(dir=folder))) as system:
                    with trio.fail_after(PART_TIMEOUT_S + 5 * sizes.seconds):
                        results.append(await PARTS[part](system, sizes))
            for ours, theirs in zip(*results, strict=True):
                rounds[ours.name].append((ours, theirs))
    return list(rounds.values())


def report(figures: list[list[Pair]]) -> int:
    """Print the medians. Return 1 if a figure misses its bound."""
    print(f"{'':42} {'Tremula':>8} {'etcd':>8} {'ratio':>6}  target")
    missed = 0
    for pairs in figures:
        figure = pairs[0][0]
        ours, theirs = (statistics.median(pair[side].value for pair in pairs) for side in (0, 1))
        verdict = ""
        if figure.ratio_target:
            ratio_found = ours / theirs if theirs else math.inf
            verdict = f"ratio {figure.ratio_target.verdict(ratio_found)}"
            missed += figure.ratio_target.fails(ratio_found)
        elif figure.target:
            verdict = figure.target.verdict(ours)
            missed += figure.target.fails(ours)
        ratio = f"{ours / theirs:.2f}" if theirs else ""
        print(f"{figure.name:42} {ours:8.2f} {theirs:8.2f} {ratio:>6}  {verdict}".rstrip())
    return 1 if missed else 0


def main() -> int:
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
    try:
        with scratch_folder("leases-") as folder:
            return report(trio.run(compare, options, folder))
    except PeerNotInstalled as error:
        print(error, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
