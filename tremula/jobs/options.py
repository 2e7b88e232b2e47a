"""Convert job and queue options from the form that users write to that of the state machine.

    delay="10m", backoff=["1s", "10s"], unique="1h"     delay_ms, backoff_ms, unique_key, unique_ms

Keep the imports light: every program that submits a job loads this module.

`parse_job_options` and `parse_queue_options` do that conversion. `check_default_options` does it
for the options of a `@job` decorator, which may be incomplete without those of a submission.
`merge_job_options` combines the two, before they are converted.

The JSON body of an HTTP request may also have the converted forms, such as `delay_ms`.
`parse_job_fields` and `parse_queue_fields` accept both.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final, TypedDict

from tremula.events.topics import did_you_mean
from tremula.jobs.declaration import DECLARED, Option
from tremula.jobs.declaration import JobOptions as JobOptions
from tremula.jobs.validation import JOB_OPTIONS, QUEUE_OPTIONS, validate_options
from tremula.values import zoned_json
from tremula.values.timestamps import parse_timestamp, quote_with_cause
from tremula.values.units import (
    Duration,
    backoff_in_ms,
    delay_in_ms,
    format_duration,
    format_timedeltas,
    in_ms,
    parse_duration,
)

JSON: Final = "application/json"
PARENT_HEADER: Final = "job-parent"  # the id of the run that waits for this job's result
EVENT_HEADER: Final = "workflow-event"
"""The revision of the event that started a run and, if it changed a key, a space and that key."""


class QueueOptions(TypedDict, total=False):
    """The options of a queue. None restores the default."""

    lease: Duration | None  # a worker that is silent for this long loses its job; default "30s"
    max_attempts: int | None  # the number of attempts of a job; default 5
    backoff: Duration | Iterable[Duration] | None  # the delays between attempts; the last repeats
    backoff_max: Duration | None  # `backoff` doubles up to this, with jitter
    concurrency: int | None  # how many jobs may run together; default 10,000
    rate: str | None  # a limit on starts, such as "100/1m"
    keep: Duration | None  # how long finished jobs are kept; default "1h"
    losses_max: int | None  # a job is dead after losing this many workers; default 3


_LISTS: Final = {
    "backoff": 'a duration such as "10s", or a list of them',
    "backoff_ms": "a list of integers",
    "tags": "a list of strings",
}
_ALSO_OVERRIDES: Final = {name: option.also_overrides for name, option in DECLARED.items()}
_NEEDS_ONE_OF: Final = {
    name: set(option.needs_one_of) for name, option in DECLARED.items() if option.needs_one_of
}
# A default such as `rate_key` is invalid without another option, which a call may add later. These
# placeholders stand in for that option while the default is validated.
_COMPANIONS: Final = {
    "concurrency_key": "any",
    "debounce": "1ms",
    "unique_key": "any",
    "rate": "1/s",
}


def check_default_options(defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Validate and convert the options of a definition, which a call may complete.

    The result has the form of tremula/jobs/defaults.py. Raises ValueError.
    """
    in_use = _names_in_use(defaults)
    complete = {}
    parsed = {}
    for name, value in defaults.items():
        needed = _NEEDS_ONE_OF.get(name, set())
        # This default needs an option that only a call will give. Parse it with a placeholder.
        if needed and not needed & in_use:
            companion = max(needed)  # `unique_key` suits every `if_exists`
            both = (
                parse_job_options({name: value, companion: _COMPANIONS[companion]}, "", b"") or {}
            )
            parsed.update({each: both[each] for each in (name, f"{name}_ms") if each in both})
        elif not isinstance(value, Iterator):  # the check would use it up
            complete[name] = value
    parsed.update(parse_job_options(complete, "", b"") or {})
    for name in {"unique_key", "if_exists"} - in_use:  # they are derived for each job
        parsed.pop(name, None)
    if "unique" in in_use:
        parsed["unique"] = True
    return parsed


def merge_job_options(defaults: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a call, with the defaults that they do not override.

    None removes only that default, and those that have no meaning without it.
    """
    overridden = set(given)
    chosen = _names_in_use(given)
    for name in chosen:
        overridden.update(_ALSO_OVERRIDES.get(name, ()))
    before = _names_in_use(defaults)
    after = chosen | (before - overridden)
    for name, needed in _NEEDS_ONE_OF.items():
        if needed & before and not needed & after:
            overridden.add(name)
    kept = {name: defaults[name] for name in defaults if name not in overridden}
    return {**kept, **given}


def _names_in_use(options: Mapping[str, Any]) -> set[str]:
    return {name for name, value in options.items() if value is not None and value is not False}


def parse_job_options(given: Mapping[str, Any], name: str, payload: bytes) -> dict[str, Any] | None:
    """Validate and convert a job's options. Raises ValueError."""
    _check_names(given, DECLARED)
    return parse_job_fields(given, name, payload)


def parse_job_fields(given: Mapping[str, Any], name: str, payload: bytes) -> dict[str, Any] | None:
    """Like `parse_job_options`, for a JSON body."""
    given = {option: value for option, value in given.items() if value is not None}
    unique = format_timedeltas(given.get("unique"))  # a zero timedelta is false, unlike "0s"
    is_debounced = "debounce" in given or "debounce_ms" in given
    if (unique or is_debounced) and "unique_key" not in given:
        from tremula.jobs.unique_keys import derive_key  # rarely needed

        given["unique_key"] = derive_key(name, payload)
        if is_debounced:  # duplicates have the same payload, so all callers can share one job
            given.setdefault("if_exists", "reschedule")
    if "rate" in given:
        given |= _rate(given.pop("rate"))
    if isinstance(unique, bool):
        del given["unique"]
    at = given.pop("at", None)
    if at is not None:
        given["at_ms"] = _wall_ms(at)
    return _checked(given, JOB_OPTIONS) or None


def parse_queue_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate and convert a queue's options. None means the default."""
    _check_names(given, QueueOptions.__annotations__)
    return parse_queue_fields(given)


def parse_queue_fields(given: Mapping[str, Any]) -> dict[str, Any]:
    """Like `parse_queue_options`, for a JSON body."""
    given = dict(given)
    if "rate" in given:
        given |= _rate(given.pop("rate"))
    return _checked(given, QUEUE_OPTIONS)


def split_target(text: str) -> tuple[str, str]:
    """Split `mail/send` into the queue and the job name."""
    queue, slash, name = text.rpartition("/")
    if not (queue and slash and name):
        raise ValueError(f"expected a queue and a name like mail/send, got {text!r}")
    return queue, name


def as_json(value: object) -> str:
    """Encode a value as JSON. Raises TypeError or ValueError."""
    return zoned_json.dumps(value)


def _check_names(given: Iterable[str], known: Collection[str]) -> None:
    for name in given:
        if name not in known:
            hint = did_you_mean(name, known) or f"; there are {', '.join(known)}"
            raise ValueError(f'there is no option "{name}"{hint}')


def _checked(given: dict[str, Any], known: Mapping[str, Option]) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for name, value in given.items():
        if name in _LISTS and not isinstance(value, Iterable | Duration | None):
            raise ValueError(f"{name}: expected {_LISTS[name]}, got {value!r}")
        if value is not None and given.get(f"{name}_ms") is not None:
            raise ValueError(f"pass either {name} or {name}_ms, not both")
        if name == "backoff":
            options["backoff_ms"] = None if value is None else backoff_in_ms(value)
        elif name == "delay" and "delay_ms" in known:
            options["delay_ms"] = delay_in_ms(name, value)
        elif f"{name}_ms" in known:
            options[f"{name}_ms"] = in_ms(name, value)
        elif name in ("backoff_ms", "tags") and value is not None:
            options[name] = [value] if isinstance(value, str) else list(value)
        elif name in known:
            options[name] = value
        else:
            _check_names([name], [each.removesuffix("_ms") for each in known])
    for name, value in options.items():
        _check_duration(name, value, known.get(name))
    if problem := validate_options(options, known):
        raise ValueError(problem)
    return options


def _check_duration(name: str, value: object, option: Option | None) -> None:
    """Report a duration that is out of range in the units that the user writes."""
    if value is None or option is None or option.bounds is None or not name.endswith("_ms"):
        return
    if not option.is_valid(value):
        least, most = map(format_duration, option.bounds)
        raise ValueError(f"{name.removesuffix('_ms')}: expected {least} to {most}")


def _rate(text: object) -> dict[str, int | None]:
    if text is None:
        return {"rate_jobs": None, "rate_ms": None}
    try:
        jobs, rate_ms = split_rate(text)
    except ValueError as error:
        raise ValueError(f"rate: {error}") from None
    return {"rate_jobs": jobs, "rate_ms": rate_ms}


def split_rate(text: object) -> tuple[int, int]:
    """Return the starts and the period in ms of `100/1m` or `100/m`. Raises ValueError."""
    starts, _, time = str(text).partition("/")
    if time.startswith("."):
        time = f"0{time}"
    try:
        rate_ms = parse_duration(f"1{time}" if time[:1].isalpha() else time)
        return int(starts), rate_ms
    except ValueError:
        raise ValueError(f"expected a rate like 100/1m, got {text!r}") from None


def _wall_ms(at: object) -> int:
    try:
        moment = parse_timestamp(at) if isinstance(at, str) else at
        assert isinstance(moment, datetime)
        return int(moment.timestamp() * 1_000)
    except AssertionError, ValueError, OverflowError, OSError:
        wanted = "a datetime or a string like 2027-01-15T09:00"
        raise ValueError(f"at: expected {wanted}, got {quote_with_cause(at)}") from None
