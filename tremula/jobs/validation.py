"""The options of jobs and queues, and their validation."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tremula.events.topics import did_you_mean
from tremula.jobs.states import PRIORITIES
from tremula.limits.events import (
    BACKOFF_STEPS_MAX,
    DELAY_MS_MAX,
    DELIVERIES_MAX,
    IN_FLIGHT_MAX,
    JOB_KEEP_MS_MAX,
    JOB_TAGS_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    NAME_BYTES_MAX,
    REDELIVERY_DELAY_MS_MAX,
)
from tremula.values.arguments import is_count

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


class Option(NamedTuple):
    """The check for an option's value, and a description of the accepted values."""

    is_valid: Callable[[Any], bool]
    expected: str
    bounds: tuple[int, int] | None = None  # of an integer


def _count(minimum: int, maximum: int) -> Option:
    return Option(
        lambda value: is_count(value, minimum) and value <= maximum,
        f"an integer from {minimum} to {maximum}",
        (minimum, maximum),
    )


def _choice(*words: str) -> Option:
    expected = f"one of {', '.join(words)}"
    return Option(lambda value: isinstance(value, str) and value in words, expected)


def _is_key(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value.encode("utf-8", "replace")) <= NAME_BYTES_MAX


def _is_backoff(value: Any) -> bool:
    return (
        isinstance(value, list | tuple)
        and len(value) <= BACKOFF_STEPS_MAX
        and all(is_count(step) and step <= REDELIVERY_DELAY_MS_MAX for step in value)
    )


_PRIORITY_NUMBER: Final = _count(-100, 100)  # the range of Django's tasks
_KEY: Final = Option(_is_key, f"a string of 1 to {NAME_BYTES_MAX} bytes")
_BACKOFF: Final = Option(
    _is_backoff, f"a list of at most {BACKOFF_STEPS_MAX} delays up to {REDELIVERY_DELAY_MS_MAX} ms"
)

JOB_OPTIONS: Final[dict[str, Option]] = {
    "priority": Option(
        lambda value: value in PRIORITIES or _PRIORITY_NUMBER.is_valid(value),
        f"one of {', '.join(PRIORITIES)}, or {_PRIORITY_NUMBER.expected}",
    ),
    "delay_ms": _count(0, DELAY_MS_MAX),
    "at_ms": Option(is_count, "milliseconds since 1970"),
    "key": _KEY,
    "concurrency_key": _KEY,
    "concurrency": _count(1, IN_FLIGHT_MAX),
    "tenant": _KEY,
    "unique_key": _KEY,
    "unique_ms": _count(1, JOB_KEEP_MS_MAX),
    "if_exists": _choice(RETURN, REFUSE, REPLACE, RESCHEDULE, CANCEL),
    "tags": Option(
        lambda value: (
            isinstance(value, list | tuple)
            and len(value) <= JOB_TAGS_MAX
            and all(map(_is_key, value))
        ),
        f"a list of at most {JOB_TAGS_MAX} strings of 1 to {NAME_BYTES_MAX} bytes",
    ),
    "timeout_ms": _count(1, LEASE_MS_MAX),
    "max_attempts": _count(1, DELIVERIES_MAX),
    "backoff_ms": _BACKOFF,
    "max_age_ms": _count(1, JOB_KEEP_MS_MAX),
    "deadline_ms": _count(1, DELAY_MS_MAX),
    "expires_ms": _count(1, DELAY_MS_MAX),
    "backoff_max_ms": _count(1, REDELIVERY_DELAY_MS_MAX),
    "rate_jobs": _count(1, IN_FLIGHT_MAX),
    "rate_ms": _count(1, JOB_KEEP_MS_MAX),
    "rate_key": _KEY,
    "debounce_ms": _count(1, JOB_KEEP_MS_MAX),
    "debounce_max_ms": _count(1, DELAY_MS_MAX),
}
NO_DEFAULTS: Final = "no_defaults"
"""True among the options of a submission that gets none from its definition. Nodes add it."""
NO_DEFAULTS_SINCE: Final = 14  # entry version
JOB_OPTIONS_SINCE_12: Final = (
    "deadline_ms", "expires_ms", "backoff_max_ms", "rate_jobs", "rate_ms", "rate_key",
    "debounce_ms", "debounce_max_ms",
)  # fmt: skip
_JOB_OPTIONS_11: Final = {
    name: option for name, option in JOB_OPTIONS.items() if name not in JOB_OPTIONS_SINCE_12
}
_EARLIER_JOB_OPTIONS: Final = _JOB_OPTIONS_11 | {"priority": _choice(*PRIORITIES)}
_QUEUE_OPTIONS_11: Final[dict[str, Option]] = {
    "lease_ms": _count(LEASE_MS_MIN, LEASE_MS_MAX),
    "max_attempts": _count(1, DELIVERIES_MAX),
    "backoff_ms": _BACKOFF,
    "concurrency": _count(1, IN_FLIGHT_MAX),
    "keep_ms": _count(0, JOB_KEEP_MS_MAX),
    "losses_max": _count(1, DELIVERIES_MAX),
    "rate_jobs": _count(1, IN_FLIGHT_MAX),
    "rate_ms": _count(0, JOB_KEEP_MS_MAX),
}
QUEUE_OPTIONS: Final = _QUEUE_OPTIONS_11 | {"backoff_max_ms": JOB_OPTIONS["backoff_max_ms"]}
_REFUSED_BEFORE_12: Final = (
    *(f'job.submit: there is no option "{name}"' for name in JOB_OPTIONS_SINCE_12),
    'queue.define: there is no option "backoff_max_ms"',
)


def job_options_at(version: int) -> dict[str, Option]:
    """Return the options that a job may have in an entry of this version."""
    if version >= 12:
        return JOB_OPTIONS
    return _JOB_OPTIONS_11 if version >= NUMERIC_PRIORITY_SINCE else _EARLIER_JOB_OPTIONS


def queue_options_at(version: int) -> dict[str, Option]:
    """Return the options that a queue may have in an entry of this version."""
    return QUEUE_OPTIONS if version >= 12 else _QUEUE_OPTIONS_11


def upgrade_advice(detail: str) -> str | None:
    """Reword the rejection of an option that is too new for the cluster, or return None.

    The state machine cannot say this itself: it stores the text, as the earlier release does.
    """
    for refusal in _REFUSED_BEFORE_12:
        context, found, _ = detail.partition(refusal)
        if found:
            return (
                f"{context}{refusal} until the upgrade is confirmed: upgrade all members, and run"
                " `cluster upgrade confirm`"
            )
    return None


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
