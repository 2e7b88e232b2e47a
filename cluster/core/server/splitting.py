"""Apply a request in parts after the cluster has rejected it as `too_costly`.

A *settle* and a *checkpoint* report the finished events of a consumer group, with a *unit* of
effects for each. The request's row names a `halve_` function, which returns the arguments of two
smaller requests, or nothing if it cannot. Halving repeats until the parts are accepted.

A client whose greeting has `splits_outcomes` splits a settle or a checkpoint itself. Any other
might repeat such a checkpoint forever, and lose the outcomes of a settle. Each event stays atomic
with its effects, but the request as a whole is not. The parts belong to no session: these
operations are safe to repeat.
"""

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from hooks.replicated.attempt_log import ROW_ITEMS
from pubsub.group_state.effect_unit import revision_of
from tremula.errors import PartlyApplied, TremulaError
from tremula.requests import Request
from tremula.runtime.tasks.callback_result import Done
from tremula.values.rejection import Rejection

Args = list[Any]


class SplitRequest:
    """Proposes the halves of a rejected request one after another, and joins their results."""

    def __init__(
        self, row: Request, args: Args, propose: Callable[[Args, Done], None], done: Done
    ) -> None:
        self._row = row
        self._propose = propose
        self._done = done
        self._parts = [args]  # a stack: the last one is in flight
        self._joined: Any = None  # the results so far: a list, or a count
        self._is_split = False

    def on_result(self, result: object) -> None:
        """Handle the result of the whole request, and then that of each part."""
        part = self._parts.pop()
        is_too_costly = isinstance(result, Rejection) and result.code == "too_costly"
        if is_too_costly and (halves := resolve_name(self._row.halve)(*part)):
            self._parts += reversed(halves)
            self._is_split = True
            return self._propose(self._parts[-1], self.on_result)
        if not self._is_split:
            return self._done(result)
        if isinstance(result, Rejection | TremulaError):
            # Even if this is the first part, an earlier attempt may have applied others.
            return self._done(PartlyApplied(result.code, "it was split because of its cost"))
        if result is not None:  # otherwise the request has timed out
            self._joined = result if self._joined is None else self._joined + result
            if self._parts:
                return self._propose(self._parts[-1], self.on_result)
        return self._done(self._joined)


def halve_dead_letters(group: str, revisions: Args, *force: Any) -> list[Args]:
    """Split a request about dead letters, and keep their order."""
    half = len(revisions) // 2
    return [[group, revisions[:half], *force], [group, revisions[half:], *force]]


def halve_settle(group: str, member: str, items: Args, effects: Args) -> list[Args]:
    """Split a settle. Each event stays with its unit, which is `[revision, operations]`."""
    if len(items) < 2:
        return []
    halves = []
    for half in (items[: len(items) // 2], items[len(items) // 2 :]):
        ended = {revision for revision, _, verdict, _ in half if verdict != "extend"}
        halves.append([group, member, half, [unit for unit in effects if unit[0] in ended]])
    return halves


def halve_checkpoint(
    group: str,
    member: str,
    rows: Args,
    effects: Args,
    *of_hooks: Args | None,
) -> list[Args]:
    """Split a checkpoint. The effects keep their order, and the events of a batch stay together.

    A unit is `[partition, revision, operations, other revisions of its batch?]`. A row reports one
    partition: all events up to `floor`, and those in `done`, are finished. It ends with lists of
    outcomes, such as dead letters, whose items begin with a revision.
    """
    if any(of_hooks):  # the second half would depend on the result of the first
        return []
    if any(len(row) > ROW_ITEMS for row in rows):  # a handler's further items are not validated
        return []
    # Group the revisions that must stay together, and assign the later groups to the second half.
    batches = {
        revision: [revision, *(rest[0] if rest else ())] for _, revision, _, *rest in effects
    }
    partition_of = {
        each: partition for partition, revision, *_ in effects for each in batches[revision]
    }
    for partition, _token, _floor, _done, _release, _count, *lists in rows:
        for revision, *_ in (each for listed in lists for each in listed):
            if revision not in partition_of:
                batches[revision], partition_of[revision] = [revision], partition
    if len(batches) < 2:
        return []
    later = {each for batch in [*batches.values()][len(batches) // 2 :] for each in batch}
    first_rows: Args = []
    second_rows: Args = []
    first_units = [unit for unit in effects if revision_of(unit) not in later]
    second_units = [unit for unit in effects if revision_of(unit) in later]
    # A partition with events in the second half needs a row in both requests.
    by_partition: dict[int, list[int]] = {}
    for revision, partition in partition_of.items():
        by_partition.setdefault(partition, []).append(revision)
    for row in rows:
        partition, token, floor, done, release, count, *lists = row
        revisions = by_partition.get(partition, [])
        if not (waiting := later.intersection(revisions)):
            first_rows.append(row)
            continue
        # The floor must not pass an event whose outcome is in the second half.
        low = min(floor, max(0, min(waiting) - 1))
        above = [each for each in revisions if each > low and each not in later]
        counted = min(count, sum(number == partition for number, *_ in first_units))
        now = ([each for each in listed if each[0] not in later] for listed in lists)
        then = ([each for each in listed if each[0] in later] for listed in lists)
        first_rows.append([partition, token, low, above, False, counted, *now])
        second_rows.append([partition, token, floor, done, release, count - counted, *then])
    return [[group, member, first_rows, first_units], [group, member, second_rows, second_units]]
