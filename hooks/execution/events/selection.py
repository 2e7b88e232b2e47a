"""Decide whether a handler gets an event that matches its pattern. This module does no I/O.

The checks, in order:

1. The event's key must be below a prefix that the handler may read.
2. A deploy must not have made the event obsolete (`former_events.py`).
3. A call or a timer must still fit the handler's definition (`guards.py`).
4. The handler's filter must match. A timer bypasses it. An excluded call fails instead of being
   skipped, because its caller waits for a result.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from hooks import routing
from hooks.attempts.metrics import HandlerMetrics
from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events import former_events, guards
from hooks.limits import HookLimits
from pubsub.group_state.former_patterns import FormerPattern
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind
from tremula.values.encoding import keep_tail

DecideFilter = Callable[[HandlerDefinition, Delivery], routing.Decision | None]
"""Evaluates a handler's filter. None means that there is no decision yet."""


class Selected(NamedTuple):
    """The result for one event."""

    is_wanted: bool
    failure: Failed | None = None  # the outcome that it gets instead of an attempt


_WANTED: Final = Selected(True)
_SKIPPED: Final = Selected(False)


class Selection:
    """Applies the grants, the former patterns and the filter of one handler."""

    def __init__(self, decide_filter: DecideFilter, limits: HookLimits) -> None:
        self.former: list[FormerPattern] = []
        self._decide_filter = decide_filter
        self._limits = limits

    def select(
        self,
        definition: HandlerDefinition,
        delivery: Delivery,
        guard: guards.Guard | None,
        metrics: HandlerMetrics,
    ) -> Selected | None:
        """Decide about an event, or return None if its filter has no result yet. Hot path."""
        # The cluster selects the events for a hook on keys, so only the filter is left to check.
        if definition.keys is not None:
            is_filtered = definition.filter is not None and delivery.is_change
            return self.apply_filter(definition, delivery, metrics) if is_filtered else _WANTED
        if definition.key_prefixes and not definition.covers_key(delivery.event.key):
            return _SKIPPED
        if self.former or (definition.functions and delivery.fact):
            has_function = definition.matches(delivery.topic) or guard is not None
            if former_events.is_passed_over(self.former, delivery, has_function):
                return _SKIPPED
            if not has_function:
                return Selected(True, former_events.without_function(delivery.topic))
        if guard is not None and (failure := guard.check_policy(definition, delivery.topic)):
            return Selected(True, failure)
        if definition.filter is None or (guard is not None and not guard.is_call):
            return _WANTED
        selected = self.apply_filter(definition, delivery, metrics)
        is_excluded_call = guard is not None and selected is _SKIPPED
        return Selected(True, guards.FILTERED) if is_excluded_call else selected

    def apply_filter(
        self, definition: HandlerDefinition, delivery: Delivery, metrics: HandlerMetrics
    ) -> Selected | None:
        """Like `select`, for the filter alone. An event on which it fails is wanted, and fails."""
        if (decision := self._decide_filter(definition, delivery)) is None:
            return None
        if decision.kind is not routing.RoutingVerdict.ERROR:
            metrics.filtered += not decision.matches
            return _WANTED if decision.matches else _SKIPPED
        metrics.filter_failures += 1
        error = keep_tail(f"filter: {decision.detail}", self._limits.error_bytes_max)
        return Selected(True, Failed(error, kind=FailureKind.FILTER, final=True))
