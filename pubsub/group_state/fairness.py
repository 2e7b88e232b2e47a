"""Round-robin between tenants, among the jobs of one priority.

The jobs of a tenant get increasing turn numbers, and a new tenant starts at the turn that is being
dispatched. So each tenant runs one job before any runs its next, however many it has submitted.
Jobs without a tenant have turn 0 and run in submission order.
"""

from typing import Final

from pubsub.apply import Apply
from tremula.jobs.states import READY

KEY_ORDER_SINCE: Final = 12
"""Before this entry version, a tenant's job could overtake the held jobs of its order key."""


def next_turn(
    apply: Apply, group_id: int, priority: int, tenant: str | None, order_key: str | None
) -> int:
    """Assign the turn of a job that becomes ready."""
    if tenant is None:
        return 0
    connection = apply.connection
    current: int | None = connection.execute(
        "SELECT turn FROM jobs WHERE group_id = ? AND state = ? AND priority = ?"
        " ORDER BY turn, id LIMIT 1",
        (group_id, READY, priority),
    ).get
    if current is None:  # no job is ready, so earlier turns no longer matter
        connection.execute(
            "DELETE FROM job_turns WHERE group_id = ? AND priority = ?", (group_id, priority)
        )
    own = connection.execute(
        "SELECT turn FROM job_turns WHERE group_id = ? AND priority = ? AND tenant = ?",
        (group_id, priority, tenant),
    ).get
    turn = max(current or 0, own or 0)
    connection.execute(
        "INSERT OR REPLACE INTO job_turns VALUES(?, ?, ?, ?)",
        (group_id, priority, tenant, turn + 1),
    )
    if order_key is None or apply.version < KEY_ORDER_SINCE:
        return turn
    last_of_key = connection.execute(  # it may be from before the turns were reset
        "SELECT max(turn) FROM jobs INDEXED BY jobs_key_turns WHERE group_id = ? AND order_key = ?"
        " AND tenant = ? AND priority = ? AND state IN (1, 2)",
        (group_id, order_key, tenant, priority),
    ).get
    return max(turn, last_of_key or 0)
