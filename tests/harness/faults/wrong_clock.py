"""Run the CLI with a wrong wall clock.

    python -m tests.harness.faults.wrong_clock SECONDS[/FOR] ...

The clock is SECONDS ahead: forever, for FOR seconds, or until a file named FOR exists. The
machine's clock is shared, so only this process's time functions are patched. The monotonic clock,
which Raft's timers use, is unchanged.
"""

import os
import sys
import time
from math import inf


def move_clock(seconds: float, for_s: float = inf, until_file: str = "") -> None:
    """Move this process's wall clock ahead by `seconds` for the next `for_s` seconds."""
    right, right_ns = time.time, time.time_ns
    until = time.monotonic() + for_s

    def off_s() -> float:
        return seconds if time.monotonic() < until and not os.path.exists(until_file) else 0.0

    time.time = lambda: right() + off_s()
    time.time_ns = lambda: right_ns() + int(off_s() * 1_000_000_000)


if __name__ == "__main__":
    ahead, _, end = sys.argv.pop(1).partition("/")
    if end and not end[0].isdigit():
        move_clock(float(ahead), until_file=end)
    else:
        move_clock(float(ahead), float(end or inf))
    from cluster.cli import main

    main()
