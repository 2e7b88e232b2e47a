"""Fuzz the request table for longer than the tests do: `python -m tests.fuzz FIRST_SEED MINUTES`.

Also lists the requests that held the event loop longest, which a test cannot measure reliably.
"""

import gc
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from cluster.core.node.process import COLLECTOR_THRESHOLDS
from tests.fuzz.session import Report, run

SHOWN = 25


def main(seed: int, minutes: float) -> int:
    """Run one seed after the other; returns the exit code."""
    gc.freeze()  # as a node's process does
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    report, deadline = Report(), time.monotonic() + minutes * 60
    while time.monotonic() < deadline:
        known = len(report.problems)
        with TemporaryDirectory() as folder:
            trio.run(run, Path(folder), seed, 5, 0.3, report)
        report.steps = sorted(report.steps, reverse=True)[:SHOWN]
        print(*report.problems[known:], sep="\n", end="\n" * (len(report.problems) > known))
        print(
            f"seed {seed}: {report.accepted} accepted, {report.refused} refused so far", flush=True
        )
        seed += 1
    for seconds, label in report.steps:
        print(f"{seconds * 1000:5.0f} ms  {label}")
    print(f"{len(report.problems)} problems")
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), float(sys.argv[2])))
