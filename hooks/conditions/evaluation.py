"""One evaluation as a value, so that it can run in the event loop or be sent to the worker process.

Pure code, no I/O.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from hooks.conditions.condition import Condition, ConditionFailed, condition
from hooks.conditions.schema import schema, schema_problem
from tremula.runtime.api.delivery import Delivery


class EvaluationKind(IntEnum):
    """The kind of evaluation."""

    CONDITION = 1  # `Condition.decide`
    CLAUSES = 2  # `Condition.clauses`
    SCHEMA = 3  # `Schema.decide`
    SCHEMA_PROBLEM = 4  # `schema_problem`


@dataclass(slots=True)
class Evaluation:
    """A condition or schema, the event to evaluate it for, and the result once it has run."""

    kind: EvaluationKind
    text: str
    delivery: Delivery | None = None
    result: Any = None  # may be ConditionFailed for every kind
    cpu_s: float = 0.0  # CPU time spent in the worker

    def run(self, inline: bool = False) -> None:
        """Set `result`. With `inline` it may raise Costly."""
        if self.kind is EvaluationKind.SCHEMA_PROBLEM:
            self.result = schema_problem(self.text, inline)
            return
        assert self.delivery is not None, "the other kinds are about an event"
        compiled = schema(self.text) if self.kind is EvaluationKind.SCHEMA else condition(self.text)
        if isinstance(compiled, ConditionFailed):
            self.result = compiled
        elif self.kind is EvaluationKind.CLAUSES and isinstance(compiled, Condition):
            self.result = compiled.clauses(self.delivery, inline)
        else:
            self.result = compiled.decide(self.delivery, inline)
