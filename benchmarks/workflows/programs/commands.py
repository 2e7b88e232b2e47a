"""What all measured programs share. Each both starts and executes runs.

A program reads commands as JSON lines, `[name, argument, ...]`, and prints each result as one.
"""

import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


def serve(run: Callable[[int], object] | None, **commands: Callable[..., object]) -> None:
    """Execute commands. `run(steps)` starts one run of empty steps, and returns their number."""

    def rate(concurrency: int, steps: int, seconds: float) -> float:
        """Return the runs per second. Each of the concurrent callers completes at least one."""

        def repeat(caller: int) -> int:
            assert run is not None
            count = 0
            while not count or time.monotonic() < began + seconds:
                assert run(steps) == steps
                count += 1
            return count

        began = time.monotonic()
        with ThreadPoolExecutor(concurrency) as pool:
            return sum(pool.map(repeat, range(concurrency))) / (time.monotonic() - began)

    commands["rate"] = rate
    commands.setdefault("alone", lambda steps, seconds: rate(1, steps, seconds))
    print("null", flush=True)  # ready
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(commands[name](*arguments)), flush=True)
