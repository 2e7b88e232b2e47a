"""Wait on any node for a job to finish."""

from typing import Final

import trio

from cluster.core.server.node import ServedNode
from pubsub.jobs import listing

WAIT_MS: Final = 10_000
POLL_S: Final = 0.25  # for what wakes no waiter: a deleted or unknown job, and a snapshot


async def wait(node: ServedNode, queue: str, identity: int, timeout_ms: int | None) -> object:
    """Handle `job.wait`: return `{state, result, error}`, or None if the job is still
    unfinished."""
    with trio.move_on_after(min(timeout_ms or WAIT_MS, WAIT_MS) * 0.001):
        while True:
            # A job submitted through another node may not have been applied here yet.
            if identity <= node.machine.revision:
                found = listing.outcome_of(node.machine.connection, queue, identity)
                if found is not None:
                    return found
            with trio.move_on_after(POLL_S):
                await wait_for_change(node, identity)
    return None


async def wait_for_change(node: ServedNode, job_id: int) -> None:
    """Wait until a job ends, or its run is woken, suspended or cancelled."""
    waiters = node.machine.job_waiters
    changed = trio.Event()
    waiters.setdefault(job_id, []).append(changed.set)
    try:
        await changed.wait()
    finally:
        waiters[job_id].remove(changed.set)
        if not waiters[job_id]:
            del waiters[job_id]
