"""Evaluate the filters of handlers without blocking the event loop.

A filter is a user's expression, and may be slow. Cheap ones run on the event loop, within a *time
slice* that is renewed for each turn of the service's loop. One that raises `TooCostly` is sent to
the evaluation worker, a separate process. Its handler stops reading until the result is cached.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from hooks import routing
from hooks.conditions.condition import ConditionFailed
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.evaluator import Evaluator, TimeSlice
from hooks.conditions.variables import TooCostly
from hooks.configuration.definition import HandlerDefinition
from hooks.routing import Decision, RoutingVerdict
from tremula.runtime.api.delivery import Delivery

RESULTS_KEPT_MAX: Final = 4_096  # decisions that handlers will come back to; the oldest are dropped


class Filters:
    """Evaluates filters for the events that the hook service reads. It never makes the service
    wait: if there is no decision yet, the handler returns to the event later."""

    def __init__(self, evaluator: Evaluator, wake: Callable[[], None]) -> None:
        """`wake` makes the service take another turn."""
        self.waiting: set[str] = set()  # handlers that have an evaluation in the worker
        self.time_slice = TimeSlice()
        self._evaluator = evaluator
        self._wake = wake
        self._nursery: trio.Nursery | None = None
        self._results: dict[tuple[str, str | None, int], Decision] = {}

    def begin_turn(self, nursery: trio.Nursery) -> None:
        """Start a new time slice."""
        self._nursery = nursery
        self.time_slice.renew()

    def decide(self, definition: HandlerDefinition, delivery: Delivery) -> Decision | None:
        """Return the decision of a handler's filter, or None if there is none yet. Hot path."""
        if self._results and (found := self._results.pop(_key(definition, delivery), None)):
            return found
        if self.time_slice.left_s <= 0 or definition.name in self.waiting:
            return None
        started = self.time_slice.clock()
        try:
            return routing.decide_filter(definition, delivery, inline=True)
        except TooCostly:
            assert self._nursery is not None, "a turn has begun"
            self.waiting.add(definition.name)
            self._nursery.start_soon(self._evaluate, definition, delivery)
            return None
        finally:
            self.time_slice.left_s -= self.time_slice.clock() - started

    def decide_and_cache(
        self, definition: HandlerDefinition, delivery: Delivery
    ) -> Decision | None:
        """Like `decide`, for a caller that polls with the same event."""
        found = self.decide(definition, delivery)
        if found is not None:
            self._cache(definition, delivery, found)
        elif definition.name not in self.waiting:
            self._wake()  # the time slice is used up
        return found

    def _cache(self, definition: HandlerDefinition, delivery: Delivery, found: Decision) -> None:
        self._results[_key(definition, delivery)] = found
        if len(self._results) > RESULTS_KEPT_MAX:
            del self._results[next(iter(self._results))]

    async def _evaluate(self, definition: HandlerDefinition, delivery: Delivery) -> None:
        evaluation = Evaluation(EvaluationKind.CONDITION, str(definition.filter), delivery)
        await self._evaluator.evaluate(evaluation)
        self._cache(definition, delivery, routing.decision_of(definition, evaluation.result))
        self.waiting.remove(definition.name)
        self._wake()


def _key(definition: HandlerDefinition, delivery: Delivery) -> tuple[str, str | None, int]:
    return definition.name, definition.filter, delivery.revision


class Router:
    """Evaluates filters for requests that can wait: explain, wait and back-tests."""

    def __init__(self, evaluator: Evaluator) -> None:
        self._evaluator = evaluator
        self._time_slice = TimeSlice()

    async def decide(
        self, definition: HandlerDefinition, delivery: Delivery, publish_topics: Sequence[str]
    ) -> Decision:
        """Decide whether a handler gets an event: first by its topic, and then by the filter."""
        decision = routing.decide_topic(definition, delivery, publish_topics)
        if definition.filter is None or not decision.matches:
            return decision
        evaluation = Evaluation(EvaluationKind.CONDITION, definition.filter, delivery)
        await self._evaluate(evaluation)
        return routing.decision_of(definition, evaluation.result)

    async def clauses(
        self, definition: HandlerDefinition, delivery: Delivery, decision: Decision
    ) -> list[tuple[str, bool | str]]:
        """Return the result of each clause of a handler's filter, if the event got that far."""
        if definition.filter is None or decision.kind in (
            RoutingVerdict.PATTERN,
            RoutingVerdict.NOT_PUBLISHED,
        ):
            return []
        evaluation = Evaluation(EvaluationKind.CLAUSES, definition.filter, delivery)
        await self._evaluate(evaluation)
        return [] if isinstance(evaluation.result, ConditionFailed) else list(evaluation.result)

    async def _evaluate(self, evaluation: Evaluation) -> None:
        if self._time_slice.left_s <= 0:
            await self._time_slice.wait()
        started = self._time_slice.clock()
        try:
            evaluation.run(inline=True)
            return
        except TooCostly:
            pass  # repeated below, outside of the time slice
        finally:
            self._time_slice.left_s -= self._time_slice.clock() - started
        await self._evaluator.evaluate(evaluation)
