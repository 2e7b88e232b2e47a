"""For how long finished jobs and runs are kept: what their workers declare, and clients send."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from tremula.limits.events import JOB_KEEP_MS_MAX
from tremula.values.units import Duration, format_duration, in_ms

KEEP: Final = "keep_ms"
"""Among the options of a definition. No submission has it, because the worker decides."""
KEEP_SINCE: Final = 16  # entry version
QUEUE_KEEP_MS: Final = 3_600_000  # a queue's default; any other value wins over its functions'
RUN_WINDOW: Final = "1d"  # the default of the option `unique`, for a run with an id
_RUN_WINDOW_MS: Final = 86_400_000
RUN_HEADER: Final = "workflow-id"  # marks a run's id whose `unique` is not the default
WINDOW_HEADER: Final = "workflow-unique"
"""Marks a run whose `unique` was chosen, but equals the default that every client sends."""
EXPLICIT_WINDOW: Final = "has_explicit_unique"  # the same mark in the stored policy


class ProjectKeep(NamedTuple):
    """The settings `keep_runs` and `keep_jobs`."""

    runs_ms: int | None
    jobs_ms: int | None


def parse_keep(keep: Duration | None, name: str = "keep") -> int | None:
    """Return a duration in milliseconds. Raises TypeError or ValueError."""
    keep_ms = in_ms(name, keep)
    if keep_ms is not None and not 0 <= keep_ms <= JOB_KEEP_MS_MAX:
        raise ValueError(f"{name}: expected at most {format_duration(JOB_KEEP_MS_MAX)}")
    return keep_ms


def with_window(options: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the options and `headers` of a run with an id. Only JSON has `unique_ms`."""
    if not {"unique", "unique_ms"} & options.keys():
        return {**options, "unique": RUN_WINDOW}
    unique = options.get("unique")
    window = None if isinstance(unique, bool) else unique
    with suppress(ValueError):  # the submission reports it
        if _RUN_WINDOW_MS in (in_ms("unique", window), options.get("unique_ms")):
            headers = {**(options.get("headers") or {}), WINDOW_HEADER: RUN_WINDOW}
            return {**options, "headers": headers}
    return {**options, "headers": {**(options.get("headers") or {}), RUN_HEADER: "1"}}


def has_run_id(name: str, options: Mapping[str, Any], headers: Mapping[str, str] | None) -> bool:
    """Check whether a submission has come through `with_window`."""
    is_marked = options.get("unique_ms") == _RUN_WINDOW_MS or RUN_HEADER in (headers or ())
    return is_marked and (options.get("unique_key") or "").startswith(f"{name}/")


def reused_id(name: str, job_id: int) -> str:
    """Return the message for a start with another input. The id itself may be personal data."""
    return (
        f'the run of "{name}" in job {job_id} has this id, and another input: use another id, or'
        " choose with if_exists"
    )


def has_default_window(policy: Mapping[str, Any], headers: Mapping[str, str] | None) -> bool:
    """Check whether a stored run has got its `unique` from `with_window`."""
    is_explicit = EXPLICIT_WINDOW in policy or WINDOW_HEADER in (headers or ())  # before version 16
    return policy.get("unique_ms") == _RUN_WINDOW_MS and not is_explicit
