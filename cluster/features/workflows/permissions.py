"""The grants that workflows require, and the redaction of their journals.

A run's journal copies data that the grant for its queue does not cover: the event that started the
run (its *origin*), the events that it waited for, and the outcomes of children in other queues. So
a worker must be allowed to read what it waits for, and a reader sees only the copies whose
originals it may read. A wait's *sources* are `[kind, pattern or signal name, key, after,
searched_to]`.
"""

from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args, named
from cluster.core.access.event_permissions import (
    ALL_DATA,
    ALL_KEYS,
    needs_for_pattern,
    needs_for_topic,
)
from cluster.core.access.group_permissions import needs_for_handled, needs_for_working
from cluster.core.access.permissions import as_list, as_text
from cluster.core.access.redaction import REDACTED, REDACTED_JSON, Row, blank, without
from cluster.core.access.rules import AccessRules, Needs, Redacting, may_read_origin
from cluster.core.machine.access.grants import ADMIN, ALL_TOPICS, Need
from cluster.core.machine.nesting import contents
from cluster.features.workflows import origins, table
from tremula.errors import Forbidden
from tremula.events.topics import pattern_covers
from tremula.limits.workflows import WAIT_SOURCES_MAX
from tremula.protocol import CALL
from tremula.requests import REQUESTS
from tremula.values.rejection import Rejection


def _needs_for_sources(sources: list[Any]) -> Needs:
    for kind, pattern, key, *_ in map(as_list, sources):
        if kind != "signal":
            is_of_key = pattern_covers("hooks.kv.>", as_text(pattern)) and key is not None
            yield from needs_for_pattern(pattern, (as_text(key), None) if is_of_key else ALL_KEYS)


def _wait(args: Args, connection: apsw.Connection) -> Needs:
    """Require read access to the events that a run waits for."""
    return _needs_for_sources(as_list(args.sources)[:WAIT_SOURCES_MAX])  # apply rejects more


def _spawn(args: Args, connection: apsw.Connection) -> Needs:
    """Require read access to the queues of children, whose outcomes the journal will copy."""
    submissions = contents(REQUESTS["workflow.spawn"], list(args))
    queues = {as_text(named("job.submit", as_list(job)).queue) for _, job in submissions}
    return [Need("jobs.read", queue) for queue in sorted(queues)]


def _call(args: Args, connection: apsw.Connection) -> Needs:
    """Require what a worker and a caller need. A call is no effect, so `complete()` refuses it."""
    yield from needs_for_working(as_text(args.group), connection)
    for name, call in contents(REQUESTS["workflow.call"], list(args)):
        if name == CALL:
            topic = named(CALL, as_list(call)).topic
            yield Need("topics.call", ALL_TOPICS if topic is None else as_text(topic))
        else:
            yield Need(ADMIN)


def _run(args: Args, connection: apsw.Connection) -> Needs:
    return needs_for_handled(args.group, [args.run], connection)


def _needs_for_origin(connection: apsw.Connection, job_id: int, is_worker: bool) -> Needs:
    """Require read access to the event that started a run, or the first ancestor of a child."""
    origin = origins.origin_of(connection, job_id)
    # A parent chooses what it sends to the workers of a child. And the workers of a run cannot be
    # expected to have the grant for an event that is uncertain.
    is_open_to_workers = origin.parent is not None or origin.topic is None or origin.is_presumed
    if origin.revision is None or (is_worker and is_open_to_workers):
        return ()
    return needs_for_topic(origin.topic, origin.key)


def _entry(entry: Row, request: Redacting) -> Row:
    topic = entry["call"] and entry["call"]["topic"]
    if topic and not (request.allows([Need("topics.call", topic)]) or request.allows(ALL_DATA)):
        return _without_outcome(entry)
    return entry if request.allows(_needs_for_sources(entry["sources"])) else _without_event(entry)


def _without_event(entry: Row) -> Row:
    sources = [[kind, name, blank(key), None, None] for kind, name, key, *_ in entry["sources"]]
    return {**entry, "sources": sources, "event": None, "result": REDACTED_JSON}


def _without_outcome(entry: Row) -> Row:
    hidden = without(_without_event(entry), "error", "error_type", "failures", "warning")
    return {**hidden, "call": None, "fingerprint": None}  # that would confirm a guessed argument


def _without_data(run: Row) -> Row:
    return {
        **without(run, "unique_key", "run_id", "tags"),
        "entries": [_without_outcome(each) for each in run["entries"]],
        "status": run["status"] and REDACTED_JSON,
        "is_redacted": True,
    }


def _may_follow(queue: str, request: Redacting) -> bool:
    """Check the grant for a run's queue. After a rename, its id finds it through another one."""
    return bool(queue == request.args.queue or request.allows([Need("jobs.read", queue)]))


def _timeline(run: Row, request: Redacting) -> Row | Forbidden:
    """Redact a run: all data if its origin is unreadable, and otherwise unreadable events."""
    if not _may_follow(run["queue"], request):
        return Forbidden("the caller", "to read the queue in which this run is now")
    if may_read_origin(request.connection, request.grants, run["queue"], run["id"]):
        run = {**run, "entries": [_entry(entry, request) for entry in run["entries"]]}
    elif run["state"] == "running" and request.allows([Need("jobs.work", run["queue"])]):
        # A worker may have lost a grant since it fetched the run. If it got the journal without its
        # data, it might take the empty values for the results of its steps.
        return Forbidden("the worker", "to read the event that started this run")
    else:
        run = _without_data(run)
    if run["parent"] is None or request.allows([Need("jobs.read", run["parent_queue"])]):
        return run
    return {**run, "parent": None, "parent_queue": None}


def _child(child: Row, request: Redacting) -> Row:
    if request.allows([Need("jobs.read", child["queue"])]):
        return child
    hidden = dict.fromkeys(("result", "submitted_ms", "started_ms", "ended_ms"))
    return {**child, **hidden, "queue": REDACTED, "name": REDACTED, "error": REDACTED}


def _children(children: list[Row], request: Redacting) -> list[Row]:
    """Redact children in unreadable queues, and all outcomes if the run's origin is unreadable."""
    children = [_child(child, request) for child in children]
    found = table.find_job(request.connection, request.args.queue, request.args.run)
    if not isinstance(found, Rejection):
        queue, job = found
        may_read = may_read_origin(request.connection, request.grants, queue, job.id)
        if may_read and _may_follow(queue, request):
            return children
    return [{**child, "result": None, "error": REDACTED} for child in children]


def _preview(preview: Row, request: Redacting) -> Row:
    """Hide the queue and the name of the orphans in unreadable queues."""
    hidden = {"queue": REDACTED, "name": REDACTED}
    jobs = [
        job if request.allows([Need("jobs.read", job["queue"])]) else {**job, **hidden}
        for job in preview["continuing"]["jobs"]
    ]
    return {**preview, "continuing": {**preview["continuing"], "jobs": jobs}}


RULES: Final = AccessRules(
    needs={"sources": _wait, "children": _spawn, "run.call()": _call, "run": _run},
    redactions={"timeline": _timeline, "children": _children, "preview": _preview},
    job_origins={"workflows": _needs_for_origin},
)
