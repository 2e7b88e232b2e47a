"""Round-robin between tenants, among the jobs of one priority.

The jobs of a tenant get increasing turn numbers, and a new tenant starts at the turn that is being
dispatched. So each tenant runs one job before any runs its next, however many it has submitted.
Jobs without a tenant take turns as one more tenant. While there is no other, they all have turn 0
and run in submission order.

For example, tenant A submits three jobs, which get the turns 0, 1 and 2. Tenant B's first job then
gets turn 0, and runs second. The table `job_turns` stores each tenant's next turn.
"""

from typing import Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state.worker_limits import first_turns
from tremula.jobs.states import HELD, READY

KEY_ORDER_SINCE: Final = 12
"""Before this entry version, a tenant's job could overtake the held jobs of its order key."""
MIXED_SINCE: Final = 13
"""Before this entry version, jobs without a tenant always had turn 0, and could starve the rest."""
_NO_TENANT: Final = ""  # not a valid name


def next_turn(
    apply: Apply, group_id: int, priority: int, tenant: str | None, order_key: str | None
) -> int:
    """Assign the turn of a job that becomes ready. Hot path.

    Jobs with the same order key must keep their order. So the turn is never lower than that of the
    tenant's ready or held jobs with that key.
    """
    if tenant is None and apply.version < MIXED_SINCE:
        return 0
    connection = apply.connection
    turn = 0
    if tenant is not None or _has_tenants(connection, group_id, priority):
        turn = _take_turn(connection, group_id, priority, tenant or _NO_TENANT)
    if order_key is None or apply.version < KEY_ORDER_SINCE:
        return turn
    jobs = "jobs INDEXED BY jobs_key_turns WHERE tenant = :tenant"
    if tenant is None:
        jobs = "jobs INDEXED BY jobs_mixed_key_turns WHERE tenant IS NULL AND turn > 0"
    last_of_key = connection.execute(  # it may be from before the turns were reset
        f"SELECT max(turn) FROM {jobs} AND group_id = :group AND order_key = :key"
        f" AND priority = :priority AND state IN ({READY}, {HELD})",
        {"group": group_id, "key": order_key, "tenant": tenant, "priority": priority},
    ).get
    return max(turn, last_of_key or 0)


def _has_tenants(connection: apsw.Connection, group_id: int, priority: int) -> bool:
    query = "SELECT 1 FROM job_turns WHERE group_id = ? AND priority = ? LIMIT 1"
    return bool(connection.execute(query, (group_id, priority)).get)


def _take_turn(connection: apsw.Connection, group_id: int, priority: int, tenant: str) -> int:
    """Return the tenant's next turn, which is at least the current one, and advance it."""
    current: int | None = connection.execute(
        "SELECT turn FROM jobs WHERE group_id = ? AND state = ? AND priority = ?"
        " ORDER BY turn, id LIMIT 1",
        (group_id, READY, priority),
    ).get
    # Jobs that wait for a worker's capacity still take turns.
    turns = [current, *first_turns(connection, group_id, priority)]
    current = min((turn for turn in turns if turn is not None), default=None)
    if current is None:  # no job is ready, so earlier turns no longer matter
        connection.execute(
            "DELETE FROM job_turns WHERE group_id = ? AND priority = ?", (group_id, priority)
        )
        if tenant == _NO_TENANT:
            return 0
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
