"""Run the CLI with a wrong wall clock: `python -m tests.real.wrong_clock SECONDS[/FOR] ...`.

The clock is SECONDS ahead, for FOR seconds or forever. The machine's clock is shared, so only this
process's time functions are patched. The monotonic clock, which Raft's timers use, is unchanged.
"""

from __future__ import annotations

import sys
import time
from math import inf


def move_clock(seconds: float, for_s: float = inf) -> None:
    """Move this process's wall clock ahead by `seconds` for the next `for_s` seconds."""
    right, right_ns = time.time, time.time_ns
    until = time.monotonic() + for_s

    def off_s() -> float:
        return seconds if time.monotonic() < until else 0.0

    time.time = lambda: right() + off_s()
    time.time_ns = lambda: right_ns() + int(off_s() * 1_000_000_000)


if __name__ == "__main__":
    move_clock(*map(float, sys.argv.pop(1).split("/")))
    from cluster.cli import main

    main()
