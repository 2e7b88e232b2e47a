"""Validate the options of jobs and queues, in the form that requests have.

Clients and the replicated state machine both run this. The numbers 11, 12 and 14 are entry
versions: versions of the Raft log's format, which a cluster raises once all members are upgraded.
An entry must be judged by the options of its own version, so the older sets are kept.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from tremula.events.topics import did_you_mean
from tremula.jobs.declaration import (
    BACKOFF,
    DECLARED,
    OLDEST_FIRST,
    Option,
    choice,
    count,
    request_fields,
)
from tremula.jobs.states import PRIORITIES
from tremula.limits.events import (
    DELAY_MS_MAX,
    DELIVERIES_MAX,
    IN_FLIGHT_MAX,
    JOB_KEEP_MS_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
)

QUEUE_PREFIX: Final = "job."
"""The consumer group of queue "mail" is "job.mail"."""
RETURN, REFUSE, REPLACE, RESCHEDULE, CANCEL = "return", "refuse", "replace", "reschedule", "cancel"
NUMERIC_PRIORITY_SINCE: Final = 11
POLICY: Final = (
    "timeout_ms",
    "max_attempts",
    "backoff_ms",
    "backoff_max_ms",
    "max_age_ms",
    "expires_ms",
    "rate_jobs",
    "rate_ms",
)
"""The job options that are stored with the content, for workers, retries and display."""


def _fields_at(version: int) -> dict[str, Option]:
    names = [name for name in OLDEST_FIRST if DECLARED[name].since <= version]
    return {field: check for name in names for field, check in request_fields(name).items()}


JOB_OPTIONS: Final = _fields_at(12)
NO_DEFAULTS: Final = "no_defaults"
"""True among the options of a submission that gets none from its definition. Nodes add it."""
NO_DEFAULTS_SINCE: Final = 14  # entry version
_JOB_OPTIONS_11: Final = _fields_at(11)
JOB_OPTIONS_SINCE_12: Final = tuple(name for name in JOB_OPTIONS if name not in _JOB_OPTIONS_11)
_EARLIER_JOB_OPTIONS: Final = _JOB_OPTIONS_11 | {"priority": choice(*PRIORITIES)}
_QUEUE_OPTIONS_11: Final[dict[str, Option]] = {
    "lease_ms": count(LEASE_MS_MIN, LEASE_MS_MAX),
    "max_attempts": count(1, DELIVERIES_MAX),
    "backoff_ms": BACKOFF,
    "concurrency": count(1, IN_FLIGHT_MAX),
    "keep_ms": count(0, JOB_KEEP_MS_MAX),
    "losses_max": count(1, DELIVERIES_MAX),
    "rate_jobs": count(1, IN_FLIGHT_MAX),
    "rate_ms": count(0, JOB_KEEP_MS_MAX),
}
QUEUE_OPTIONS: Final = _QUEUE_OPTIONS_11 | {"backoff_max_ms": JOB_OPTIONS["backoff_max_ms"]}


def job_options_at(version: int) -> dict[str, Option]:
    """Return the options that a job may have in an entry of this version."""
    if version >= 12:
        return JOB_OPTIONS
    return _JOB_OPTIONS_11 if version >= NUMERIC_PRIORITY_SINCE else _EARLIER_JOB_OPTIONS


def queue_options_at(version: int) -> dict[str, Option]:
    """Return the options that a queue may have in an entry of this version."""
    return QUEUE_OPTIONS if version >= 12 else _QUEUE_OPTIONS_11


def validate_options(options: Any, known: Mapping[str, Option]) -> str | None:
    """Return why the options of a job or a queue are invalid, or None."""
    if not isinstance(options, dict):
        return "the options must be a map"
    for name, value in options.items():
        option = known.get(name) if isinstance(name, str) else None
        if option is None:
            hint = did_you_mean(name, known) or f"; there are {', '.join(known)}"
            return f'there is no option "{name}"{hint}'
        if value is not None and not option.is_valid(value):
            return f"{name}: expected {option.expected}"
    if options.get("delay_ms") is not None and options.get("at_ms") is not None:
        return "set either delay_ms or at_ms, not both"
    is_job = "concurrency_key" in known
    if is_job and options.get("concurrency_key") is None and "concurrency" in options:
        return "concurrency requires a concurrency_key"
    if options.get("unique_key") is None and {"unique_ms", "if_exists"} & options.keys():
        return "unique_ms and if_exists require a unique_key"
    if options.keys().isdisjoint(JOB_OPTIONS_SINCE_12):
        return None
    given = {name: value for name, value in options.items() if value is not None}
    problem = backoff_problem(given.get("backoff_ms"), given.get("backoff_max_ms"))
    if not is_job:
        return problem
    return problem or _rate_problem(given) or _debounce_problem(given)


def backoff_problem(delays_ms: Sequence[int] | None, max_ms: int | None) -> str | None:
    """Return why `backoff` and `backoff_max` contradict each other, or None."""
    if delays_ms is None or max_ms is None:
        return None
    if len(delays_ms) != 1 or not 0 < delays_ms[0] <= max_ms:
        return "with backoff_max, backoff is the first delay: one duration from 1ms to backoff_max"
    return None


def _rate_problem(options: dict[str, Any]) -> str | None:
    if ("rate_jobs" in options) != ("rate_ms" in options):
        return "set both rate_jobs and rate_ms, or neither"
    if "rate_key" in options and "rate_ms" not in options:
        return "rate_key requires a rate"
    return None


def _debounce_problem(options: dict[str, Any]) -> str | None:
    if "debounce_ms" not in options:
        return "debounce_max requires debounce" if "debounce_max_ms" in options else None
    if "unique_key" not in options:
        return "debounce requires a unique_key"
    if options.keys() & {"delay_ms", "at_ms", "unique_ms"}:
        return "debounce cannot be combined with delay, at, a unique period or the id of a run"
    if options.get("if_exists", REPLACE) not in (REPLACE, RESCHEDULE):
        return f"with debounce, if_exists must be {REPLACE} or {RESCHEDULE}"
    if options.get("debounce_max_ms", DELAY_MS_MAX) < options["debounce_ms"]:
        return "debounce_max must be at least debounce"
    return None
