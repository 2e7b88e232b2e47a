"""Complete the options of a submission with the defaults of its function.

A worker registers the options of each `@job` function with the cluster, which adds them to the jobs
that are submitted. Defaults are added one by one, and each is skipped if the result would be
invalid. An option that is null in a submission turns its default off.

Options have the form of requests here (`delay_ms`, not `delay`). The replicated state machine runs
this code, so a change of its results needs a new version of the log's entries.
"""

import json
import re
from collections.abc import Mapping
from itertools import accumulate
from typing import Any, Final

from tremula.jobs import unique_keys
from tremula.jobs.retention import KEEP, KEEP_SINCE
from tremula.jobs.validation import JOB_OPTIONS, QUEUE_OPTIONS, RESCHEDULE, validate_options
from tremula.limits.events import UNIQUE_JSON_BYTES_MAX, UNIQUE_JSON_DEPTH_MAX

DERIVES_KEY: Final = "unique"
"""A default that is no option, like KEEP: derive `unique_key` from the name and the payload."""
UNIQUENESS: Final = ("unique_key", "debounce_ms", "debounce_max_ms", "unique_ms", "if_exists")
_ORDER: Final = tuple(dict.fromkeys([*UNIQUENESS, *JOB_OPTIONS]))
"""Each option comes after those that it requires."""
# A default on the left is dropped if the submission sets the option on the right.
_REPLACED_WITH: Final = {"backoff_max_ms": "backoff_ms", "debounce_max_ms": "debounce_ms"}
# Matches all of a JSON text but its brackets.
_STRINGS_AND_SCALARS: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?|[^][{}"]+', re.DOTALL)


def validate_defaults(defaults: object, version: int) -> str | None:
    """Return why defaults are invalid, or None. A submission may add what one of them requires."""
    if not isinstance(defaults, dict):
        return "the options must be a map"
    for name, value in defaults.items():
        if name == DERIVES_KEY and value is True:
            continue
        if name == KEEP and version >= KEEP_SINCE:
            if not QUEUE_OPTIONS[KEEP].is_valid(value):
                return f"{name}: expected {QUEUE_OPTIONS[KEEP].expected}"
            continue
        if name not in JOB_OPTIONS:
            return f'there is no option "{name}"'
        if not JOB_OPTIONS[name].is_valid(value):
            return f"{name}: expected {JOB_OPTIONS[name].expected}"
    if ("rate_jobs" in defaults) != ("rate_ms" in defaults):
        return "set both rate_jobs and rate_ms, or neither"
    return None


def with_defaults(
    given: Mapping[str, Any], defaults: Mapping[str, Any], name: str, payload: bytes
) -> dict[str, Any]:
    """Add each default that the submission neither names nor conflicts with. Hot path."""
    options = dict(given)
    if defaults.keys() - given.keys() <= {KEEP}:
        return options
    if "unique_key" not in given and "unique_key" not in defaults:
        _derive_key(options, defaults, name, payload)
    for option in _ORDER:
        if option not in defaults or option in options:
            continue
        if option in _REPLACED_WITH and given.get(_REPLACED_WITH[option]) is not None:
            continue
        if option == "rate_ms":
            _add_if_valid(options, rate_ms=defaults[option], rate_jobs=defaults["rate_jobs"])
        else:
            _add_if_valid(options, **{option: defaults[option]})
    return options


def turned_off(
    given: Mapping[str, Any], encoded_defaults: str, name: str, payload: bytes
) -> dict[str, None]:
    """Return the nulls that keep the cluster from adding anything to these options."""
    defaults = json.loads(encoded_defaults)
    for kept in ("max_attempts", "backoff_ms"):  # a worker would apply them anyway
        defaults.pop(kept, None)
    nulls: dict[str, None] = {}
    while True:
        options = {**given, **nulls}
        completed = with_defaults(options, defaults, name, payload)
        added = [option for option in completed if option not in options]
        if not added:
            return nulls
        nulls[added[0]] = None  # the others may require this one, and are then invalid even as null


def _add_if_valid(options: dict[str, Any], **more: object) -> None:
    if validate_options(options | more, JOB_OPTIONS) is None:
        options.update(more)


def _derive_key(
    options: dict[str, Any], defaults: Mapping[str, Any], name: str, payload: bytes
) -> None:
    """Do what `parse_job_options` does for `debounce` or `unique` without a key."""
    if "debounce_ms" in defaults and "debounce_ms" not in options:
        _add_if_valid(
            options,
            unique_key=_key_of(name, payload),
            debounce_ms=defaults["debounce_ms"],
            if_exists=defaults.get("if_exists", RESCHEDULE),
        )
    if DERIVES_KEY in defaults:
        _add_if_valid(options, unique_key=_key_of(name, payload))


def _key_of(name: str, payload: bytes) -> str:
    """Derive a unique key from the payload as JSON, or as bytes if it is too large or deep.

    The depth is measured without parsing, because the recursion limit may differ between nodes.
    """
    if len(payload) <= UNIQUE_JSON_BYTES_MAX:
        brackets = _STRINGS_AND_SCALARS.sub(b"", payload)
        depths = accumulate(1 if each in b"[{" else -1 for each in brackets)
        if max(depths, default=0) <= UNIQUE_JSON_DEPTH_MAX:
            return unique_keys.derive_key(name, payload)
    return unique_keys.key_of_bytes(name, payload)
