"""Parse the arguments of a checkpoint, whose format `checkpoint.checkpoint` describes.

This reads no state: whether the member may commit them is decided in `checkpoint`.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from pubsub.apply import Apply
from pubsub.group_state.effect_unit import (
    is_traced,
    parse_operations,
)
from pubsub.group_state.group_tables import DeadLetter
from tremula.groups import failures
from tremula.groups.failures import REPORTED_SINCE
from tremula.limits.events import (
    CHECKPOINT_EFFECTS_MAX,
    EXECUTED_MAX,
    PARTITIONS_MAX,
    SKIPPED_MAX,
)
from tremula.values.arguments import are_counts, is_count, malformed
from tremula.values.rejection import Rejection

_LISTS: Final = (list, tuple)  # faster than a union


class Execution(NamedTuple):
    """A successful attempt, for a handler that reports its executions as system events."""

    revision: int  # for a batch, that of its newest event
    attempts: int
    duration_ms: int  # of the last attempt
    events: int  # more than one: a batch


class PartitionProgress(NamedTuple):
    """The progress of one partition in a checkpoint."""

    partition: int
    token: int
    floor: int
    done: dict[int, None]
    release: bool
    completed_count: int
    dead_letters: Sequence[DeadLetter] = ()
    skipped: Sequence[DeadLetter] = ()
    executed: Sequence[Execution] = ()

    def completes(self, revision: int) -> bool:
        return revision <= self.floor or revision in self.done

    def without(self, revisions: Collection[int]) -> PartitionProgress:
        """Return the progress that remains if some of its events are not completed."""
        dead_letters = [each for each in self.dead_letters if each.revision not in revisions]
        handled = len(revisions) - (len(self.dead_letters) - len(dead_letters))
        return self._replace(
            floor=min(self.floor, min(revisions) - 1),
            done={revision: None for revision in self.done if revision not in revisions},
            completed_count=max(0, self.completed_count - handled),
            dead_letters=dead_letters,
            skipped=[each for each in self.skipped if each.revision not in revisions],
            executed=[each for each in self.executed if each.revision not in revisions],
        )


class EventEffects(NamedTuple):
    """The effects of one event: operations that are applied atomically."""

    partition: int
    revision: int
    operations: Any  # from `parse_operations`
    revisions: tuple[int, ...]  # `revision`, and then the other events of its batch
    traceparent: str | None = None  # of the attempt


def parse_progress(apply: Apply, partitions: Any) -> dict[int, PartitionProgress] | Rejection:
    """Parse the partitions of a checkpoint, by number."""
    if not isinstance(partitions, _LISTS) or len(partitions) > PARTITIONS_MAX:
        return malformed(f"partitions: expected a list of at most {PARTITIONS_MAX} items")
    progress: dict[int, PartitionProgress] = {}
    for item in partitions:
        if not isinstance(item, _LISTS) or not 7 <= len(item) <= 9:
            return malformed(
                "a partition is [partition, token, floor, done, release, completed_count, dead]"
            )
        number, token, floor, done, release, completed_count, dead, *reports = item
        if not all(map(is_count, (number, token, floor, completed_count))):
            return malformed(
                "partition, token, floor and completed_count must be non-negative integers"
            )
        if number in progress:
            return malformed(f"partition {number} is listed twice")
        if not isinstance(done, _LISTS) or not are_counts(done):
            return malformed("done: expected a list of revisions")
        if type(release) is not bool:
            return malformed("release: expected true or false")
        parsed = PartitionProgress(
            number, token, floor, dict.fromkeys(done), release, completed_count
        )
        if dead != [] or reports:
            extended = _with_outcomes(apply, parsed, dead, *reports)
            if isinstance(extended, Rejection):
                return extended
            parsed = extended
        progress[number] = parsed
    if sum(len(item.skipped) for item in progress.values()) > SKIPPED_MAX:
        return Rejection("limit_exceeded", f"at most {SKIPPED_MAX} skipped events")
    reported = [each.revision for item in progress.values() for each in item.executed]
    if len(reported) > EXECUTED_MAX:
        return Rejection("limit_exceeded", f"at most {EXECUTED_MAX} executed events")
    if len(dict.fromkeys(reported)) < len(reported):
        return malformed("executed: an event may be listed only once")
    return progress


def _with_outcomes(
    apply: Apply, item: PartitionProgress, dead: Any, skipped: Any = (), executed: Any = ()
) -> PartitionProgress | Rejection:
    """Add the failed and the reported events to the progress of a partition."""
    letters = _parse_dead_letters(apply, dead)
    if letters is None:
        return malformed("dead: expected a list of [revision, attempts, error]")
    skipped_letters = _parse_dead_letters(apply, skipped)
    if skipped_letters is None:
        return malformed("skipped: expected a list of [revision, attempts, error]")
    if len(skipped_letters) > SKIPPED_MAX:
        return Rejection("limit_exceeded", f"at most {SKIPPED_MAX} skipped events")
    executions = _parse_executed(executed)
    if isinstance(executions, Rejection):
        return executions
    if not all(item.completes(letter.revision) for letter in letters):
        return malformed("dead: each event must also be completed by the checkpoint")
    if not all(item.completes(letter.revision) for letter in skipped_letters):
        return malformed("skipped: each event must also be completed by the checkpoint")
    skips = {letter.revision for letter in skipped_letters}
    if len(skips) < len(skipped_letters) or any(each.revision in skips for each in letters):
        return malformed("skipped: an event may be listed only once in dead and skipped")
    failed = skips | {letter.revision for letter in letters}
    if any(each.revision in failed or not item.completes(each.revision) for each in executions):
        return malformed("executed: each event must be completed, and neither dead nor skipped")
    return item._replace(dead_letters=letters, skipped=skipped_letters, executed=executions)


def _parse_executed(value: Any) -> list[Execution] | Rejection:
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


def _parse_dead_letters(apply: Apply, value: Any) -> list[DeadLetter] | None:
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


def parse_effects(
    apply: Apply, effects: Any, progress: dict[int, PartitionProgress]
) -> list[EventEffects] | Rejection:
    """Parse the effects of a checkpoint. Each must belong to an event that it completes."""
    if not isinstance(effects, _LISTS) or len(effects) > CHECKPOINT_EFFECTS_MAX:
        return malformed(f"effects: expected a list of at most {CHECKPOINT_EFFECTS_MAX} items")
    units: list[EventEffects] = []
    seen: dict[int, None] = {}
    for item in effects:
        if not isinstance(item, _LISTS) or not (len(item) in (3, 4) or is_traced(apply, item, 5)):
            return malformed("effects: expected a list of [partition, revision, operations]")
        number, revision, operations, *optional = item
        if not is_count(number) or not is_count(revision):
            return malformed("effects: partition and revision must be non-negative integers")
        revisions: tuple[int, ...] = (revision,)
        if optional:
            others = optional.pop(0)
            if not isinstance(others, _LISTS) or not are_counts(others):
                return malformed("effects: expected a list of revisions for the rest of a batch")
            revisions = (revision, *others)
        for each in revisions:
            # An effect without its completion would be applied again by the next owner.
            if number not in progress or not progress[number].completes(each):
                return malformed(f"effects: the checkpoint does not complete event {each}")
            if each in seen:
                return malformed(f"effects: event {each} is listed twice")
            seen[each] = None
        units.append(
            EventEffects(number, revision, parse_operations(operations), revisions, *optional)
        )
    failed = [each for item in progress.values() for each in (*item.dead_letters, *item.skipped)]
    if any(letter.revision in seen for letter in failed):
        return malformed("effects: a dead or skipped event cannot have effects")
    return units
