"""The `[[hooks.schedules]]` tables: from a table to what the cluster is told. Deciding code."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from hooks import effects
from hooks.configuration.arrays import parse_array
from hooks.configuration.durations import translate, without_unit
from hooks.configuration.parsers import Parser, TableReader, choice, number, text, texts
from hooks.configuration.terms import Path, Problem
from hooks.jobs.options import target
from hooks.limits import SCHEDULES_MAX, HookLimits
from hooks.schedules.firing import MISSED
from hooks.schedules.timing import parse, zone_meant
from pubsub.limits import INTEGER_MAX
from pubsub.topics import closest, is_reserved, validate_name, validate_topic

JSON: Final = "application/json"
_OF_TIMING: Final = {"when": "when", "zone": "zone", "except": "excluded", "jitter_ms": "jitter_ms"}
_OPTIONS: Final = ("missed", "times", "pause_after")


@dataclass(frozen=True, slots=True)
class DeclaredSchedule:
    """One entry: its name, and its definition as `schedule.declare` takes it."""

    name: str
    definition: Mapping[str, Any]
    number: int = field(default=0, compare=False)  # among those of its file


def _name(reader: TableReader, key: str, value: object) -> object:
    if wrong := validate_name(value, "name"):
        reader.problem(key, wrong.removeprefix("name: "))
        return None
    return value


def _topic(reader: TableReader, key: str, value: object) -> object:
    if wrong := validate_topic(value):
        reader.problem(key, wrong.removeprefix("topic: "))
        return None
    if is_reserved(str(value)):
        reader.problem(key, 'topics below "hooks." are those of the cluster itself')
        return None
    return value


def _payload(reader: TableReader, key: str, value: object) -> object:
    """Text as it stands; anything else becomes JSON."""
    if isinstance(value, str):
        return value
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False)
    except (TypeError, ValueError):  # a date, or no number
        reader.problem(key, "text, or what JSON has, is expected: put a time in quotes")
        return None


def _job(reader: TableReader, key: str, value: object) -> tuple[str, str] | None:
    try:
        return target(str(value))
    except ValueError as problem:
        reader.problem(key, str(problem))
        return None


KEYS: Final[Mapping[str, Parser]] = {
    "name": _name,
    "when": text,
    "zone": text,
    "except": texts,
    "jitter_ms": number(0, INTEGER_MAX),
    "missed": choice(MISSED, str),
    "times": number(1, INTEGER_MAX),
    "pause_after": number(1, INTEGER_MAX),
    "publish": _topic,
    "key": text,
    "put": text,
    "job": _job,
    "payload": _payload,
    "content_type": text,
}


def parse_schedules(
    tables: object, path: Path, limits: HookLimits
) -> tuple[list[DeclaredSchedule], list[Problem]]:
    """The schedules of a file, and everything that is wrong with them."""
    parse = partial(parse_schedule, limits=limits)
    return parse_array(tables, path, "[[schedules]]", SCHEDULES_MAX, parse)


def parse_schedule(
    table: Mapping[str, object], path: Path, limits: HookLimits
) -> tuple[DeclaredSchedule | None, list[Problem]]:
    """One of them, or None and everything that is wrong."""
    table = dict(table)
    written, wrong = translate(table, KEYS)
    reader = TableReader(table, path, limits, written)
    for key, message in wrong.items():
        reader.problem(key, message)
    values: dict[str, Any] = {}
    for key, value in table.items():
        if key not in KEYS:
            reader.problem(key, "no such key", closest(key, (*KEYS, *without_unit(KEYS))))
        elif (parsed := KEYS[key](reader, key, value)) is not None:
            values[key] = parsed
    for key in ("name", "when"):
        if key not in table:
            reader.problem(key, "is missing")
    _relate(reader)
    timing = _timing(reader, values) if "when" in values else {}
    if reader.problems:
        return None, reader.problems
    definition: dict[str, Any] = {"timing": timing, "effects": [_effect(values).to_wire()]}
    for key in _OPTIONS:
        if key in values:
            definition[key] = values[key]
    return DeclaredSchedule(values["name"], definition, int(path[-1])), []


def _relate(reader: TableReader) -> None:
    """What keys demand of each other."""
    table = reader.table
    targets = [key for key in ("publish", "put", "job") if key in table]
    if len(targets) > 1:
        reader.problem(
            targets[1], "a schedule publishes an event, writes a key or submits a job: one of them"
        )
    elif not targets:
        reader.problem(
            "publish", "is missing: the topic of an event; or put, a key to write; or job"
        )
    elif "put" in table:
        for key in ("key", "content_type"):
            if key in table:
                reader.problem(key, "only an event or a job has one")


def _timing(reader: TableReader, values: Mapping[str, Any]) -> dict[str, Any]:
    """An interval counts from 1970, so that it is the same on every node."""
    given = {name: values[key] for key, name in _OF_TIMING.items() if key in values}
    try:
        return parse(given).to_wire()
    except ValueError as problem:
        first, _, message = str(problem).partition(": ")
        keys = {name: key for key, name in _OF_TIMING.items()}
        if first not in keys:  # what `when` stands for
            first, message = "when", str(problem)
        meant = zone_meant(str(values["zone"])) if first == "zone" else None
        reader.problem(keys[first], message, meant)
        return {}


def _effect(values: Mapping[str, Any]) -> effects.Effect:
    payload = values.get("payload", "")
    if "put" in values:
        return effects.put(values["put"], payload)
    kind = values.get("content_type") or (
        JSON if _is_json(payload) else "text/plain; charset=utf-8"
    )
    if "job" in values:
        queue, name = values["job"]
        return effects.submit(queue, name, payload, content_type=kind, key=values.get("key"))
    return effects.publish(values["publish"], payload, key=values.get("key"), content_type=kind)


def _is_json(payload: str) -> bool:
    try:
        json.loads(payload)
    except (ValueError, RecursionError):
        return False
    return True
