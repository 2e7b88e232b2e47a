"""Random programs for hooks, and the check that their commits have a serial order.

A program is a list of `[step, argument]`. Each value that it writes depends on all that it has read
before, and it publishes those reads. Running the programs one at a time, in the order of their
commits, must therefore give the same log.

The workload `programs` publishes each program as the payload of an event, and a hook
executes it with `run`. `check_serial_order` later calls the same `run` on a dictionary. The steps:

- `read`, `write`, `delete` and `increment` act on one of `KEYS`.
- `range`, `first` and `count` read from that key to the end of `KEYS`.
- `move` transfers 1 between the keys of `PAIR`, and `audit` checks that their sum is 0.
- `guard` increments one of `GUARDED` with a conditional write.
- `edit` changes `RECORD` through its old or its new class.
- `fail once` fails the first attempt. `give up` and `decline` end the program without a commit.
- `set timer` and `cancel timer` act on a named delayed event, which carries another program.
- `call` and `timer` do nothing. They identify a program that came from a call or a timer.
"""

import json
import zlib
from collections import Counter
from collections.abc import Coroutine, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import groupby
from random import Random
from typing import Any, Final, NamedTuple

from simulation.violation import Violation
from tremula import effects
from tremula.effects import Effect
from tremula.events import addressing, decoded
from tremula.events.event import CarrierData, Event, WriteData
from tremula.runtime.api.exceptions import Decline, GiveUp
from tremula.values.units import as_duration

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
RECORD: Final = f"{PREFIX}record"
"""Two classes read and write it, and each knows only some of its fields."""
_RANGES_END: Final = f"{PREFIX}e"
_WRITTEN: Final = "hooks.kv.write_committed"
_DELETED: Final = "hooks.kv.delete_committed"
_WEIGHTS: Final = {
    "read": 12, "write": 10, "delete": 2, "increment": 5, "move": 4, "audit": 4, "guard": 3,
    "fail once": 1, "give up": 0.5, "range": 4, "first": 3, "count": 3, "edit": 3, "decline": 2,
}  # fmt: skip
_TIMER_WEIGHTS: Final = {"set timer": 10, "cancel timer": 4}


@dataclass
class _Count:
    count: int = 0


@dataclass
class _Total:
    total: int = 0


@dataclass
class _Old:
    inner: _Count = field(default_factory=_Count)


@dataclass
class _New:
    inner: _Total = field(default_factory=_Total)
    last: int = 0


def generate(random: Random, count: int, *, with_timers: bool = False) -> list[Program]:
    """Return programs that share a random mix of steps."""
    steps = _WEIGHTS | _TIMER_WEIGHTS if with_timers else _WEIGHTS
    weights = [weight * random.random() ** 2 for weight in steps.values()]
    return [
        [
            [step, _draw_argument(random, step)]
            for step in random.choices(list(steps), weights, k=random.randint(1, 4))
        ]
        for _ in range(count)
    ]


def _draw_argument(random: Random, step: str) -> object:
    if step in _TIMER_WEIGHTS:  # its key, name and delay
        return [random.choice("kl"), random.choice("st"), random.choice((0, 20, 300))]
    if step == "edit":
        return random.choice(("old", "new"))
    return random.choice(GUARDED if step == "guard" else KEYS)


def carried(event: Event) -> Event:
    """Return the event inside a call or a timer, and any other event itself."""
    if event.topic in addressing.CARRIERS:
        event = event._replace(
            topic=event.data[CarrierData.TOPIC], data=tuple(event.data[CarrierData.DATA])
        )
    return decoded.Event._make(event)


def handler_of(event: Event) -> str:
    """Return the handler that runs an event's program."""
    return event.topic.removeprefix(TOPICS).partition(".")[0]


def steps_of(event: Event) -> dict[str, Any]:
    """Return the last argument of each kind of step in an event's program."""
    return dict(json.loads(event.payload))


def gives_up(event: Event) -> bool:
    """Return whether an event's program must end as a dead letter, unless it is a call."""
    return not steps_of(event).keys().isdisjoint(("give up", "decline"))


async def run(events: Sequence[Event], context: Any) -> list[Effect]:
    """Run the programs of one attempt with the `store`, `client` and `attempt` of a context."""
    seen: list[object] = []
    guarded: Counter[str] = Counter()
    returned = []
    for event in events:
        for step, key in json.loads(event.payload):
            if step == "guard":
                guarded[key] += 1
            elif step == "give up":
                raise GiveUp("planned")
            elif step == "decline":
                raise Decline("planned", seen)
            elif step in _TIMER_WEIGHTS:
                returned.append(_timer_effect(step, event, *key))
            elif step == "fail once":
                if context.attempt == 1:
                    raise ValueError("a planned failure")
            elif step not in ("call", "timer"):  # these only identify a program
                await _run_step(step, key, context.store, seen, event.revision)
    for key, count in guarded.items():
        entry = await context.client.get(key)
        value, revision = (int(entry.value), entry.mod_revision) if entry else (0, 0)
        returned.append(effects.put(key, value + count, expected_revision=revision))
    result = {"revisions": [event.revision for event in events], "seen": seen}
    return [*returned, effects.publish(RESULTS, result)]


def _timer_effect(
    step: str, event: Event, key: str, name: str, delay_ms: int, *last_steps: list[Any]
) -> Effect:
    if step == "cancel timer":
        return effects.cancel_timer(name, key=key)
    program = [
        ["timer", [name, event.revision]],
        ["read", KEYS[0]],
        ["write", KEYS[1]],
        *last_steps,
    ]
    return effects.publish_later(
        event.topic, program, key=key, delay=as_duration(delay_ms), name=name
    )


async def _edit(store: Any, version: str, revision: int) -> None:
    if version == "old":
        record = await store.get(RECORD, _Old) or _Old()
        record.inner.count += 1
    else:
        record = await store.get(RECORD, _New) or _New()
        record.inner.total += revision
        record.last = revision
    store.put(RECORD, record)


async def _run_step(step: str, key: str, store: Any, seen: list[object], revision: int) -> None:
    if step == "read":
        seen.append(await store.get(key, int))
    elif step in ("range", "first"):
        limit = 1 if step == "first" else None
        seen.append(await store.range(key, _RANGES_END, limit=limit, type=int))
    elif step == "count":
        seen.append(await store.count(key, _RANGES_END))
    elif step == "edit":
        await _edit(store, key, revision)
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


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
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

    attempt = 2  # so that `fail once` passes

    def __init__(self, values: dict[str, Any]) -> None:
        self.values = dict(values)
        self.store = self.client = self

    async def get(self, key: str, hint: object = None) -> object:
        value = self.values.get(key)
        if value and hint is _Old:
            return _Old(_Count(value["inner"].get("count", 0)))
        if value and hint is _New:
            return _New(_Total(value["inner"].get("total", 0)), value.get("last", 0))
        return value if hint or value is None else _Entry(value, 1)

    async def range(self, start: str, end: str, limit: int | None, type: object) -> dict[str, int]:
        keys = sorted(key for key in self.values if start <= key < end)
        return {key: self.values[key] for key in keys[:limit]}

    async def count(self, start: str, end: str) -> int:
        return sum(start <= key < end for key in self.values)

    def put(self, key: str, value: Any) -> None:
        if key == RECORD:
            stored = self.values.get(key, {"inner": {}})
            value = stored | asdict(value) | {"inner": stored["inner"] | asdict(value.inner)}
        self.values[key] = value

    def delete(self, key: str) -> None:
        self.values.pop(key, None)

    def increment(self, key: str, amount: int) -> None:
        self.values[key] = self.values.get(key, 0) + amount


def check_serial_order(log: Sequence[Event]) -> list[Event]:
    """Replay the programs of a log, and return their events in the order of their commits."""
    programs = {event.revision: event for event in log if event.topic.startswith(TOPICS)}
    changes = [event for event in log if event.topic == RESULTS or _is_change(event)]
    values: dict[str, Any] = {}
    committed: list[Event] = []
    # A program's commit is a run of events with its revision as their cause: the writes, and then
    # the result. All other changes come from ordinary writers.
    for cause, group in groupby(changes, lambda event: event.causation_id):
        if cause not in programs:
            _apply(values, group)
            continue
        *writes, result = group
        if result.topic != RESULTS or not all(map(_is_change, writes)):
            raise Violation(f"the effects of program {cause} were not committed exactly once")
        events = [programs[revision] for revision in json.loads(result.payload)["revisions"]]
        serial = _SerialContext(values)
        *returned, expected = complete(run(events, serial))
        for effect in returned:
            arguments: Any = effect.arguments
            if effect.name == "put":
                serial.put(arguments[0], int(arguments[1]))  # the key and the value
        _apply(values, writes)
        expected_payload = expected.arguments[2]  # of `publish [topic, key, payload, ...]`
        if result.payload != expected_payload or values != serial.values:
            raise Violation(
                f"no serial order: program {cause} left {result.payload!r} and {values},"
                f" but alone {expected_payload!r} and {serial.values}"
            )
        committed += events
    return committed


def refusal_at(log: Sequence[Event], revision: int, call: Event) -> object:
    """Return the details with which a program declines if it runs alone after a revision."""
    values: dict[str, Any] = {}
    _apply(values, (each for each in log if each.revision <= revision and _is_change(each)))
    try:
        complete(run([call], _SerialContext(values)))
    except Decline as refusal:
        return refusal.details
    return None


def _is_change(event: Event) -> bool:
    return event.topic in (_WRITTEN, _DELETED) and (event.key or "").startswith(PREFIX)


def _apply(values: dict[str, Any], changes: Iterable[Event]) -> None:
    for event in changes:
        if event.topic == _WRITTEN:
            values[event.key or ""] = json.loads(event.data[WriteData.VALUE])
        else:
            del values[event.key or ""]
