"""Random programs for hooks, and the check that their commits have a serial order.

A program is a list of `[step, argument]`. Each value that it writes depends on all that it has read
before, and it publishes those reads. Running the programs one at a time, in the order of their
commits, must therefore give the same log.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Coroutine, Iterable, Sequence
from itertools import groupby
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from simulation.violation import Violation
from tremula import effects
from tremula.effects import Effect
from tremula.events.event import Event
from tremula.runtime.api.exceptions import GiveUp

T = TypeVar("T")
Program = list[list[Any]]

PREFIX: Final = "programs/"
TOPICS: Final = "programs.run."
RESULTS: Final = "programs.result"
KEYS: Final = tuple(f"{PREFIX}{name}" for name in "abcd")
"""Ordinary writers change these too."""
PAIR: Final = (f"{PREFIX}debit", f"{PREFIX}credit")
"""Their sum is 0 in every committed state."""
GUARDED: Final = (f"{PREFIX}x", f"{PREFIX}y")
"""These are read through the client, and written with `expected_revision`."""
_WRITTEN: Final = "hooks.kv.write_committed"
_DELETED: Final = "hooks.kv.delete_committed"
_WEIGHTS: Final = {
    "read": 12, "write": 10, "delete": 2, "increment": 5, "move": 4, "audit": 4, "guard": 3,
    "fail once": 1, "give up": 0.5,
}  # fmt: skip


def generate(random: Random, count: int) -> list[Program]:
    """Return programs that share a random mix of steps."""
    weights = [weight * random.random() ** 2 for weight in _WEIGHTS.values()]
    return [
        [
            [step, random.choice(GUARDED if step == "guard" else KEYS)]
            for step in random.choices(list(_WEIGHTS), weights, k=random.randint(1, 4))
        ]
        for _ in range(count)
    ]


def gives_up(event: Event) -> bool:
    """Return whether an event's program must end as a dead letter."""
    return any(step == "give up" for step, _ in json.loads(event.payload))


async def run(events: Sequence[Event], context: Any) -> list[Effect]:
    """Run the programs of one attempt with the `store`, `client` and `attempt` of a context."""
    seen: list[object] = []
    guarded: Counter[str] = Counter()
    for event in events:
        for step, key in json.loads(event.payload):
            if step == "guard":
                guarded[key] += 1
            elif step == "give up":
                raise GiveUp("planned")
            elif step == "fail once":
                if context.attempt == 1:
                    raise ValueError("a planned failure")
            else:
                await _run_step(step, key, context.store, seen, event.revision)
    returned = []
    for key, count in guarded.items():
        entry = await context.client.get(key)
        value, revision = (int(entry.value), entry.mod_revision) if entry else (0, 0)
        returned.append(effects.put(key, value + count, expected_revision=revision))
    result = {"revisions": [event.revision for event in events], "seen": seen}
    return [*returned, effects.publish(RESULTS, result)]


async def _run_step(step: str, key: str, store: Any, seen: list[object], revision: int) -> None:
    if step == "read":
        seen.append(await store.get(key, int))
    elif step == "write":
        store.put(key, zlib.crc32(repr((revision, seen)).encode()))
    elif step == "delete":
        store.delete(key)
    elif step == "increment":
        store.increment(key, revision)
    else:
        debit, credit = [await store.get(each, int) or 0 for each in PAIR]
        seen += [debit, credit]
        if step == "move":
            store.put(PAIR[0], debit - 1)
            store.put(PAIR[1], credit + 1)
        elif debit + credit:
            raise GiveUp("it has read a state that never existed")


def complete(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("it has waited")


class _Entry(NamedTuple):
    value: int
    mod_revision: int


class _SerialContext:
    """The context of a program that runs alone on a dictionary."""

    attempt = 2

    def __init__(self, values: dict[str, int]) -> None:
        self.values = dict(values)
        self.store = self.client = self

    async def get(self, key: str, hint: object = None) -> int | _Entry | None:
        value = self.values.get(key)
        return value if hint or value is None else _Entry(value, 1)

    def put(self, key: str, value: int) -> None:
        self.values[key] = value

    def delete(self, key: str) -> None:
        self.values.pop(key, None)

    def increment(self, key: str, amount: int) -> None:
        self.values[key] = self.values.get(key, 0) + amount


def check_serial_order(log: Sequence[Event]) -> list[Event]:
    """Replay the programs of a log, and return their events in the order of their commits."""
    programs = {event.revision: event for event in log if event.topic.startswith(TOPICS)}
    changes = [event for event in log if event.topic == RESULTS or _is_change(event)]
    values: dict[str, int] = {}
    committed: list[Event] = []
    for cause, group in groupby(changes, lambda event: event.causation_id):
        if cause not in programs:
            _apply(values, group)
            continue
        *writes, result = group
        if result.topic != RESULTS or not all(map(_is_change, writes)):
            raise Violation(f"the effects of program {cause} were not committed exactly once")
        events = [programs[revision] for revision in json.loads(result.payload)["revisions"]]
        serial = _SerialContext(values)
        *guarded, expected = complete(run(events, serial))
        for effect in guarded:
            arguments: Any = effect.arguments
            serial.put(arguments[0], int(arguments[1]))
        _apply(values, writes)
        if result.payload != expected.arguments[2] or values != serial.values:
            raise Violation(
                f"no serial order: program {cause} left {result.payload!r} and {values},"
                f" but alone {expected.arguments[2]!r} and {serial.values}"
            )
        committed += events
    return committed


def _is_change(event: Event) -> bool:
    return event.topic in (_WRITTEN, _DELETED) and (event.key or "").startswith(PREFIX)


def _apply(values: dict[str, int], changes: Iterable[Event]) -> None:
    for event in changes:
        if event.topic == _WRITTEN:
            values[event.key or ""] = int(event.data[0])
        else:
            del values[event.key or ""]
