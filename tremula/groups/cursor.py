"""A member's progress in one partition: how deliveries and acks become checkpoints.

A checkpoint is the request with which a member of a consumer group commits its progress.

`OwnedPartition` builds the checkpoint row of a partition, for every kind of member. `Cursor` adds
the bookkeeping of a member that takes events one by one. Each event is

    open      received and not settled: the floor stays below it
    settled   acked or failed, but not yet in a checkpoint: the floor also stays below it
    sent      in the checkpoint that is in flight
    done      recorded by the cluster, below the floor or as a completion above it

A checkpoint's floor means that every event of the partition up to it is done. It is therefore the
last revision before the first event that is open, settled but not included, or not received.
Everything up to `reached` was received. After `forget`, `reached` may be lower than an open event.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from tremula.groups.steps import DEAD_LETTER_STEPS, operation_steps
from tremula.limits.events import CHECKPOINT_EFFECTS_MAX, CHECKPOINT_STEPS_MAX, COMPLETIONS_MAX

Operations = Sequence[Any]  # [[operation, [argument, ...]], ...] as `group.checkpoint` takes them

# Positions in `CheckpointRow.fields`.
ROW_FLOOR: Final = 2
ROW_DONE: Final = 3
ROW_RELEASE: Final = 4
ROW_DEAD: Final = 6


class Verdict(NamedTuple):
    """The outcome of an event that was not a plain ack."""

    operations: Operations | None = None  # effects, applied with the completion
    size_bytes: int = 0  # of the operations
    attempts: int = 0
    error: str | None = None  # it failed and becomes a dead letter
    failures: Sequence[Any] = ()  # the failed attempts, in the format of `failures.to_wire`
    traceparent: str | None = None  # of the attempt, for the events that its outcome causes

    @property
    def steps(self) -> int:
        """The estimated work of applying its operations or storing its dead letter."""
        if self.error is not None:
            return DEAD_LETTER_STEPS
        return sum(operation_steps(*operation) for operation in self.operations or ())


class CheckpointBudget:
    """The remaining capacity of one checkpoint."""

    __slots__ = ("bytes", "effects", "steps")

    def __init__(self, bytes_max: int, effects_max: int = CHECKPOINT_EFFECTS_MAX) -> None:
        """`effects_max` limits the events that have effects or have failed."""
        self.bytes = bytes_max
        self.effects = effects_max
        self.steps = CHECKPOINT_STEPS_MAX

    def try_charge(self, verdict: Verdict) -> bool:
        """Charge for `verdict`, or return False if it does not fit."""
        size = verdict.size_bytes + len(verdict.error or "")
        units = verdict.operations is not None or verdict.error is not None
        steps = verdict.steps
        # a first one always fits
        is_too_much = steps > self.steps and self.steps < CHECKPOINT_STEPS_MAX
        if size > self.bytes or units > self.effects or is_too_much:
            return False
        self.steps = max(self.steps - steps, 0)
        self.bytes -= size
        self.effects -= units
        return True


class CheckpointRow(NamedTuple):
    """One partition in a checkpoint, and what it settles."""

    fields: list[Any]  # [partition, token, floor, done, release, completed_count, dead]
    effects: list[list[Any]]  # [partition, revision, operations]
    revisions: dict[int, Verdict | None]  # the events that it completes


def _above(floor: int, revisions: Iterable[int]) -> list[int]:
    """Return the revisions above `floor`, in order. Hot path."""
    ordered = sorted(revisions)
    return ordered[bisect_right(ordered, floor) :]


class OwnedPartition:
    """A partition that a member owns under `token`, and its recorded progress."""

    __slots__ = ("completed_above", "floor", "number", "releasing", "token")

    def __init__(self, number: int, token: int, floor: int, completed: Iterable[int]) -> None:
        self.number = number
        self.token = token
        self.floor = floor  # as far as this member knows; the cluster's may be higher
        self.completed_above = dict.fromkeys(completed)  # completed above the floor
        self.releasing = False  # another member waits for it

    def floor_below(self, reached: int, waiting: Iterable[int]) -> int:
        """Return the floor if everything up to `reached` is done except `waiting`.

        `reached` always bounds it, because dropped events may precede open ones.
        """
        floor = min(min(waiting, default=reached + 1) - 1, reached)
        assert floor >= self.floor, "a floor never goes back"
        return floor

    def row(
        self,
        floor: int,
        included: Sequence[int],
        dead: list[Any],
        *,
        is_all: bool,
        floors_due: bool,
    ) -> list[Any] | None:
        """Return the checkpoint row that completes `included`, or None if none is necessary.

        `is_all` means that nothing else is in flight, so a releasing partition is released.
        """
        release = self.releasing and is_all
        if not included and not release and not (floors_due and floor > self.floor):
            return None
        done = _above(floor, included)
        completed = len(included) - len(dead)
        return [self.number, self.token, floor, done, release, completed, dead]

    def record(self, floor: int, completed: Iterable[int]) -> None:
        """Record a floor and completions that the cluster has confirmed."""
        self.completed_above.update(dict.fromkeys(completed))
        if floor > self.floor:
            self.floor = floor
            self.completed_above = {
                revision: None for revision in self.completed_above if revision > floor
            }


class Cursor(OwnedPartition):
    """One partition of a consumer."""

    __slots__ = ("highest", "open", "reached", "sent", "settled")

    def __init__(self, number: int, token: int) -> None:
        super().__init__(number, token, 0, ())
        self.reached = 0  # every event up to here was received, settled or completed by others
        self.highest = 0  # the highest ever received; `reached` is lower after `forget`
        self.open: dict[int, None] = {}
        self.settled: dict[int, Verdict | None] = {}  # in the order of settling
        self.sent: CheckpointRow | None = None

    def receive(self, revision: int) -> bool:
        """Accept an event. Returns False if this member already has it. Hot path."""
        if revision > self.highest:
            self.highest = revision
        elif revision <= self.reached or self._has_seen(revision):
            return False
        self.open[revision] = None
        self.reached = revision
        return True

    def reach(self, revision: int) -> None:
        """Record that everything up to `revision` was received."""
        if revision > self.reached:
            self.reached = revision

    def settle(self, revision: int, verdict: Verdict | None = None) -> None:
        """Settle an open event. Without a verdict it is a plain ack. Hot path."""
        del self.open[revision]
        self.settled[revision] = verdict

    def forget(self, revisions: Iterable[int]) -> None:
        """Drop open events that were not delivered to the application, for the next reader."""
        for revision in revisions:
            del self.open[revision]
            self.reached = min(self.reached, revision - 1)

    def take(
        self, budget: CheckpointBudget, *, floors_due: bool = False, ahead: bool = True
    ) -> CheckpointRow | None:
        """Return this partition's checkpoint row, or None if none is necessary.

        The row is in flight until `on_confirmed` or `on_refused`. Without `ahead`, nothing above
        the floor is included.
        """
        assert self.sent is None, "one checkpoint at a time"
        included = self._fitting(budget)
        waiting = list(islice(self.settled, len(included), None))
        if self.open:
            waiting.append(min(self.open))
        floor = self.floor_below(self.reached, waiting)
        capacity = max(COMPLETIONS_MAX - len(self.completed_above), 0) if ahead else 0
        for revision in _above(floor, included)[capacity:]:
            del included[revision]  # The highest wait; the floor is below them anyway.
        dead: list[list[Any]] = []
        effects: list[list[Any]] = []
        for revision, verdict in included.items() if any(included.values()) else ():
            if verdict is not None and verdict.error is not None:
                dead_letter = [revision, verdict.attempts, verdict.error]
                dead.append([*dead_letter, verdict.failures] if verdict.failures else dead_letter)
            elif verdict is not None and verdict.operations is not None:
                effects.append([self.number, revision, verdict.operations])
        is_all = not self.open and len(included) == len(self.settled)
        fields = self.row(floor, list(included), dead, is_all=is_all, floors_due=floors_due)
        if fields is None:
            return None
        if len(included) == len(self.settled):
            self.settled = {}
        else:
            for revision in included:
                del self.settled[revision]
        self.sent = CheckpointRow(fields, effects, included)
        return self.sent

    def on_confirmed(self) -> None:
        """Record that the checkpoint in flight was applied."""
        row = self._end()
        self.record(row.fields[ROW_FLOOR], row.fields[ROW_DONE])

    def on_refused(self) -> None:
        """Requeue the events of a checkpoint that was not applied, in their order."""
        self.settled = {**self._end().revisions, **self.settled}

    def _has_seen(self, revision: int) -> bool:
        return (
            revision in self.open
            or revision in self.settled
            or revision in self.completed_above
            or (self.sent is not None and revision in self.sent.revisions)
        )

    def _end(self) -> CheckpointRow:
        row = self.sent
        assert row is not None, "no checkpoint is in flight"
        self.sent = None
        return row

    def _fitting(self, budget: CheckpointBudget) -> dict[int, Verdict | None]:
        """Return as many settled events as fit, earliest first."""
        if not any(self.settled.values()):  # plain acks always fit
            return dict(self.settled)
        included: dict[int, Verdict | None] = {}
        for revision, verdict in self.settled.items():
            if verdict is not None and not budget.try_charge(verdict):
                break
            included[revision] = verdict
        return included
