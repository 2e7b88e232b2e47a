"""Compare the job and queue details that the product returns with the model.

The reference model in jobs.py calls this after each committed operation (a *step*). It also checks
that the leader's `job.due` timer is set early enough, and that waiting workers would be woken.

The product marks a ready job as *held* while a limit blocks it. The column `held_by` names that
limit, and starts with `~` for a rate or `@` for a function's concurrency in a worker.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from math import inf
from typing import Any, Final

import apsw

from pubsub.consumer_groups import competing
from pubsub.group_state import job_tables as tables
from pubsub.jobs import listing, queues
from pubsub.wall_clock import correction_at
from simulation.node.models import AppliedStep, expect, expect_timer
from simulation.node.models.dispatch import ModelJob, ModelQueue
from simulation.violation import Violation
from tremula.jobs.states import NAMES
from tremula.values.rejection import Rejection

STATES: Final = tuple("ready" if name == "held" else name for name in NAMES)
FILTERS: Final = ("key", "concurrency_key", "unique_key", "tenant")


def read_states(connection: apsw.Connection, groups: Iterable[str]) -> dict[int, str]:
    """Read the state of each job of these queues; `held` counts as `ready`."""
    rows: Iterable[Any] = connection.executemany(
        "SELECT j.id, state FROM consumer_groups AS g JOIN jobs AS j ON j.group_id = g.id"
        " WHERE g.name = ?",
        [(group,) for group in groups],
    )
    return {job_id: STATES[state] for job_id, state in rows}


def check_states(step: AppliedStep, states: dict[int, str], expected: Iterable[ModelQueue]) -> None:
    """Check that no job is lost, left over, or in the wrong state."""
    jobs = (job for queue in expected for job in queue.jobs.values())
    expect(f"job states after {step.name}", states, {job.id: job.state for job in jobs})


def check_reads(connection: apsw.Connection, step: AppliedStep, jobs: Collection[ModelJob]) -> None:
    """Check the reads of the jobs that a step changed, and of their queues."""
    offset_ms = correction_at(connection).offset_ms
    for job in jobs:
        _check_job(connection, job, offset_ms)
        if job.is_finished:
            _check_search(connection, job)
    for queue in dict.fromkeys(job.queue for job in jobs):
        _check_queue(connection, queue, step.elapsed_ms)


def _check_admissions(connection: apsw.Connection, queue: ModelQueue) -> None:
    """Check that the timer is due now if a rate allows a start, but all of its jobs are held."""
    rows = connection.execute("SELECT id FROM jobs WHERE held_by LIKE '~%'")
    held = {job_id for (job_id,) in rows}
    ready = queue.jobs_in_state("ready")
    admitting = {job.bucket for job in ready if job.id not in held}
    for job in ready:
        if job.bucket not in admitting and queue.is_within_rate(job):
            expect_timer(connection, "job.due", queue.steady_ms)


def _check_job(connection: apsw.Connection, job: ModelJob, offset_ms: int) -> None:
    queue_name = [*job.former_queues, job.queue.name][0]
    details, end = (
        listing.show(connection, queue_name, job.id),
        listing.outcome_of(connection, queue_name, job.id),
    )
    if isinstance(details, Rejection) or isinstance(end, Rejection):
        raise Violation(f"job {job.id} is not found by queue {queue_name}")
    due_ms = job.due_ms + offset_ms
    expected = {
        "queue": job.queue.name, "name": job.name, "payload": job.payload,
        "priority": job.priority, "attempt": job.attempt, "losses": job.losses,
        "result": job.result, "progress": job.progress, "log": job.log,
        "due_ms": due_ms if job.state == "scheduled" else None,
        "forgotten_ms": due_ms if job.state in ("completed", "cancelled") else None,
    }  # fmt: skip
    expect(f"job {job.id} shows", {name: details[name] for name in expected}, expected)
    outcome = end and (end["state"], end["result"])
    expect(
        f"the end of job {job.id}", outcome, (job.state, job.result) if job.is_finished else None
    )
    if end and job.error and job.error not in (end["error"] or ""):
        raise Violation(f"job {job.id} ended with {end['error']!r}, expected {job.error!r}")
    if job.state == "running":
        event = tables.event_of(connection, f"job.{job.queue.name}", job.id)
        timeout = event and (event.headers or {}).get("job-timeout_ms")
        found = event and (event.topic, event.payload, timeout and int(timeout))
        submitted = (job.name, job.payload, job.options.get("timeout_ms"))
        expect(f"the worker of job {job.id} gets", found, submitted)


def _check_search(connection: apsw.Connection, job: ModelJob) -> None:
    """Check the results of searches by this job's options."""
    jobs = sorted(job.queue.jobs.values(), key=lambda each: each.id)
    searches: dict[tuple[str, str], list[int]] = {
        (name, job.options[name]): [each.id for each in jobs if job.shares(each, name)]
        for name in FILTERS
        if name in job.options
    }
    searches["state", job.state] = [each.id for each in jobs if each.state == job.state]
    for tag in job.options.get("tags", ()):
        searches["tag", tag] = [each.id for each in jobs if tag in each.options.get("tags", ())]
    for (name, value), expected in searches.items():
        found = listing.matching_ids(connection, job.queue.name, {name: value})
        expect(f"jobs with {name} {value}", found, expected)


def _check_queue(connection: apsw.Connection, queue: ModelQueue, elapsed_ms: int) -> None:
    details = queues.show(connection, queue.name)
    assert not isinstance(details, Rejection), "it has a job"
    states = Counter(job.state for job in queue.jobs.values())
    expected = {
        "waiting": states["scheduled"] + states["ready"], "running": states["running"],
        "dead": states["dead"], "ended": states["completed"] + states["cancelled"],
        "paused": queue.is_paused,
    }  # fmt: skip
    expect(f"queue {queue.name} shows", {name: details[name] for name in expected}, expected)
    timed = ("scheduled", "completed", "cancelled")
    due_ms = min((job.due_ms for job in queue.jobs.values() if job.state in timed), default=None)
    expect_timer(connection, "job.due", due_ms)
    waiting = [*queue.jobs_in_state("scheduled"), *queue.jobs_in_state("ready")]
    cancel_ms = min((min(job.expiry_ms, job.deadline_ms) for job in waiting), default=inf)
    expect_timer(connection, "job.due", None if cancel_ms == inf else int(cancel_ms))
    _check_admissions(connection, queue)
    # Whether one of these wakes a worker depends on that worker's capacity.
    held = {
        job_id for (job_id,) in connection.execute("SELECT id FROM jobs WHERE held_by LIKE '@%'")
    }
    ready = [job for job in queue.jobs_in_state("ready") if job.id not in held]
    if min(queue.limits(elapsed_ms).values()) and queue.first_startable(ready):
        view = competing.fetch_state(connection, f"job.{queue.name}")
        assert view is not None, "it has a job"
        if not (view.jobs and view.may_lease and (view.redelivery_due_ms or 0) <= elapsed_ms):
            raise Violation(f"queue {queue.name} has work, and waiting workers are not woken")
