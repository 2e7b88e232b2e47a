"""Format the counts of this checkout beside those of another commit."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from benchmarks.work.counter import MEASURES, Work

Results = dict[str, Work]
"""By workload, without those that the commit lacks."""

_LABEL_COLUMNS: Final = 50
_DIFFERENCES_MAX: Final = 15


def table(commit: str, theirs: Results, ours: Results) -> Iterator[str]:
    yield _line("per operation", commit, "checkout", "ratio")
    for name, work in ours.items():
        for measure in MEASURES:
            label = f"{name:<12}{measure}"
            new = sum(work[measure].values())
            if name not in theirs:
                yield _line(label, "absent", _number(new), "")
                continue
            old = sum(theirs[name][measure].values())
            if old or new:
                yield _line(label, _number(old), _number(new), f"{new / old:.3f}" if old else "")


def breakdown(commit: str, theirs: Results, ours: Results, by: str) -> Iterator[str]:
    """List the modules or functions that differ the most. An absent workload counts as zero."""
    for name, work in ours.items():
        for measure in ("instructions", "statements"):
            old = _grouped(theirs[name][measure] if name in theirs else {}, by)
            new = _grouped(work[measure], by)
            changes = {key: round(new[key] - old[key], 2) for key in old | new}
            largest = sorted((-abs(change), key) for key, change in changes.items() if change)
            if largest:
                yield ""
                yield _line(f"{name}: {measure}", commit, "checkout", "change")
            for _, key in largest[:_DIFFERENCES_MAX]:
                yield _line(key, _number(old[key]), _number(new[key]), _number(changes[key]))


def _grouped(counts: dict[str, float], by: str) -> defaultdict[str, float]:
    """Leave out folders, and the modules of classes, so that code that has moved still matches."""
    grouped: defaultdict[str, float] = defaultdict(float)
    for name, count in counts.items():
        module, function = name.split(":")
        package = module.partition(".")[0]
        label = module.rpartition(".")[2]
        if by == "function":
            label = function if "." in function else f"{label}.{function}"
        grouped[f"{package}: {label}"] += count
    return grouped


def _number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.2f}"


def _line(label: str, *cells: str) -> str:
    line = label[-_LABEL_COLUMNS:].ljust(_LABEL_COLUMNS) + "".join(f"{each:>10}" for each in cells)
    return line.rstrip()
