"""Parse the failed and the executed events that a checkpoint lists for a partition."""

from typing import Any, Final, NamedTuple

from pubsub.apply import Apply
from pubsub.group_state.group_tables import DeadLetter
from tremula.groups import failures
from tremula.groups.failures import REPORTED_SINCE
from tremula.limits.events import EXECUTED_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_LISTS: Final = (list, tuple)  # faster than a union


class Execution(NamedTuple):
    """A successful attempt, for a handler that reports its executions as system events."""

    revision: int  # for a batch, that of its newest event
    attempts: int
    duration_ms: int  # of the last attempt
    events: int  # more than one: a batch


def parse_executed(value: Any) -> list[Execution] | Rejection:
    """Parse the successful attempts of one partition."""
    if not isinstance(value, _LISTS):
        return malformed("executed: expected a list")
    if len(value) > EXECUTED_MAX:
        return Rejection("limit_exceeded", f"at most {EXECUTED_MAX} executed events")
    for each in value:
        if not (
            isinstance(each, _LISTS) and len(each) == 4 and all(map(is_count, each)) and each[3] > 0
        ):
            return malformed("executed: expected [revision, attempts, duration_ms, events]")
    return [Execution(*each) for each in value]


def parse_dead_letters(apply: Apply, value: Any) -> list[DeadLetter] | None:
    """Parse a list of failed events. Returns None if it is malformed."""
    if not isinstance(value, _LISTS):
        return None
    letters: list[DeadLetter] = []
    fields_max = 4 if apply.version >= REPORTED_SINCE else 3
    for each in value:
        if not (isinstance(each, _LISTS) and 3 <= len(each) <= fields_max):
            return None
        revision, attempts, error, *optional = each
        if not (is_count(revision) and is_count(attempts) and isinstance(error, str)):
            return None
        reported = failures.parse(optional[0], apply.wall_ms) if optional else ()
        if reported is None:
            return None
        letters.append(DeadLetter(revision, attempts, error, reported))
    return letters
