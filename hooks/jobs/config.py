"""The keys by which a handler has to do with jobs, and what they demand of the others.

    execution_mode = "job"    each event becomes a job, and the handler runs in that
    queue = "mail"            the handler gets the jobs of a queue, and no events

Deciding code.
"""

from collections.abc import Mapping
from typing import Any, Final

from hooks.configuration.parsers import TableReader, number
from hooks.configuration.terms import ExecutionMode, Scope
from pubsub.limits import LEASE_MS_MAX
from pubsub.topics import is_reserved, validate_name, validate_pattern, validate_topic

EVENTS_QUEUE: Final = "hooks"
"""Where the jobs of events wait, of all handlers together: so their priorities mean something."""
NO_TOPIC: Final = "hooks.queue"
"""The pattern of a handler that gets no events: there is no such topic."""
ABOUT_JOBS: Final = "hooks.job."
_TIMEOUT_MS: Final = 3_600_000  # of jobs that have none: an export may take long, none for ever
_OF_ANY_HANDLER: Final = (
    "name", "type", "version", "scope", "selector", "concurrency", "timeout_ms", "enabled",
    "required", "execution_mode", "queue", "job",
)  # fmt: skip
"""Keys that mean something to a handler of jobs, beside those of its type."""
_OF_ATTEMPTS_AT_EVENTS: Final = (
    "on_failure", "breaker_failures", "breaker_open_ms", "batch_max", "batch_wait_ms",
    "report_executions",
)  # fmt: skip


def queue(reader: TableReader, key: str, value: object) -> object:
    """The name of a queue; there need not be one yet."""
    if wrong := validate_name(value, key):
        reader.problem(key, wrong.removeprefix(f"{key}: "))
        return None
    return value


def names(reader: TableReader, key: str, value: object) -> object:
    """A pattern of names of jobs."""
    if wrong := validate_pattern(value):
        reader.problem(key, wrong.removeprefix("pattern: "))
        return None
    if is_reserved(str(value)):
        reader.problem(key, 'no job has a name that begins with "hooks"')
        return None
    return value


def timeout(reader: TableReader, key: str, value: object) -> object:
    """How long an attempt may take: with jobs as long as a lease, since nothing waits for it."""
    has_jobs = "queue" in reader.table or reader.table.get("execution_mode") == ExecutionMode.JOB
    most = LEASE_MS_MAX if has_jobs else reader.limits.handler_timeout_ms_max
    return number(1, most)(reader, key, value)


def complete(values: dict[str, Any]) -> None:
    """Add the defaults that have to do with jobs."""
    submits = values.get("execution_mode") is ExecutionMode.JOB
    if submits:
        values.setdefault("queue", EVENTS_QUEUE)
    if "queue" not in values:
        return
    if "name" in values:
        values.setdefault("job", values["name"])
    if not submits:
        values.setdefault("pattern", NO_TOPIC)
        values.setdefault("timeout_ms", _TIMEOUT_MS)


def relate(reader: TableReader, values: Mapping[str, Any], own: Mapping[str, object]) -> None:
    """Report what does not go with jobs, or only with them; `own` has the keys of the type."""
    table = reader.table
    submits = values.get("execution_mode") is ExecutionMode.JOB
    if "job_priority" in table and not submits:
        reader.problem("job_priority", 'only with execution_mode = "job" it has an effect')
    if "queue" not in values:
        if "job" in table and "queue" not in table:
            reader.problem("job", "without a queue it has no effect")
        return
    if "path" in own:
        reader.problem("type", "a file is rendered on every node: no job can do that")
    elif values.get("scope") in (Scope.NODE, Scope.LEADER):
        reader.problem("scope", 'a job is for one of all nodes: "cluster" or "selector"')
    _relate_name(reader, values)
    if submits:
        if str(values.get("pattern")).startswith(ABOUT_JOBS):
            reader.problem("pattern", "an event about a job becomes no job, which would never end")
        if "job" in table:
            reader.problem("job", "the jobs of its events are called like the handler")
        refused = [key for key in _OF_ATTEMPTS_AT_EVENTS if key in table]
        why = "the queue sees to attempts, and each event is a job of its own"
    else:
        allowed = (*_OF_ANY_HANDLER, *own, "job_priority")
        refused = [key for key in table if key not in allowed]
        why = "a handler with a queue gets jobs, which say that themselves"
    for key in refused:
        reader.problem(key, why)


def _relate_name(reader: TableReader, values: Mapping[str, Any]) -> None:
    """Without another pattern the jobs are called like the handler: not every name can be one."""
    name = values.get("name")
    if name is None or "job" in reader.table:
        return
    if validate_topic(name) or is_reserved(name):
        reader.problem("name", f'no job can be called "{name}": it is a topic of users')
