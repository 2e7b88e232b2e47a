"""The cluster-wide counts of a handler, from its groups and the jobs that they have submitted.

Counting reads the log and the queues, so a node does it in a thread.

The handler's consumer group counts an event as completed as soon as its job is submitted. So
unfinished jobs are moved from `completed` to `lag` here, and dead jobs to the dead letters.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import apsw
import msgpack

from hooks.configuration.terms import ExecutionMode
from hooks.replicated import deploys, handler_groups, registrations
from pubsub.group_state import event_jobs
from pubsub.group_state.event_jobs import JobCounts
from tremula.jobs.validation import QUEUE_PREFIX


class Counts(NamedTuple):
    """The events of a handler. One that became a job is counted by the state of that job."""

    lag: int
    completed: int
    dead_letters_ever: int
    dead_letters_held: int
    stalled_ms: int = 0  # how long its oldest event has waited, if that is unusually long
    stuck_timers: int = 0


def counts_of(
    connection: apsw.Connection,
    handler: str,
    lag_of: Callable[[str], int],
    stalled_ms_of: Callable[[str], int],
    stuck_timers: int = 0,
) -> Counts:
    """Count a handler's events, or the whole queue if it serves one. The functions take a group."""
    policy, groups = _policy_of(connection, handler), handler_groups.of_handler(connection, handler)
    jobs = JobCounts()
    if policy.get("queue") and policy.get("execution_mode") != ExecutionMode.JOB:
        groups = [QUEUE_PREFIX + policy["queue"]]
    elif policy:
        groups = [each for each in groups if handler_groups.matches_scope(each, policy["scope"])]
        jobs = job_counts(connection, handler)
    stored = stored_counts(connection, groups)
    return Counts(
        lag=max(map(lag_of, groups), default=0) + jobs.unfinished,
        completed=max(0, stored.completed - jobs.unfinished - jobs.failed),
        dead_letters_ever=stored.dead_letters_ever + jobs.deaths,
        dead_letters_held=stored.dead_letters_held + jobs.dead_held,
        stalled_ms=max(map(stalled_ms_of, groups), default=0),
        stuck_timers=stuck_timers,
    )


def stored_counts(connection: apsw.Connection, groups: Iterable[str]) -> Counts:
    """Add up the counters of groups that have no lag. This is cheap."""
    query = "SELECT completed, dead, dead_held FROM consumer_groups WHERE name = ?"
    rows: list[Any] = connection.executemany(query, [(group,) for group in groups]).fetchall()
    return Counts(
        lag=0,
        completed=sum(completed for completed, _, _ in rows),
        dead_letters_ever=sum(dead for _, dead, _ in rows),
        dead_letters_held=sum(held for _, _, held in rows),
    )


def job_counts(connection: apsw.Connection, handler: str) -> JobCounts:
    """Count the jobs of a handler's events."""
    return event_jobs.counts(connection, handler, job_queue_of(connection, handler))


def job_queue_of(connection: apsw.Connection, handler: str) -> str | None:
    """Return the queue that has the jobs of a handler's events, or None if it submits none."""
    if (former := deploys.former_jobs(connection, handler)) is not None and former.job == handler:
        return former.queue  # a deploy changed its queue or mode, and these jobs come first
    policy = _policy_of(connection, handler)
    return policy["queue"] if policy.get("execution_mode") == ExecutionMode.JOB else None


def _policy_of(connection: apsw.Connection, handler: str) -> Mapping[str, Any]:
    row = registrations.find(connection, handler)
    policy: Mapping[str, Any] = {} if row is None else msgpack.unpackb(row.policy)
    return policy
