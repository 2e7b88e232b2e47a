"""The grants that jobs require, and the redaction of jobs that contain an event.

The request table refers to the functions in `RULES` by name. Those in `needs` list the permissions
that a request requires, and those in `redactions` hide parts of its result.

A job that a handler or a workflow trigger has made contains data of an event. Reading that data
requires the grant for the event, in addition to `jobs.read` for the queue.
"""

from typing import Any, Final, NamedTuple

import apsw

from cluster.core.access.arguments import Args
from cluster.core.access.event_permissions import needs_for_job, needs_for_submitter
from cluster.core.access.permissions import as_list, as_text, needs_for_content_type
from cluster.core.access.redaction import REDACTED, REDACTED_JSON, Row, needs_for_job_name, without
from cluster.core.access.rules import AccessRules, Grants, Needs, Redacting, may_read_origin
from cluster.core.machine.access.grants import Need, concealed, first_missing
from hooks.replicated import registrations
from pubsub.group_state import job_tables as tables
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values.arguments import is_count

_KEYS: Final = ("order_key", "limit_key", "held_by", "unique_key", "tenant")
_ELSEWHERE: Final = "it waits for a child or a hook that is stuck, and that you may not see"
_ASK: Final = "Ask an operator to run `cluster doctor`."
_CONTENT: Final = ("payload", "headers", "tags", "log", "result", "error", "failures")


class JobAccess(NamedTuple):
    """The jobs that some grants may read. Redaction and search both follow it."""

    connection: apsw.Connection
    grants: Grants

    def may_read_queue(self, queue: str) -> bool:
        return first_missing(self.grants, [Need("jobs.read", queue)]) is None

    def may_work_on(self, queue: str) -> bool:
        return first_missing(self.grants, [Need("jobs.work", queue)]) is None

    def may_read_content(self, queue: str, job_id: int) -> bool:
        """Check the grants for the event that a job of a readable queue contains or came from."""
        if not may_read_origin(self.connection, self.grants, queue, job_id):
            return False
        job = tables.event_of(self.connection, QUEUE_PREFIX + queue, job_id)
        return job is None or first_missing(self.grants, needs_for_job(job)) is None


def _list_jobs(args: Args, connection: apsw.Connection) -> Needs:
    """Require `jobs.read` for a named queue. A search of all queues skips unreadable ones."""
    if args.queue is not None:
        yield Need("jobs.read", as_text(args.queue))


def _schedule_problems(args: Args, connection: apsw.Connection) -> Needs:
    """Require `jobs.work` for a named queue. A report on all queues skips the forbidden ones."""
    if args.queue is not None:
        yield Need("jobs.work", as_text(args.queue))


def _submit(args: Args, connection: apsw.Connection) -> Needs:
    return Need("jobs.submit", as_text(args.queue)), *needs_for_content_type(args.content_type)


def _declare_schedules(args: Args, connection: apsw.Connection) -> Needs:
    """Require `jobs.submit` of a worker that declares a schedule, which submits jobs for it.

    One that takes over the jobs of another queue must be allowed to work on that.
    """
    renames = args.get("renames")
    for address in renames.values() if isinstance(renames, dict) else ():
        yield from (Need("jobs.work", as_text(queue)) for queue in as_list(address)[:1])
    if any(isinstance(each, dict) and each.get("schedules") for each in as_list(args.functions)):
        yield Need("jobs.submit", as_text(args.queue))


def _define_queue(args: Args, connection: apsw.Connection) -> Needs:
    """Require `jobs.manage`. `jobs.work` is enough to create a queue without options."""
    alternative = "" if args.options else "jobs.work"
    yield Need("jobs.manage", as_text(args.queue), alternative=alternative)


def _move_jobs(args: Args, connection: apsw.Connection) -> Needs:
    """Moving jobs requires managing both the source and the target queue."""
    yield Need("jobs.manage", as_text(args.queue))
    yield Need("jobs.manage", as_text(args.to))


def _current_queues(action: str, queue: str, job_ids: Any, connection: apsw.Connection) -> Needs:
    """Require `action` for the queues to which these jobs were moved from `queue`."""
    current_queues = tables.moved_to(connection, queue, [*filter(is_count, as_list(job_ids))])
    return concealed(Need(action, current_queue) for current_queue in current_queues)


def _moved_job(args: Args, connection: apsw.Connection) -> Needs:
    job_ids = [args.get("id"), args.get("run")]  # the requests of workflows call it a run
    return _current_queues("jobs.read", args.queue, job_ids, connection)


def _job_filter(args: Args, connection: apsw.Connection) -> Needs:
    """For a filter on keys or errors, require read access to the events behind a queue's jobs.

    Without that access the jobs are redacted, and the filter would silently miss them.
    """
    if {"key", "error", "search"}.intersection(args.filter or ()):
        for handler in registrations.load_resident(connection).values():
            if handler.policy.get("queue") == args.queue:
                yield from concealed(needs_for_submitter(handler.policy))


def _listed_job(job: Row, request: Redacting) -> Row:
    """Hide the keys of a listed job if they may come from an event that the caller may not read."""
    if not may_read_origin(request.connection, request.grants, job["queue"], job["id"]):
        return without(job, *_KEYS)
    if job["order_key"] is None or request.allows(needs_for_job_name(job["name"], request)):
        return job
    return without(job, "order_key", "held_by")


def _may_see(stuck: Row, request: Redacting) -> bool:
    """Check a report, which may be about the queue of a child, or about a called hook."""
    needs = [Need("observe")]
    if stuck["kind"] == "queue":
        needs.append(Need("jobs.read", stuck["name"]))
    return any(request.allows([each]) for each in needs)


def _job(job: Row, request: Redacting) -> Row:
    """Hide a job's keys and content unless the caller may read the event that it came from."""
    located = tables.locate(request.connection, request.args.queue, request.args.id)
    if located is None:
        return job
    _, current_queue = located
    if (stuck := job.get("stuck")) and not _may_see(stuck, request):
        job = {**job, "stuck": {**stuck, "name": REDACTED, "detail": _ELSEWHERE, "remedy": _ASK}}
    access = JobAccess(request.connection, request.grants)
    if access.may_read_content(current_queue, request.args.id):
        return job
    hidden = without(job, *_KEYS, *_CONTENT)
    if isinstance(job["result"], str):  # clients decode it as JSON
        hidden["result"] = REDACTED_JSON
    return hidden


RULES: Final = AccessRules(
    needs={
        "jobs.submit": _submit,
        "queue.define()": _define_queue,
        "job.list()": _list_jobs,
        "job.schedule_problems()": _schedule_problems,
        "job.move()": _move_jobs,
        "moved job": _moved_job,
        "moved jobs": lambda args, state: _current_queues(
            "jobs.manage", args.queue, args.ids, state
        ),
        "job schedules": _declare_schedules,
        "job filter": _job_filter,
    },
    targets={
        "moved jobs": lambda args, grants: [
            ("moved jobs", [args.queue, [*filter(is_count, args.ids)]])
        ]
    },
    redactions={"job": _job, "listed_job": _listed_job},
)
