"""Parse `[[hooks.schedules]]` into the definitions that a node declares. Pure code, no I/O."""

import json
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field
from typing import Any, Final

from hooks.configuration.parsers import choice, integer, resource_name, string, strings, user_topic
from hooks.configuration.tables import ConfigKey, TableArray, TableReader, parser
from hooks.configuration.terms import Path, Problem
from hooks.limits import SCHEDULES_MAX, HookLimits
from hooks.schedules.firing import LATEST, MISSED
from hooks.schedules.timing import TimingError, parse, suggest_zone
from tremula import effects
from tremula.jobs.options import parse_job_options, split_target

JSON: Final = "application/json"
_TIMING_FIELDS: Final = {
    "when": "when", "zone": "zone", "except": "excluded", "jitter_ms": "jitter_ms",
}  # fmt: skip
_OPTIONS: Final = ("missed", "times", "pause_after")


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """A schedule from a file, with its definition in the form that `schedule.declare` takes."""

    name: str
    definition: Mapping[str, Any]
    number: int = field(default=0, compare=False)  # its index in the file


@parser("any")
def _payload(value: object, reader: TableReader) -> str:
    if isinstance(value, str):
        return value
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False)
    except TypeError, ValueError:  # a date or time, NaN or infinity
        raise ValueError("expected a string or a JSON value; put dates in quotes") from None


@parser("string")
def _job(value: object, reader: TableReader) -> tuple[str, str]:
    return split_target(str(value))


@parser("table")
def _job_options(value: object, reader: TableReader) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError('expected a table such as { expires = "1h" }')
    parse_job_options(value, "", b"")
    return value


_KEYS: Final = {
    "name": ConfigKey(resource_name, "The unique name of the schedule.", MISSING),
    "when": ConfigKey(
        string,
        "A cron expression, an interval or a single time. An interval counts from 1970, so `10m`"
        " fires at every full ten minutes.",
        MISSING,
    ),
    "zone": ConfigKey(string, "The time zone of `when` and `except`.", "UTC"),
    "except": ConfigKey(
        strings, 'Days on which the schedule does not fire, such as `"2026-12-24"`.'
    ),
    "jitter_ms": ConfigKey(integer(0), "Delay each run by a varying amount up to this.", 0),
    "missed": ConfigKey(choice(MISSED), "Which missed runs are caught up.", LATEST),
    "times": ConfigKey(integer(1), "End the schedule after this many runs."),
    "pause_after": ConfigKey(
        integer(1), "Pause the schedule after this many consecutive failures."
    ),
    "publish": ConfigKey(
        user_topic, "Publish an event. Set exactly one of `publish`, `put` and `job`."
    ),
    "put": ConfigKey(string, "Write this key."),
    "job": ConfigKey(_job, "Submit a job, given as `QUEUE/NAME`."),
    "job_options": ConfigKey(_job_options, 'The options of the job, such as `{ expires = "1h" }`.'),
    "key": ConfigKey(string, "The key of the event or job."),
    "payload": ConfigKey(
        _payload, "The payload or value. Anything but a string is encoded as JSON."
    ),
    "content_type": ConfigKey(
        string, "The content type of the event or job; by default JSON or plain text, by content."
    ),
}


def parse_schedule(
    table: Mapping[str, object], path: Path, limits: HookLimits
) -> tuple[DeclaredSchedule | None, list[Problem]]:
    """Return the schedule that a table defines, or None and all of its problems."""
    reader = TableReader(table, _KEYS, path, limits)
    values = reader.values
    _check_action(reader)
    timing = _parse_timing(reader) if "when" in values else {}
    if reader.problems:
        return None, reader.problems
    definition = {"timing": timing, "effects": [_build_effect(values).to_wire()]}
    definition |= {key: values[key] for key in _OPTIONS if key in values}
    return DeclaredSchedule(values["name"], definition, int(path[-1])), []


SCHEDULES: Final = TableArray("[[schedules]]", _KEYS, parse_schedule, lambda limits: SCHEDULES_MAX)


def _check_action(reader: TableReader) -> None:
    actions = [key for key in ("publish", "put", "job") if key in reader.table]
    if "job_options" in reader.table and "job" not in actions:
        reader.problem("job_options", "requires job")
    if "key" in reader.table and "key" in reader.values.get("job_options", {}):
        reader.problem("key", "is also set in job_options; remove one of them")
    if len(actions) > 1:
        reader.problem(actions[1], "set only one of publish, put and job")
    elif not actions:
        reader.problem("publish", "set one of publish (a topic), put (a key) and job")
    elif "put" in actions:
        for key in ("key", "content_type"):
            if key in reader.table:
                reader.problem(key, "requires publish or job")


def _parse_timing(reader: TableReader) -> dict[str, Any]:
    """Return the timing. An interval counts from 1970, so that it is the same on every node."""
    values = reader.values
    given = {name: values[key] for key, name in _TIMING_FIELDS.items() if key in values}
    try:
        return parse(given, values.get("name", "")).to_wire()
    except TimingError as problem:
        name, message = problem.field, problem.reason
        keys = {name: key for key, name in _TIMING_FIELDS.items()}
        if name is None or name not in keys:  # one of the fields that `when` expands to
            name, message = "when", str(problem)
        suggestion = suggest_zone(str(values["zone"])) if name == "zone" else None
        reader.problem(keys[name], message, suggestion)
        return {}


def _build_effect(values: Mapping[str, Any]) -> effects.Effect:
    payload = values.get("payload", "")
    if "put" in values:
        return effects.put(values["put"], payload)
    kind = values.get("content_type") or (
        JSON if _is_json(payload) else "text/plain; charset=utf-8"
    )
    if "job" in values:
        queue, name = values["job"]
        options = {"key": values.get("key"), **values.get("job_options", {})}
        return effects.submit(queue, name, payload, content_type=kind, **options)
    return effects.publish(values["publish"], payload, key=values.get("key"), content_type=kind)


def _is_json(payload: str) -> bool:
    try:
        json.loads(payload)
    except ValueError, RecursionError:
        return False
    return True
