"""A change for each handler setting, and an application that has one handler for each change."""

import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from tremula import HookContext, Snooze, hook

SHARED, OLD_TOPIC, NEW_TOPIC = "work.shared", "work.old", "new.shared"
STUCK_KEY = "stuck"
IN_JOBS = {"execution_mode": "job"}


class Change(NamedTuple):
    """The options of a handler before a deploy, and those that the deploy replaces."""

    before: dict[str, Any]
    changed: dict[str, Any]

    def options(self, is_new: bool) -> dict[str, Any]:
        return {"pattern": SHARED, **self.before, **(self.changed if is_new else {})}

    def uses(self, *keys: str) -> bool:
        return not self.options(True).keys().isdisjoint(keys)


CHANGES = {
    "name": Change({}, {"name": "name-2", "renamed_from": "name"}),
    "renamed_from": Change({}, {"name": "other", "renamed_from": "renamed_from", "partitions": 2}),
    "pattern": Change({"pattern": "work.*"}, {"pattern": "*.shared"}),
    "version": Change({"pattern": "work.*"}, {"pattern": "*.shared", "version": 2}),
    "filter": Change(
        {"pattern": "*.*", "filter": f'event.topic != "{NEW_TOPIC}"'},
        {"filter": f'event.topic != "{OLD_TOPIC}"'},
    ),
    "scope": Change({}, {"scope": "node"}),
    "selector": Change({"scope": "selector", "selector": {"at": "a"}}, {"selector": {"at": "b"}}),
    "partitions": Change({}, {"partitions": 4, "version": 2}),
    "partitions-node": Change({"scope": "node"}, {"partitions": 2}),
    "order_by": Change({}, {"order_by": "handler"}),
    "start": Change({}, {"start": "earliest"}),
    "priority": Change({}, {"priority": 1}),
    "after": Change({}, {"after": "partitions"}),
    "concurrency": Change({}, {"concurrency": 1}),
    "rate_limit": Change({}, {"rate": "500/s"}),
    "rate_limit_per_key": Change({}, {"rate_per_key": "500/s"}),
    "debounce_ms": Change({}, {"debounce": "10ms"}),
    "debounce_ms_max": Change({"debounce": "10ms"}, {"debounce_max": "20ms"}),
    "throttle_ms": Change({}, {"throttle": "10ms"}),
    "batch_max": Change({}, {"batch_max": 4}),
    "batch_wait_ms": Change({"batch_max": 4}, {"batch_wait": "10ms"}),
    "timeout_ms": Change({}, {"timeout": "29s"}),
    "retry_count": Change({}, {"max_attempts": 1}),
    "retry_for_ms": Change({}, {"retry_for": "1m"}),
    "on_failure": Change({}, {"on_failure": "block"}),
    "breaker_failures": Change({}, {"breaker_failures": 5}),
    "breaker_open_ms": Change({"breaker_failures": 5}, {"breaker_open": "100ms"}),
    "overlap": Change({}, {"overlap": True}),
    "max_hops": Change({}, {"max_hops": 40}),
    "report_executions": Change({}, {"report_executions": True}),
    "execution_mode": Change({}, {**IN_JOBS, "queue": "mode"}),
    "queue": Change({**IN_JOBS, "queue": "first"}, {"queue": "second"}),
    "job_priority": Change({**IN_JOBS, "queue": "urgent"}, {"job_priority": "high"}),
    "order_by-job": Change({**IN_JOBS, "queue": "ordered"}, {"order_by": "handler"}),
    "pattern-job": Change(
        {**IN_JOBS, "queue": "topics", "pattern": "work.*"}, {"pattern": "*.shared"}
    ),
    "job": Change({**IN_JOBS, "queue": "renamed"}, {"name": "job-2", "renamed_from": "job"}),
    "enabled": Change({}, {"enabled": False}),  # only the initial state
    "required": Change({}, {"required": True}),
}


class Call(NamedTuple):
    """An event that a handler has completed."""

    change: str
    is_new: bool
    place: str  # the node or worker
    topic: str
    key: str
    revision: int
    batch: int


def handlers(folder: str, place: str, is_new: bool, names: Iterable[str]) -> dict[str, object]:
    """Return the handlers of one version of the application."""
    return {
        name: hook(**{"name": name, "timeout": "30s", **CHANGES[name].options(is_new)})(
            _recorder(Path(folder), place, is_new, name)
        )
        for name in names
    }


def _recorder(folder: Path, place: str, is_new: bool, name: str) -> Callable[[HookContext], Any]:
    async def record(context: HookContext) -> None:
        events = context.events
        if any(event.key == STUCK_KEY for event in events) and (folder / STUCK_KEY).exists():
            raise Snooze("1s")
        log = os.open(folder / "calls", os.O_WRONLY | os.O_APPEND)
        for event in events:
            call = Call(
                name, is_new, place, event.topic, str(event.key), event.revision, len(events)
            )
            os.write(log, f"{json.dumps(call)}\n".encode())
        os.close(log)

    return record
