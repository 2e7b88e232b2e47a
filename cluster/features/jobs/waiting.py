"""Wait on any node for a job to finish.

The wait polls at an interval of a tenth of the time waited so far, between 5 and 250 ms.
"""

from __future__ import annotations

from typing import Final

import trio

from cluster.core.server.node import ServedNode
from pubsub.jobs import listing

WAIT_MS: Final = 10_000
POLL_MIN_S: Final = 0.005
POLL_MAX_S: Final = 0.25


async def wait(node: ServedNode, queue: str, identity: int, timeout_ms: int | None) -> object:
    """Handle `job.wait`: return `{state, result, error}`, or None if the job is still
    unfinished."""
    started = trio.current_time()
    with trio.move_on_after(min(timeout_ms or WAIT_MS, WAIT_MS) * 0.001):
        while True:
            # A job submitted through another node may not have been applied here yet.
            if identity <= node.machine.revision:
                found = listing.outcome_of(node.machine.connection, queue, identity)
                if found is not None:
                    return found
            elapsed = trio.current_time() - started
            await trio.sleep(min(max(elapsed / 10, POLL_MIN_S), POLL_MAX_S))
    return None
