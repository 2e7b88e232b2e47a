"""The workflows of the killed clusters. An old release starts their runs, and this one ends them.

Their journals are in the archives, so the steps must not change.
"""

import os
from typing import Any

import tremula

QUEUE = "flows"
WORKER_VARIABLE = "GOLDEN_WORKER"


def name_worker() -> str:
    return os.environ.get(WORKER_VARIABLE, "current")


@tremula.workflow(QUEUE)
async def packing(run: tremula.Run, parcel: int) -> int:
    await run.sleep("dry", "1ms")
    return parcel


@tremula.workflow(QUEUE)
async def order(run: tremula.Run, parcel: int) -> list[Any]:
    """Return who ran the first step, the result of a child, and the signal."""
    worker = await run.step("charge", name_worker)
    packed = await run.child("pack", packing, parcel)
    signal = await run.wait_for_signal("go")
    return [worker, packed, signal.content()]


FLOWS = {"order": order, "packing": packing}
