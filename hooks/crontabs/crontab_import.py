"""Match the lines of a crontab with the schedules of earlier imports. Pure code, no I/O.

A line keeps its schedule, and with it its name and paused state, wherever it moves in the file.

Each line becomes a schedule named `QUEUE.LABEL`, which submits jobs named `LABEL.DIGEST`. The
*label* comes from the line's program, and the *digest* is a hash of its command and environment.
"""

import json
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from hooks.crontabs.crontab import CronJob, Labels, program_of
from hooks.schedules.runs import HEADERS
from tremula import effects

SOURCE_HEADER: Final = "crontab"
"""The job header that names the imported file. A schedule of format 9 lacks it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Imported:
    """A schedule that an import created."""

    name: str
    label: str
    job: str
    payload: dict[str, str]
    timing: dict[str, Any]
    source: str | None
    is_paused: bool

    @property
    def digest(self) -> str:
        """The digest in its job name; empty for a schedule of format 9."""
        return self.job.partition(".")[2]


@dataclass(frozen=True, slots=True)
class ImportStep:
    """A line with its final label, and the schedule that it updates."""

    entry: CronJob
    previous: Imported | None
    is_name_taken: bool  # by a schedule that no import created


@dataclass(frozen=True, slots=True)
class ImportPlan:
    """The changes of one import."""

    steps: list[ImportStep]
    removed: list[Imported]  # their lines were deleted
    others: list[Imported]  # of another crontab in the same queue; left alone


def submission(
    queue: str, job: str, payload: Mapping[str, str], source: str | None
) -> effects.Effect:
    """Return the effect of a line's schedule. A failed run is not retried, and runs do not
    overlap."""
    headers = None if source is None else {SOURCE_HEADER: source}
    return effects.submit(queue, job, payload, headers=headers, unique_key=job, max_attempts=1)


def imported(schedules: Iterable[Mapping[str, Any]], queue: str) -> list[Imported]:
    """Select the rows of `schedule.list` that have exactly the effect of an import."""
    return [found for row in schedules if (found := _imported(row, queue)) is not None]


def is_imported_job(job: Mapping[str, Any]) -> bool:
    """Return whether an imported schedule submitted this job, as `job.show` describes it."""
    schedule = f"{job['queue']}.{job['name'].partition('.')[0]}"
    is_fired = (job["headers"] or {}).get(HEADERS[0]) == schedule
    return is_fired and _payload(job["payload"]) is not None


def plan_import(
    entries: Sequence[CronJob], schedules: Sequence[Mapping[str, Any]], queue: str, source: str
) -> ImportPlan:
    """Plan the import of the crontab `source`, given the rows of `schedule.list`.

    Schedules from another file belong to this crontab if the two share a command: the file was
    renamed or copied. Raises ValueError if they share only a name, which may be an edited line or a
    second crontab.
    """
    known = imported(schedules, queue)
    commands = {entry.command for entry in entries}
    sources = {None, source, *(old.source for old in known if old.payload["command"] in commands)}
    own = {old.label: old for old in known if old.source in sources}
    others = {old.label: old for old in known if old.source not in sources}
    hand_made = {row["name"] for row in schedules} - {old.name for old in known}
    matches = _match(entries, list(own.values()))
    labels = Labels(matches.values())
    steps = []
    for entry in entries:
        label = matches.get(entry.line) or labels.take(program_of(entry.command))
        if (other := others.get(label)) is not None:
            raise ValueError(
                f"line {entry.line} would replace {other.name}, imported from {other.source}"
            )
        named = replace(entry, label=label)
        steps.append(ImportStep(named, own.pop(label, None), named.name in hand_made))
    return ImportPlan(steps, list(own.values()), list(others.values()))


def _match(entries: Sequence[CronJob], known: list[Imported]) -> dict[int, str]:
    """Return the label of the schedule with the same command, by line. The closest match wins."""
    keys: list[Callable[[CronJob | Imported], object]] = [
        lambda each: (each.digest, _timing(each)),
        lambda each: (each.payload, _timing(each)),
        lambda each: each.digest,
        lambda each: each.payload["command"],
    ]
    matches: dict[int, str] = {}
    for key in keys:
        free, taken = defaultdict[str, deque[str]](deque), set(matches.values())
        for old in known:
            if old.label not in taken:
                free[repr(key(old))].append(old.label)
        for entry in entries:
            if entry.line not in matches and (labels := free.get(repr(key(entry)))):
                matches[entry.line] = labels.popleft()
    return matches


def _timing(each: CronJob | Imported) -> dict[str, Any]:
    return each.timing if isinstance(each, Imported) else each.timing.to_wire()


def _imported(row: Mapping[str, Any], queue: str) -> Imported | None:
    definition = row["definition"]
    match definition["effects"]:
        case [["job.submit", [_, str(job), bytes(data), _, dict() | None as headers, _]]]:
            label, payload = job.partition(".")[0], _payload(data)
            source = (headers or {}).get(SOURCE_HEADER)
        case _:
            return None
    if payload is None or row["name"] != f"{queue}.{label}" or not isinstance(source, str | None):
        return None
    if definition["effects"] != [submission(queue, job, payload, source).to_wire()]:
        return None
    return Imported(
        name=row["name"],
        label=label,
        job=job,
        payload=payload,
        timing=definition["timing"],
        source=source,
        is_paused=row["is_paused"],
    )


def _payload(data: bytes) -> dict[str, str] | None:
    """Decode the payload of a line's job, or return None for any other payload."""
    try:
        payload = json.loads(data)
    except ValueError, RecursionError:
        return None
    is_line = (
        isinstance(payload, dict)
        and {"command"} <= payload.keys() <= {"command", "input", "user"}
        and all(isinstance(value, str) for value in payload.values())
    )
    return payload if is_line else None
