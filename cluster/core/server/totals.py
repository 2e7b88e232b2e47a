"""Sums over all consumer groups and queues, so that a chart need not list them."""

from typing import Final

import apsw

from cluster.core.server.backlogs import backlog_counter, events_of
from cluster.core.server.context import ReadContext
from hooks.attempts.history import RECENT_S
from hooks.configuration.definition import GROUP_PREFIX
from pubsub import group_reads
from pubsub.consumer_groups import sleeping

FAILURES_EXAMINED_MAX: Final = 10_000
"""Neither table is indexed by time, so only its last rows are examined for recent failures."""
_OTHER_GROUP: Final = "name NOT GLOB ?1 || '*' AND id NOT IN (SELECT group_id FROM job_queues)"


def totals(context: ReadContext, connection: apsw.Connection) -> dict[str, int]:
    """Handle `totals`. A sleeping group has no lag, so it is not visited."""
    with backlog_counter(connection, context.node.open_index) as count_backlog:
        lag = sum(
            events_of(connection, count_backlog, name)
            for name in (*group_reads.patterns(connection), *sleeping.awake(connection))
        )
    dead_letters, failed_events = connection.execute(
        f"SELECT total(dead_held), total(dead) FILTER (WHERE {_OTHER_GROUP}) FROM consumer_groups",
        (GROUP_PREFIX,),
    ).get
    waiting, failed_jobs = connection.execute(
        "SELECT total(jobs - ended - dead_held - in_flight), total(claimed - completed - in_flight)"
        " FROM job_queues AS q JOIN consumer_groups ON id = q.group_id"
        " JOIN competing_groups AS c ON c.group_id = id"
    ).get
    return {
        "lag": lag,
        "jobs_waiting": int(waiting),
        "dead_letters": int(dead_letters),
        "failures": int(failed_events + failed_jobs),
        "recent_failures": _count_failures(connection, context.node.wall_ms() - RECENT_S * 1000),
    }


def _count_failures(connection: apsw.Connection, since_ms: int) -> int:
    """Count the stored failures of jobs, and the dead letters of other groups, since a time."""
    query = (
        "SELECT count(*) FROM ("
        " SELECT * FROM (SELECT ended_ms AS ms FROM job_failures ORDER BY rowid DESC LIMIT ?2)"
        " UNION ALL SELECT * FROM (SELECT wall_ms FROM dead_letters WHERE group_id IN"
        f"  (SELECT id FROM consumer_groups WHERE dead_held AND {_OTHER_GROUP})"
        "  ORDER BY revision DESC LIMIT ?2)"
        ") WHERE ms >= ?3"
    )
    return int(connection.execute(query, (GROUP_PREFIX, FAILURES_EXAMINED_MAX, since_ms)).get)
