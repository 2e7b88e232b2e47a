"""Sums over all consumer groups and queues, so that a chart need not list them."""

from __future__ import annotations

import apsw

from cluster.server.context import ReadContext
from cluster.storage.backlogs import backlog_counter, group_backlog
from hooks.configuration.definition import GROUP_PREFIX
from pubsub import groups
from pubsub.consumer_groups import sleeping


def totals(context: ReadContext, connection: apsw.Connection) -> dict[str, int]:
    """Handle `totals`. A sleeping group has no lag, so it is not visited."""
    with backlog_counter(connection, context.node.open_index) as count_backlog:
        lag = sum(
            group_backlog(count_backlog, described).events
            for name in (*groups.patterns(connection), *sleeping.awake(connection))
            if (described := groups.describe(connection, name, slowest_only=True))
        )
    dead_letters, failed_events = connection.execute(
        "SELECT total(dead_held), total(dead) FILTER (WHERE name NOT GLOB ? || '*'"
        " AND id NOT IN (SELECT group_id FROM job_queues)) FROM consumer_groups",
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
    }
