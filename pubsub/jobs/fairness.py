"""Whose turn it is among the jobs of one priority.

The jobs of a tenant have rising turns, and a tenant that comes anew begins with the turn that is
going out now: so each tenant gets a job in before any gets the next one, however many one of them
has submitted. Jobs without a tenant have the first turn, and go in the order of their submission.
"""

import apsw

from pubsub.jobs.states import READY


def next_turn(connection: apsw.Connection, group_id: int, priority: int, tenant: str | None) -> int:
    """The turn of a job that is ready from now on."""
    if tenant is None:
        return 0
    going: int | None = connection.execute(
        "SELECT turn FROM jobs WHERE group_id = ? AND state = ? AND priority = ?"
        " ORDER BY turn, id LIMIT 1",
        (group_id, READY, priority),
    ).get
    if going is None:  # nobody waits: what was before is no matter any more
        connection.execute(
            "DELETE FROM job_turns WHERE group_id = ? AND priority = ?", (group_id, priority)
        )
    own = connection.execute(
        "SELECT turn FROM job_turns WHERE group_id = ? AND priority = ? AND tenant = ?",
        (group_id, priority, tenant),
    ).get
    turn = max(going or 0, own or 0)
    connection.execute(
        "INSERT OR REPLACE INTO job_turns VALUES(?, ?, ?, ?)",
        (group_id, priority, tenant, turn + 1),
    )
    return turn
