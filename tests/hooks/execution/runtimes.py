"""Run a complete hook runtime with short intervals."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from hooks.execution.runtime import HookRuntime
from hooks.limits import HookLimits
from tests.harness.waiting import TIMEOUT_S

LIMITS = HookLimits(
    host_grace_ms=100, checkpoint_ms=20, floor_checkpoint_ms=50, assignments_poll_ms=10
)


@asynccontextmanager
async def running(hooks: HookRuntime) -> AsyncIterator[HookRuntime]:
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(hooks.run)
            await hooks.serve()
            yield hooks
            await hooks.stop()
