"""The holds on blocked jobs: the values of `jobs.held_by`, which are stored and never change."""

from typing import Final

from pubsub.apply import Apply
from tremula.jobs.states import READY

EXPIRED: Final = "expired"  # it waits for the timer that cancels it
CONFLICT: Final = "conflict"  # it is scheduled without a due time, and its conflict queue starts it

# Any other value is one of these characters, followed by the name of what blocks the job.
ORDER_KEY: Final = "="
LIMIT_KEY: Final = "#"
FUNCTION: Final = "@"  # a function that is at its worker's limit
RATE_BUCKET: Final = "~"
DEBOUNCED_JOB: Final = ">"  # the id of the version that is ahead of it


def release_keys(apply: Apply, group_id: int, order_key: str | None, limit_key: str | None) -> bool:
    """Wake the next held job of each key, which may now be free. Return whether any woke."""
    woken = 0
    for mark, key in ((ORDER_KEY, order_key), (LIMIT_KEY, limit_key)):
        if key is not None:
            apply.connection.execute(
                "UPDATE jobs SET state = ?1, held_by = NULL WHERE id = (SELECT id FROM jobs"
                " WHERE group_id = ?2 AND held_by = ?3 ORDER BY priority, turn, id LIMIT 1)",
                (READY, group_id, mark + key),
            )
            woken += apply.connection.changes()
    return woken > 0
