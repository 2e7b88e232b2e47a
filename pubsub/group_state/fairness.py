"""Round-robin between tenants, among the jobs of one priority.

The jobs of a tenant get increasing turn numbers, and a new tenant starts at the turn that is being
dispatched. So each tenant runs one job before any runs its next, however many it has submitted.
Jobs without a tenant have turn 0 and run in submission order.
"""

import apsw

from tremula.jobs.states import READY


def next_turn(connection: apsw.Connection, group_id: int, priority: int, tenant: str | None) -> int:
    """Assign the turn of a job that becomes ready."""
    if tenant is None:
        return 0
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
    return turn
