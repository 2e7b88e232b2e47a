"""Whether the delays of a queue are exact, the default with jitter, or exponential."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state.competing_tables import CompetingGroup
from tremula.jobs.backoff import Backoff, Retries

JITTER_SINCE: Final = 12
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_backoffs(
    group_id INTEGER PRIMARY KEY,    -- a queue without a row has exact delays
    is_default INTEGER NOT NULL,     -- no user chose the delays in its group's settings
    max_ms INTEGER                   -- the option backoff_max_ms
) STRICT;
"""


def of_queue(connection: apsw.Connection, group_id: int, delays_ms: Sequence[int]) -> Backoff:
    """Return the backoff of a queue whose group has these delays."""
    query = "SELECT is_default, max_ms FROM job_backoffs WHERE group_id = ?"
    return Backoff(delays_ms, *connection.execute(query, (group_id,)).get or ())


def define(apply: Apply, group_id: int, options: Mapping[str, Any]) -> None:
    """Apply the options of a queue. New delays are exponential only if they come with a maximum."""
    if apply.version < JITTER_SINCE:
        return
    connection = apply.connection
    if "backoff_ms" in options:
        connection.execute(
            "INSERT OR REPLACE INTO job_backoffs VALUES(?, ?, NULL)",
            (group_id, options["backoff_ms"] is None),
        )
    if "backoff_max_ms" in options:
        connection.execute(
            "INSERT INTO job_backoffs VALUES(?1, 0, ?2) ON CONFLICT DO UPDATE SET max_ms = ?2",
            (group_id, options["backoff_max_ms"]),
        )


def retries_of(
    connection: apsw.Connection, queue: CompetingGroup, policy: Mapping[str, Any]
) -> Retries:
    """Return the retry policy of a job with these options."""
    delays = of_queue(connection, queue.id, queue.settings.backoff_ms)
    return Retries(queue.settings.max_deliveries, delays).with_options(policy)
