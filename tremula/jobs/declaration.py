"""The one declaration of each job option.

Validation, conversion, the request types, the HTTP schema, the flags of `cluster job submit` and
the reference derive from `JobOptions`. Replicated rejections list the options of each entry version
in this order, so do not reorder them.

An entry version is a version of the Raft log's format. All nodes must apply an entry alike, down to
the text of a rejection.
"""

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, Literal, NamedTuple, TypedDict, get_args

from tremula.jobs.states import PRIORITIES
from tremula.limits.events import (
    BACKOFF_STEPS_MAX,
    DELAY_MS_MAX,
    DELIVERIES_MAX,
    IN_FLIGHT_MAX,
    JOB_KEEP_MS_MAX,
    JOB_TAGS_MAX,
    LEASE_MS_MAX,
    NAME_BYTES_MAX,
    REDELIVERY_DELAY_MS_MAX,
)
from tremula.values.arguments import is_count
from tremula.values.units import Duration


class Option(NamedTuple):
    """The check for an option's value, and a description of the accepted values."""

    is_valid: Callable[[Any], bool]
    expected: str
    bounds: tuple[int, int] | None = None  # of an integer


def count(minimum: int, maximum: int) -> Option:
    return Option(
        lambda value: is_count(value, minimum) and value <= maximum,
        f"an integer from {minimum} to {maximum}",
        (minimum, maximum),
    )


def choice(*words: str) -> Option:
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


_PRIORITY_NUMBER: Final = count(-100, 100)  # the range of Django's tasks
_KEY: Final = Option(_is_key, f"a string of 1 to {NAME_BYTES_MAX} bytes")
BACKOFF: Final = Option(
    _is_backoff, f"a list of at most {BACKOFF_STEPS_MAX} delays up to {REDELIVERY_DELAY_MS_MAX} ms"
)
_PRIORITY: Final = Option(
    lambda value: value in PRIORITIES or _PRIORITY_NUMBER.is_valid(value),
    f"one of {', '.join(PRIORITIES)}, or {_PRIORITY_NUMBER.expected}",
)
_TAGS: Final = Option(
    lambda value: (
        isinstance(value, list | tuple) and len(value) <= JOB_TAGS_MAX and all(map(_is_key, value))
    ),
    f"a list of at most {JOB_TAGS_MAX} strings of 1 to {NAME_BYTES_MAX} bytes",
)


class Declared(NamedTuple):
    """A job option. A request has a duration or a time in `NAME_ms`, and any other in `NAME`."""

    description: str
    check: Option | tuple[tuple[str, Option], ...]  # of that field, or of several integer fields
    field_description: str | None = None  # if `description` does not fit the fields
    since: int = 0  # the entry version that added it
    needs_one_of: tuple[str, ...] = ()  # it has no meaning without one of these options
    also_overrides: tuple[str, ...] = ()  # the other defaults that a call with it removes
    flag: str | None = None  # on the command line, if that is not its name


class JobOptions(TypedDict, total=False):
    """The options of a job; see docs/reference/job-options.md."""

    priority: Annotated[
        Literal["critical", "high", "normal", "low"] | int,
        Declared(
            "`critical`, `high`, `normal`, `low`, or -100 to 100. Higher runs first.", _PRIORITY
        ),
    ]
    delay: Annotated[
        Duration | None,
        Declared(
            "The delay before the job may start.",
            count(0, DELAY_MS_MAX),
            also_overrides=("at", "debounce"),
        ),
    ]
    at: Annotated[
        datetime | str | None,
        Declared(
            "When the job may start, such as `2027-01-31T12:00`. Without a zone, it is local time.",
            Option(is_count, "milliseconds since 1970"),
            field_description="When the job may start, in milliseconds since 1970.",
            also_overrides=("delay", "debounce"),
        ),
    ]
    deadline: Annotated[
        Duration | None,
        Declared(
            "Cancel the job this long after its submission, even if it is running.",
            count(1, DELAY_MS_MAX),
            since=12,
        ),
    ]
    expires: Annotated[
        Duration | None,
        Declared(
            "Cancel the job if it waits this long after it was due.",
            count(1, DELAY_MS_MAX),
            since=12,
        ),
    ]
    backoff_max: Annotated[
        Duration | None,
        Declared(
            "Double the `backoff` up to this delay, with jitter.",
            count(1, REDELIVERY_DELAY_MS_MAX),
            since=12,
        ),
    ]
    key: Annotated[
        str | None, Declared("Jobs with the same key run one at a time, in order.", _KEY)
    ]
    concurrency_key: Annotated[
        str | None, Declared("Jobs with this key share the `concurrency` limit.", _KEY)
    ]
    concurrency: Annotated[
        int | None,
        Declared(
            "Maximum running jobs with this `concurrency_key`.",
            count(1, IN_FLIGHT_MAX),
            needs_one_of=("concurrency_key",),
        ),
    ]
    tenant: Annotated[str | None, Declared("Tenants take turns in the queue.", _KEY)]
    rate: Annotated[
        str | None,
        Declared(
            "Rate limit for each `rate_key`, such as `10/1m`.",
            (("rate_jobs", count(1, IN_FLIGHT_MAX)), ("rate_ms", count(1, JOB_KEEP_MS_MAX))),
            field_description="For each `rate_key`, `rate_jobs` jobs may start in `rate_ms`.",
            since=12,
        ),
    ]
    rate_key: Annotated[
        str | None,
        Declared(
            "Key of the `rate`. Default: the tenant, or the job name.",
            _KEY,
            since=12,
            needs_one_of=("rate",),
        ),
    ]
    debounce: Annotated[
        Duration | None,
        Declared(
            "Start the job when no duplicate has come for this long.",
            count(1, JOB_KEEP_MS_MAX),
            since=12,
            also_overrides=("delay", "at", "debounce_max"),
        ),
    ]
    debounce_max: Annotated[
        Duration | None,
        Declared(
            "Longest delay. Default: ten times `debounce`.",
            count(1, DELAY_MS_MAX),
            since=12,
            needs_one_of=("debounce",),
        ),
    ]
    unique_key: Annotated[
        str | None, Declared("Allow only one unfinished job with this key.", _KEY)
    ]
    unique: Annotated[
        Duration | bool | None,
        Declared(
            "How long the `unique_key` stays taken, such as `1h`. Without one, the key is derived"
            " from the name and payload. In Python and JSON, true means until the job ends.",
            count(1, JOB_KEEP_MS_MAX),
            field_description="How long after submission the `unique_key` stays taken.",
        ),
    ]
    if_exists: Annotated[
        Literal["return", "refuse", "replace", "reschedule", "cancel"],
        Declared(
            "What to do if the unique job already exists: `return` (default), `refuse`, `replace`,"
            " `reschedule` or `cancel`.",
            choice("return", "refuse", "replace", "reschedule", "cancel"),
            needs_one_of=("unique", "unique_key", "debounce"),
        ),
    ]
    tags: Annotated[Iterable[str], Declared("Labels to search by.", _TAGS, flag="tag")]
    timeout: Annotated[
        Duration | None,
        Declared("Time limit for each attempt.", count(1, LEASE_MS_MAX), flag="time-limit"),
    ]
    max_attempts: Annotated[
        int | None,
        Declared(
            "Attempts before the job is dead. Default: the queue's.", count(1, DELIVERIES_MAX)
        ),
    ]
    backoff: Annotated[
        Duration | Iterable[Duration] | None,
        Declared(
            "Delays between attempts. The last one repeats.",
            BACKOFF,
            also_overrides=("backoff_max",),
        ),
    ]
    max_age: Annotated[
        Duration | None,
        Declared("Do not retry the job once it is this old.", count(1, JOB_KEEP_MS_MAX)),
    ]


DECLARED: Final[dict[str, Declared]] = {
    name: get_args(hint)[1] for name, hint in JobOptions.__annotations__.items()
}
OLDEST_FIRST: Final = sorted(DECLARED, key=lambda name: DECLARED[name].since)


def request_fields(name: str) -> dict[str, Option]:
    """Return the fields that hold an option in a request, with their checks."""
    check = DECLARED[name].check
    if not isinstance(check, Option):
        return dict(check)
    is_in_ms = not {timedelta, datetime}.isdisjoint(get_args(type_of(name)))
    return {f"{name}_ms" if is_in_ms else name: check}


def type_of(name: str) -> Any:
    """Return the Python type of an option, or of one of its fields."""
    if name in DECLARED:
        return get_args(JobOptions.__annotations__[name])[0]
    return Iterable[int] | None if name == "backoff_ms" else int | None
