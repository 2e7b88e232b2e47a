"""Run the versions of a debounced job one at a time, from the oldest (docs/adr/0075).

Versions are the debounced jobs of a queue with the same unique key. A claim holds one behind
another, and checks it again when that one stops running, ends or moves.
"""

from typing import Final

from pubsub.apply import Apply
from pubsub.group_state import holds, rates
from tremula.jobs.states import HELD, READY, RUNNING

SINCE: Final = 13  # entry version
IS_DEBOUNCED: Final = "id IN (SELECT id FROM job_debounces)"
_UNFINISHED_VERSIONS: Final = (
    "SELECT id FROM jobs INDEXED BY jobs_by_unique CROSS JOIN job_debounces USING(id)"
    " WHERE group_id = ? AND unique_key = ? AND ended_ms IS NULL"
)


def hold_if_behind(apply: Apply, job_id: int) -> bool:
    """Hold a job that must wait for another version, and return whether it must."""
    if apply.version < SINCE:
        return False
    ahead = _version_ahead(apply, job_id)
    if ahead is None:
        return False
    rates.withdraw(apply, job_id)  # the other version may need its token
    apply.connection.execute(
        "UPDATE jobs SET state = ?, held_by = ? WHERE id = ?",
        (HELD, f"{holds.DEBOUNCED_JOB}{ahead}", job_id),
    )
    return True


def release_behind(apply: Apply, group_id: int, job_id: int) -> None:
    """Make the versions ready that are held behind a job."""
    apply.connection.execute(
        "UPDATE jobs SET state = ?, held_by = NULL WHERE group_id = ? AND held_by = ?",
        (READY, group_id, f"{holds.DEBOUNCED_JOB}{job_id}"),
    )


def _version_ahead(apply: Apply, job_id: int) -> int | None:
    execute = apply.connection.execute
    query = "SELECT group_id, unique_key, started_ms, order_key, leads FROM jobs WHERE id = ?"
    group_id, unique_key, started_ms, order_key, leads = execute(query, (job_id,)).get
    if order_key is not None:
        # The key prevents an overlap, and orders the jobs of one priority by their turns.
        # An older version would wait for ever behind a held leader.
        query = (
            f"{_UNFINISHED_VERSIONS} AND id < ? AND order_key = ? AND state IN ({READY}, {HELD})"
            " AND (SELECT own.priority != jobs.priority OR own.turn < jobs.turn"
            " FROM jobs AS own WHERE own.id = ?3) ORDER BY id DESC LIMIT 1"
        )
        return None if leads else execute(query, (group_id, unique_key, job_id, order_key)).get
    query = f"{_UNFINISHED_VERSIONS} AND id < ? ORDER BY id DESC LIMIT 1"
    ahead: int | None = execute(query, (group_id, unique_key, job_id)).get
    if ahead is None and started_ms is not None:  # a newer one may have started while it was dead
        query = f"{_UNFINISHED_VERSIONS} AND state = ? ORDER BY id LIMIT 1"
        ahead = execute(query, (group_id, unique_key, RUNNING)).get
    return ahead
