"""Notify the worker of a run in memory when one of its waits ends, or it is cancelled."""

import trio

from cluster.core.server.caller import Caller
from cluster.core.server.node import ServedNode
from cluster.features.jobs.waiting import wait_for_change
from cluster.features.workflows import table
from tremula.limits.workflows import ENTRIES_WAITING_MAX, RUN_WATCH_MS, RUN_WATCH_PENDING_MAX
from tremula.values.rejection import Rejection
from tremula.workflows.entries import WAITING


async def watch(
    node: ServedNode,
    caller: Caller,
    queue: str,
    run_id: int,
    waiting: list[int],
    is_cancelling: bool,
    timeout_ms: int | None,
) -> bool | Rejection:
    """Handle `workflow.watch`."""
    connection = node.machine.connection
    found = table.find_job(connection, queue, run_id)
    if isinstance(found, Rejection):
        return found
    _, job = found
    if table.is_cancelling(job, table.find_run(connection, run_id)) and not is_cancelling:
        return True
    query = "SELECT 1 FROM workflow_entries WHERE run = ? AND number = ? AND state != ?"
    # A run has at most this many waits and timers.
    for number in waiting[: 2 * ENTRIES_WAITING_MAX]:
        if connection.execute(query, (run_id, number, WAITING)).get:
            return True
    if len(caller.pending) > RUN_WATCH_PENDING_MAX:
        return False
    with trio.move_on_after(min(timeout_ms or RUN_WATCH_MS, RUN_WATCH_MS) / 1000) as timeout:
        await wait_for_change(node, run_id)
    return not timeout.cancelled_caught
