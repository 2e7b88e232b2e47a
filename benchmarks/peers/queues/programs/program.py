"""Code shared by the programs of all measured queues: the job and the command loop.

The programs run in the Python environment of the measured systems, which has none of our code
except this folder. This module therefore imports only the standard library. Each program has two
entry points, `work` and `submit`. `submit` reads one command per line from standard input and
responds with one line.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from struct import Struct

BATCH = 500
"""Jobs per call, if the system has a batch call."""
PAYLOAD = "x" * 100
IDLE_S = 0.02
"""The pause between single jobs, so that the system is idle when each arrives."""
POLL_S = 0.0002
START = Struct("d")
STARTS = os.open(os.environ["BENCH_STARTS"], os.O_RDWR | os.O_APPEND)
"""Each job appends its start time on the machine's monotonic clock here, which takes about 1 us."""


def no_op(payload: str) -> None:
    """Record the start time. This is the job that all systems run. Hot path."""
    os.write(STARTS, START.pack(time.monotonic()))


def batches(count: int) -> list[int]:
    """Return the sizes of the batches in which `count` jobs are submitted."""
    return [min(BATCH, count - first) for first in range(0, count, BATCH)]


def serve_commands(submit: Callable[[int], None], unfinished: Callable[[], int]) -> None:
    """Execute commands from standard input.

    `submit` must return once the system has acknowledged all jobs. `unfinished` counts the waiting
    and running jobs.
    """
    print("null", flush=True)  # ready
    for line in sys.stdin:
        command, _, count = line.partition(" ")
        response: object = None
        if command == "submit":
            submit(int(count))
        elif command == "singles":
            response = [_single(submit) for _ in range(int(count))]
        else:
            response = unfinished()
        print(json.dumps(response), flush=True)


def _single(submit: Callable[[int], None]) -> float:
    """Submit one job, and return the seconds until it starts."""
    time.sleep(IDLE_S)
    before = os.fstat(STARTS).st_size
    began = time.monotonic()
    submit(1)
    while os.fstat(STARTS).st_size == before:
        time.sleep(POLL_S)
    (started,) = START.unpack(os.pread(STARTS, START.size, before))
    return float(started) - began
