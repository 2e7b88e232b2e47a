"""Detect a child that could never start, because the holder of its key waits for it.

Jobs with the same order key run one at a time, and the one that *holds* the key has `leads = 1`. A
workflow run keeps its key while it waits for its children, so a child with that key would wait
forever.

Before children are submitted, `would_deadlock` searches the wait-for graph. It starts at the
holders of their keys, and follows what each of those waits for. There is a cycle if it reaches the
submitting run, or an ancestor that waits for that run. The search is bounded, so it can miss a
large cycle.
"""

from collections.abc import Iterable
from typing import Final

import apsw

from pubsub.apply import Apply
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.workflows import DEADLOCK_SEARCH_MAX

SINCE: Final = 13  # entry version
ERROR: Final = (
    "Deadlock: a child could never start, because its key is held by this run, or by a run that"
    " waits for this one. Give the child another key or key=None, or return submit(...) from a"
    " step to run it afterwards"
)

_PARENT: Final = (
    "SELECT run FROM workflow_children AS c CROSS JOIN workflow_entries AS e USING(run, number)"
    " WHERE c.id = ? AND c.state IS NULL AND e.state = 'waiting'"
)
_HOLDER: Final = (
    "SELECT min(j.id) FROM consumer_groups AS g CROSS JOIN jobs AS j ON j.group_id = g.id"
    " WHERE g.name = ? AND order_key = ? AND leads = 1"
)
_AWAITED: Final = (  # for each child, the holder of its key or else itself; NULL if it has ended
    "SELECT iif(c.state IS NULL, coalesce((SELECT min(h.id) FROM jobs AS j CROSS JOIN jobs AS h"
    "  USING(group_id, order_key) WHERE j.id = c.id AND h.leads = 1), c.id), NULL)"
    " FROM workflow_entries AS e INDEXED BY workflow_entries_waiting"
    " CROSS JOIN workflow_children AS c USING(run, number)"
    " WHERE e.run = ? AND e.state = 'waiting' ORDER BY e.number, c.id LIMIT ?"
)


def would_deadlock(apply: Apply, run_id: int, keys: Iterable[tuple[str, str]]) -> bool:
    """Check whether a run would wait for itself through children with these queues and keys."""
    if apply.version < SINCE:
        return False
    connection = apply.connection
    holders = (connection.execute(_HOLDER, (QUEUE_PREFIX + queue, key)).get for queue, key in keys)
    reached = [holder for holder in dict.fromkeys(holders) if holder is not None]
    if not reached:
        return False
    waiters = _with_waiting_ancestors(connection, run_id)
    for job_id in reached:  # breadth first: the list grows
        if job_id in waiters:
            return True
        limit = DEADLOCK_SEARCH_MAX - len(reached)
        if job_id is not None and limit > 0:
            reached.extend(each for (each,) in connection.execute(_AWAITED, (job_id, limit)))
    return False


def _with_waiting_ancestors(connection: apsw.Connection, run_id: int) -> set[int]:
    found = {run_id}
    for _ in range(DEADLOCK_SEARCH_MAX):
        parent = connection.execute(_PARENT, (run_id,)).get
        if parent is None:
            break
        found.add(parent)
        run_id = parent
    return found
