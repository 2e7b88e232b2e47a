"""Defaults and checks for handlers that work with jobs.

    execution_mode = "job"    each event becomes a job, and the handler runs in that job
    queue = "mail"            the handler receives the jobs of a queue instead of events

Pure code, no I/O.
"""

from collections.abc import Collection
from typing import Any, Final

from hooks.configuration.parsers import integer
from hooks.configuration.tables import TableReader
from hooks.configuration.terms import ExecutionMode, Scope
from tremula.events.topics import is_reserved, validate_topic
from tremula.limits.events import JOB_TIMEOUT_MS, LEASE_MS_MAX

EVENTS_QUEUE: Final = "hooks"
"""The default queue for jobs made from events. Handlers share it, so that priorities compare."""
NO_TOPIC: Final = "hooks.queue"
"""The pattern of a handler that receives no events. No such topic exists."""
JOB_TOPIC_PREFIX: Final = "hooks.job."
_QUEUE_HANDLER_KEYS: Final = (
    "name", "type", "version", "scope", "selector", "concurrency", "timeout_ms", "enabled",
    "required", "execution_mode", "queue", "job", "overlap",
)  # fmt: skip
"""The keys that apply to a handler of a queue, in addition to the keys of its type."""
_DIRECT_MODE_KEYS: Final[tuple[str, ...]] = (
    "on_failure", "breaker_failures", "breaker_open_ms", "batch_max", "batch_wait_ms",
    "report_executions", "retry_for_ms",
)  # fmt: skip
_EVENT_TIMEOUT: Final = integer(1, lambda limits: limits.handler_timeout_ms_max)
_JOB_TIMEOUT: Final = integer(1, LEASE_MS_MAX)


def _parse_timeout(value: object, reader: TableReader) -> object:
    """Allow a job to run as long as a lease, because no other event waits for it.

    The same goes for a file handler, whose next update covers all events that arrive meanwhile.
    """
    has_jobs = "queue" in reader.table or reader.table.get("execution_mode") == ExecutionMode.JOB
    is_file = reader.table.get("type") == "file"
    return (_JOB_TIMEOUT if has_jobs or is_file else _EVENT_TIMEOUT).parse(value, reader)


timeout: Final = _EVENT_TIMEOUT._replace(parse=_parse_timeout)


def add_defaults(values: dict[str, Any]) -> None:
    """Add the defaults that depend on `execution_mode` and `queue`."""
    submits = values.get("execution_mode") is ExecutionMode.JOB
    if submits:
        values.setdefault("queue", EVENTS_QUEUE)
    if "queue" not in values:
        return
    if "name" in values:
        values.setdefault("job", values["name"])
    if not submits:
        values.setdefault("pattern", NO_TOPIC)
        values.setdefault("timeout_ms", JOB_TIMEOUT_MS)


def check(reader: TableReader, type_keys: Collection[str]) -> None:
    """Report keys that conflict with jobs, or that require them."""
    table, values = reader.table, reader.values
    submits = values.get("execution_mode") is ExecutionMode.JOB
    if "job_priority" in table and not submits:
        reader.problem("job_priority", 'requires execution_mode = "job"')
    if "queue" not in values:
        if "job" in table and "queue" not in table:
            reader.problem("job", "has no effect without queue")
        return
    if "path" in type_keys:  # only file handlers have this key
        reader.problem("type", "a file handler runs on every node, so it cannot run in a job")
    elif values.get("scope") in (Scope.NODE, Scope.LEADER):
        reader.problem("scope", 'must be "cluster" or "selector": a job runs on any one node')
    name = values.get("name")
    if name and "job" not in table and (validate_topic(name) or is_reserved(name)):
        reader.problem("name", f'"{name}" is also the job name, so it must be a valid user topic')
    if submits:
        if str(values.get("pattern")).startswith(JOB_TOPIC_PREFIX):
            reader.problem("pattern", "job events cannot become jobs: that would loop forever")
        if "job" in table:
            reader.problem("job", "cannot be set: jobs made from events have the handler's name")
        refused = [key for key in _DIRECT_MODE_KEYS if key in table]
        reason = "has no effect in job mode: each event is its own job, which the queue retries"
    else:
        allowed = (*_QUEUE_HANDLER_KEYS, *type_keys, "job_priority")
        refused = [key for key in table if key not in allowed]
        reason = "has no effect with queue: the handler receives jobs, which have their own options"
    if "retry_pauses" in table and "url" not in type_keys:  # webhooks have always accepted it
        refused.append("retry_pauses")
    if "backoff_max_ms" in table:
        refused.append("backoff_max_ms")
    for key in refused:
        reader.problem(key, reason)
