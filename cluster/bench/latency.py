"""Exact percentiles of measured latencies."""

from array import array
from math import ceil
from typing import Final

PERCENTILES: Final = (50.0, 90.0, 99.0, 99.9)


class Latencies:
    """Stores every sample, in seconds. Each takes eight bytes and is cheap to add. Hot path."""

    def __init__(self) -> None:
        self._seconds = array("d")
        self.add = self._seconds.append

    def __len__(self) -> int:
        return len(self._seconds)

    def summary_ms(self) -> dict[str, float]:
        """Return the mean, percentiles and maximum in milliseconds, or {} without samples."""
        ordered = sorted(self._seconds)
        if not ordered:
            return {}
        summary = {"mean": sum(ordered) / len(ordered)}
        for percent in PERCENTILES:
            summary[f"p{percent:g}"] = percentile(ordered, percent)
        summary["max"] = ordered[-1]
        return {name: round(seconds * 1000, 3) for name, seconds in summary.items()}


def percentile(ordered: list[float], percent: float) -> float:
    """Return the nearest-rank percentile of sorted samples."""
    rank = ceil(round(percent * len(ordered) / 100.0, 9))
    return ordered[max(rank, 1) - 1]
