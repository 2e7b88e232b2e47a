"""Waiting for the end of a job, on any node.

A wait looks again and again, less often the longer it lasts: it learns of an end after a tenth of
the time that the job took, or a quarter of a second.
"""

from __future__ import annotations

from typing import Final

import trio

from cluster.errors import Rejected
from cluster.server.node import ServedNode
from pubsub.jobs import listing
from pubsub.rejection import Rejection

WAIT_MS: Final = 10_000
LOOK_EVERY_S: Final = 0.005
LOOK_EVERY_S_MAX: Final = 0.25


async def wait(node: ServedNode, queue: str, identity: int, timeout_ms: int | None) -> object:
    """`job.wait [queue, id, timeout_ms]` -> `{state, result, error}`; nil: it is not over."""
    began = trio.current_time()
    with trio.move_on_after(min(timeout_ms or WAIT_MS, WAIT_MS) * 0.001):
        while True:
            # One that was submitted elsewhere may not have come here yet.
            if identity <= node.machine.revision:
                found = listing.end_of(node.machine.connection, queue, identity)
                if isinstance(found, Rejection):
                    raise Rejected.of(found)
                if found is not None:
                    return found
            passed = trio.current_time() - began
            await trio.sleep(min(max(passed / 10, LOOK_EVERY_S), LOOK_EVERY_S_MAX))
    return None
