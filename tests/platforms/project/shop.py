"""An application with each kind of function."""

import subprocess
import sys
import time
from pathlib import Path

from tremula import HookContext, JobContext, Run, hook, job, workflow


@hook("deposits.made")
def deposit(context: HookContext, cents: int) -> int:
    key = f"totals/{context.key}"
    total = (context.store.get(key, int) or 0) + cents
    context.store.put(key, total)
    return total


@job("labels")
def make_label(job: JobContext, item: str) -> str:
    return subprocess.check_output(["echo", item], text=True).strip()


@job("labels")
def find_environment(job: JobContext) -> str:
    return sys.prefix


@job("labels", max_attempts=1)
def wait_for_file(job: JobContext, name: str) -> int:
    """Create the file NAME.started, and return once NAME exists."""
    Path(f"{name}.started").touch()
    while not Path(name).exists():
        time.sleep(0.02)
    return job.attempt


@workflow("orders", loop="asyncio")
async def remind(run: Run, delay: str) -> str:
    await run.sleep("wait", delay)
    return "reminded"
