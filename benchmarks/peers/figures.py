"""Collect a benchmark's figures, print them, and hand them to `./dev bench measurements`.

A benchmark runs inside `benchmark()`, and calls `record` for each figure in each round.
"""

import json
import math
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.rows import describe_fsync_cost
from benchmarks.peers.targets import Target
from tests.harness.cleanup import scratch_folder

OUTPUT_VARIABLE = "TREMULA_BENCH_FIGURES"
"""Names the file to which a benchmark writes its figures, once it has measured all of them."""
HIGHER_IS_BETTER = ("/s", "of capacity")


@dataclass(frozen=True, slots=True)
class Figure:
    """The rounds of one workload, for Tremula and optionally for what it is compared with."""

    name: str
    unit: str
    peer: str = ""
    target: Target | None = None  # for the median of `values`
    ratio_target: Target | None = None
    values: list[float] = field(default_factory=list)
    peer_values: list[float] = field(default_factory=list)

    @property
    def ratio(self) -> float | None:
        """The median of the rounds' ratios. Above 1, Tremula did better."""
        pairs = list(zip(self.values, self.peer_values, strict=False))
        if not pairs or not all(0 < value < math.inf for pair in pairs for value in pair):
            return None
        if self.unit in HIGHER_IS_BETTER:
            return median(ours / theirs for ours, theirs in pairs)
        return median(theirs / ours for ours, theirs in pairs)

    def _target_and_value(self) -> tuple[Target | None, float]:
        if self.ratio_target and self.ratio is not None:
            return self.ratio_target, self.ratio
        return self.target, median(self.values)

    def fails(self) -> bool:
        target, value = self._target_and_value()
        return target is not None and target.fails(value)

    def __str__(self) -> str:
        line = f"{self.name}: {median(self.values):,.2f} {self.unit}"
        if self.peer_values:
            line += f", {self.peer} {median(self.peer_values):,.2f}"
        if self.ratio is not None:
            line += f", ratio {self.ratio:.2f}"
        target, value = self._target_and_value()
        return f"{line}  (target {target.verdict(value)})" if target else line

    def summary(self) -> dict[str, Any]:
        """Return the medians for JSON, where None stands for a wait that never ended."""
        return {
            "name": self.name,
            "unit": self.unit,
            "rounds": len(self.values),
            "value": _finite_median(self.values),
            "peer": self.peer if self.peer_values else "",
            "peer_value": _finite_median(self.peer_values),
            "ratio": self.ratio and round(self.ratio, 4),
        }


def _finite_median(values: list[float]) -> float | None:
    return round(median(values), 4) if values and math.isfinite(median(values)) else None


_figures: dict[tuple[str, str], Figure] = {}


def record(
    name: str,
    unit: str,
    value: float,
    peer_value: float | None = None,
    peer: str = "",
    *,
    target: Target | None = None,
    ratio_target: Target | None = None,
) -> None:
    """Add one round to a figure. The manual shows `name` as the label of a row."""
    figure = _figures.setdefault((name, peer), Figure(name, unit, peer, target, ratio_target))
    figure.values.append(value)
    progress = f"  round {len(figure.values)}, {name}: {value:,.2f} {unit}"
    if peer_value is not None:
        figure.peer_values.append(peer_value)
        progress += f", {peer} {peer_value:,.2f}"
    print(progress, file=sys.stderr, flush=True)


@contextmanager
def benchmark(name: str) -> Iterator[Path]:
    """Yield a folder for the servers, and then report the figures.

    Exit with 1 if a figure misses its target, and with 2 if a peer is not installed.
    """
    try:
        with scratch_folder(f"{name}-") as folder:
            folder.chmod(0o711)  # PostgreSQL may run as another user
            print(describe_fsync_cost(folder), file=sys.stderr)
            yield folder
    except PeerNotInstalled as error:
        print(error, file=sys.stderr)
        sys.exit(2)
    figures = _figures.values()
    print("Medians; a ratio above 1 means that Tremula did better.", *figures, sep="\n")
    if output := os.environ.get(OUTPUT_VARIABLE):
        Path(output).write_text(json.dumps([figure.summary() for figure in figures]))
    if any(figure.fails() for figure in figures):
        sys.exit(1)
