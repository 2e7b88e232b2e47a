"""Reference models of documented behavior, checked against every committed operation.

A `Replica` follows the committed log and passes each operation, with its result and its clocks, to
the models of the run's workloads. A model keeps its own state in plain Python and raises Violation
where the result or the tables differ from what the documentation promises. Because the log is the
exact order of operations, a model needs no allowance for timeouts or lost responses.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Protocol

import apsw

from cluster.core.machine.machine import Machine
from cluster.core.node.timers import all_timers
from simulation.node.archive import Archive
from simulation.node.cursors import as_settle
from simulation.violation import Violation
from tremula.events.event import Event, expand_meta
from tremula.values.rejection import Rejection


@dataclass(slots=True)
class AppliedStep:
    """One applied operation. A retry that got its session's cached result is not a step."""

    name: str
    args: Sequence[Any]
    steady_ms: int
    elapsed_ms: int
    wall_ms: int
    actor: str | None
    correlation_id: int | str | None
    causation_id: int | str | None
    result: Any = None
    revision: int = 0  # the last one before it
    nested: list[AppliedStep] = field(default_factory=list)
    events: Sequence[Event] = ()  # of an outermost step: its own and those of nested steps
    applied_s: float = 0.0  # of an outermost step: when a node first applied it

    @property
    def code(self) -> str | None:
        """The error code, if the operation was refused."""
        return self.result.code if isinstance(self.result, Rejection) else None

    def units(self) -> Iterator[list[AppliedStep]]:
        """Group the nested steps into the effects of one event, job or slot each."""
        units = groupby(self.nested, lambda step: (step.correlation_id, step.causation_id))
        return (list(steps) for _, steps in units)


class Model(Protocol):
    """The expected behavior of one feature."""

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Check an outermost step and the state after it; raise Violation if either is wrong."""


def expect(what: str, found: object, expected: object) -> None:
    """Raise Violation unless the product and the model agree."""
    if found == expected:
        return
    if isinstance(found, dict) and isinstance(expected, dict):
        keys = [key for key in found | expected if found.get(key) != expected.get(key)]
        found, expected = ({key: each.get(key) for key in keys} for each in (found, expected))
    raise Violation(f"{what}: {found}, expected {expected}")


def expect_timer(connection: apsw.Connection, operation: str, due_ms: int | None) -> None:
    """Raise Violation if the leader would not propose `operation` by `due_ms`."""
    (timer,) = (each for each in all_timers() if each.operation == operation)
    next_ms = timer.next_ms(connection)
    if due_ms is not None and (next_ms is None or next_ms > due_ms):
        raise Violation(f"the timer of {operation} is set to {next_ms}, expected {due_ms}")


class Replica(Machine):
    """An extra in-memory state machine that passes each operation to the models."""

    def __init__(
        self, connection: apsw.Connection, archive: Archive, models: Sequence[Model]
    ) -> None:
        super().__init__(connection)
        self._archive = archive
        self._models = models
        self._running: list[AppliedStep] = []

    def _run(self, name: str, args: Any) -> Any:
        if not self._models or name == "veto.override":  # the operation inside it is the step
            return super()._run(name, args)
        apply, revision = self._apply, self._apply.revision
        clocks = (apply.steady_ms, apply.elapsed_ms, apply.wall_ms)
        modelled_name, modelled_args = as_settle(name, args)
        step = AppliedStep(modelled_name, modelled_args, *clocks, *expand_meta(apply.meta)[:3])
        step.revision = revision
        self._running.append(step)
        step.result = super()._run(name, args)
        self._running.pop()
        if name == "txn" and step.code is None:
            succeeded, results = step.result
            items = args[1 if succeeded else 2] if results else ()  # a branch is optional
            step.nested = [
                replace(step, name=item[0], args=item[1:], result=result)
                for item, result in zip(items, results, strict=True)
            ]
        if self._running:
            self._running[-1].nested.append(step)
            return step.result
        step.events = self._archive.events[revision : apply.revision]
        step.applied_s = self._archive.applied_s[self.applied_index + 1]
        for model in self._models:
            model.apply(step, self.connection)
        return step.result
