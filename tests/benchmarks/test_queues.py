"""Tests of the job queue comparison that need none of the queues installed."""

import sys

import pytest

from benchmarks.peers.queues.compare import COLUMNS, OURS, table
from benchmarks.peers.queues.systems import SYSTEMS, PackagesNotInstalled, find_python
from benchmarks.peers.queues.turn import QueueMeasurement

SLOW, QUICK = (10.0, 30.0, 20.0), (40.0, 120.0, 80.0)


def _turn(rate: float) -> QueueMeasurement:
    return QueueMeasurement(
        jobs=10_000,
        submitted=rate,
        drained=rate,
        both=rate,
        median_ms=1.0,
        p99_ms=2.0,
        servers_us=1e6 / rate,
        programs_us=1e6 / rate,
        other_cores=0.0,
    )


def test_table_uses_the_best_process_count() -> None:
    """The table shows the median of each round's best result, and the ratio to the best peer."""
    slow, quick = ([{1: _turn(low), 2: _turn(low * 2)} for low in lows] for lows in (SLOW, QUICK))
    titles = [system.title for system in SYSTEMS.values()]
    text, missed = table({OURS: quick, **dict.fromkeys(titles, slow)})
    (line,) = (line for line in text.splitlines() if line.startswith("all at once"))
    assert line.split()[4:] == ["160", "40", "40", "40", "4.00", ">=", "5", "MISSED"]
    assert missed == 1
    assert max(map(len, text.splitlines())) <= COLUMNS


def test_missing_package_or_interpreter_is_reported() -> None:
    """The error names the missing package or the missing interpreter."""
    with pytest.raises(PackagesNotInstalled, match=r"has no package (celery|redis)\."):
        find_python(sys.executable, [SYSTEMS["celery"]])
    with pytest.raises(PackagesNotInstalled, match="no such Python") as found:
        find_python("/nowhere/python", [SYSTEMS["rq"]])
    assert "/nowhere/python" in str(found.value)
