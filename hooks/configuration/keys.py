"""The keys of a handler's table, one parser per key.

Here stand those of all handlers; those of one type stand with its settings (`type_settings`). What
keys demand of each other is in `relations`. Deciding code: it looks at no file, no clock and no
environment.
"""

import re
from typing import Final

from hooks.conditions import condition as conditions
from hooks.configuration.definition import HandlerType
from hooks.configuration.parsers import (
    Parser,
    TableReader,
    choice,
    flag,
    is_number,
    labels,
    number,
    rate,
    text,
)
from hooks.configuration.terms import ExecutionMode, OnFailure, OrderBy, Scope
from hooks.events import catalogue
from hooks.jobs import config as job_config
from pubsub.jobs.states import PRIORITIES
from pubsub.limits import INTEGER_MAX, PARTITIONS_MAX
from pubsub.topics import closest, is_reserved

PRIORITY_MAX: Final = 1_000
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


def pattern_problem(value: object) -> tuple[str, str | None] | None:
    """The problem of a handler's pattern and the nearest right one: a misspelt topic of the
    cluster would register and stay silent for ever. Topics of users cannot be checked."""
    if not isinstance(value, str):
        return "a text is expected", None
    if problem := catalogue.pattern_problem(value):
        return problem.removeprefix("pattern: "), None
    first, _, rest = value.partition(".")
    if not is_reserved(value) and rest and closest(first, ("hooks",)):
        meant = f"hooks.{rest}"
        if catalogue.pattern_problem(meant) is None:
            return 'the topics of the cluster begin with "hooks."', meant
    return None


def name_problem(value: object, bytes_max: int) -> str | None:
    """The problem of a handler's name, if it has one."""
    if not isinstance(value, str) or not _NAME.fullmatch(value) or len(value) > bytes_max:
        return (
            f"1 to {bytes_max} of the characters A-Z a-z 0-9 . _ - are expected,"
            " the first a letter or a digit"
        )
    return None


def _name(reader: TableReader, key: str, value: object) -> object:
    if wrong := name_problem(value, reader.limits.handler_name_bytes_max):
        reader.problem(key, wrong)
        return None
    return value


def _pattern(reader: TableReader, key: str, value: object) -> object:
    if wrong := pattern_problem(value):
        reader.problem(key, *wrong)
        return None
    return value


def _filter(reader: TableReader, key: str, value: object) -> object:
    if (condition := text(reader, key, value)) is None:
        return None
    if wrong := conditions.problem(condition):
        reader.problem(key, wrong)
        return None
    return condition


def _partitions(reader: TableReader, key: str, value: object) -> object:
    count = number(1, PARTITIONS_MAX)(reader, key, value)
    if isinstance(count, int) and count & (count - 1):
        reader.problem(key, "a power of two is expected: it is fixed for the handler's life")
        return None
    return count


def _start(reader: TableReader, key: str, value: object) -> object:
    if value in ("latest", "earliest") or is_number(value, 1, INTEGER_MAX):
        return value
    meant = closest(value, ("latest", "earliest")) if isinstance(value, str) else None
    reader.problem(key, '"latest", "earliest" or a revision from 1 is expected', meant)
    return None


def _after(reader: TableReader, key: str, value: object) -> object:
    """One name or several; whether there are such handlers is seen when all are known."""
    limits = reader.limits
    names = [value] if isinstance(value, str) else value
    if not isinstance(names, list | tuple) or not names:
        reader.problem(key, "the name of a handler or a non-empty list of names is expected")
        return None
    if len(names) > limits.after_max:
        reader.problem(key, f"{len(names)} names; at most {limits.after_max}")
        return None
    for position, each in enumerate(names):
        if wrong := name_problem(each, limits.handler_name_bytes_max):
            reader.problem(key, wrong)
            return None
        if each in names[:position]:
            reader.problem(key, f'"{each}" stands here twice')
            return None
    return tuple(names)


_NO_TYPE: Final = 'a handler of any type runs in jobs with execution_mode = "job"'
_SHAPING_MS = number(0, lambda limits: limits.shaping_ms_max)

OF_ALL_TYPES: Final[dict[str, Parser]] = {
    "name": _name,
    "pattern": _pattern,
    "execution_mode": choice(tuple(ExecutionMode), ExecutionMode),
    "type": choice(
        tuple(HandlerType),
        HandlerType,
        {"job": _NO_TYPE},
    ),
    "version": number(1, INTEGER_MAX),
    "filter": _filter,
    "scope": choice(tuple(Scope), Scope),
    "selector": labels,
    "partitions": _partitions,
    "order_by": choice(tuple(OrderBy), OrderBy),
    "start": _start,
    "priority": number(0, PRIORITY_MAX),
    "after": _after,
    "concurrency": number(1, lambda limits: limits.concurrency_max),
    "rate_limit": rate,
    "rate_limit_per_key": rate,
    "debounce_ms": _SHAPING_MS,
    "debounce_ms_max": _SHAPING_MS,
    "throttle_ms": _SHAPING_MS,
    "batch_max": number(1, lambda limits: limits.partition_events_max),
    "batch_wait_ms": _SHAPING_MS,
    "timeout_ms": job_config.timeout,
    "retry_count": number(0, lambda limits: limits.retry_count_max),
    "on_failure": choice(tuple(OnFailure), OnFailure),
    "breaker_failures": number(0, lambda limits: limits.breaker_failures_max),
    "breaker_open_ms": number(1, lambda limits: limits.shaping_ms_max),
    "report_executions": flag,
    "queue": job_config.queue,
    "job": job_config.names,
    "job_priority": choice(PRIORITIES, str),
    "enabled": flag,
    "required": flag,
}

KEYS: Final[dict[str, Parser]] = OF_ALL_TYPES | {
    key: parser for kind in HandlerType for key, parser in kind.settings.parsers().items()
}
