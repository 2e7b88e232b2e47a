"""Apply a node's limits to the outcome of an attempt."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from tremula.effects import Effect
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.calls.tracebacks import TRACEBACK_BYTES_MAX
from tremula.values.encoding import keep_tail


class OutcomeLimits(Protocol):
    """The keys of `[limits.hooks]` that concern one outcome."""

    @property
    def error_bytes_max(self) -> int: ...
    @property
    def effects_per_event_max(self) -> int: ...
    @property
    def effect_steps_max(self) -> int: ...
    @property
    def effects_bytes_max(self) -> int: ...


def within_limits(outcome: Outcome, limits: OutcomeLimits, *, is_job: bool = False) -> Outcome:
    """Fail an attempt with too many effects, and shorten a long error. Hot path."""
    if isinstance(outcome, Succeeded) and outcome.effects:
        try:
            _check_effects(outcome.effects, limits)
        except (TypeError, ValueError) as error:
            outcome = Failed(str(error), final=is_job)  # a retry would repeat the job's work
    if isinstance(outcome, Failed):
        return replace(
            outcome,
            error=keep_tail(outcome.error, limits.error_bytes_max),
            traceback=keep_tail(outcome.traceback, TRACEBACK_BYTES_MAX),
        )
    return outcome


def _check_effects(effects: Sequence[Effect], limits: OutcomeLimits) -> None:
    if len(effects) > limits.effects_per_event_max:
        raise ValueError(f"{len(effects)} effects; at most {limits.effects_per_event_max}")
    steps = size = 0
    for effect in effects:
        steps += effect.steps
        size += effect.size_bytes
    if steps > limits.effect_steps_max:
        raise ValueError(
            f"effects of {steps} steps; at most {limits.effect_steps_max}: return fewer operations,"
            " or raise [limits.hooks] effect_steps_max"
        )
    if size > limits.effects_bytes_max:
        raise ValueError(f"effects of {size} bytes; at most {limits.effects_bytes_max}")
