"""Find the operations inside a batch, a transaction or an acknowledgement.

Quotas and estimates of size and cost must see every write that a request contains. The column
`nests` of the request table names the layout of the request's arguments:

- `items`, a batch: `[[[name, *args], ...]]`.
- `branches`, a transaction: `[compares, items on success, items on failure]`.
- `events`, a batch of publishes: `[[args, ...]]`.
- `effects`, an acknowledgement: its fourth argument is a list of *units*. A unit holds the
  operations that a handler returned for one event, each as `[name, args]`.
- `request`, a wrapper: `[reason, name, args]`.

Parts of a wrong shape are skipped here: the state machine rejects them.

`_NESTINGS` has a `Nesting` for each layout. Its first function yields `(name, args)` for each inner
operation. `applied` takes the arguments and the result, and returns the arguments without the
operations that did not run. `is_atomic` says that a savepoint can undo the whole request.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from cluster.core.machine.plugins import Nesting, OperationCall, plugins
from pubsub.group_state.effect_unit import operations_of, revision_of
from tremula.requests import Request
from tremula.values.read_sets import RETRIED

EFFECTS: Final = 3  # the position of the units in the arguments of an acknowledgement


def nesting_of(row: Request) -> Nesting:
    return _NESTINGS.get(row.nests) or plugins().nestings[row.nests]


def contents(row: Request, args: list[Any]) -> Iterable[OperationCall]:
    """Return the operations directly inside a request."""
    return nesting_of(row).contents(args) if row.nests else ()


class Unapplied(list[Any]):
    """The result of a request that has succeeded without its effects, so no quota pays for it."""


def inner_lists(values: Iterable[Any]) -> Iterator[list[Any]]:
    """Yield the non-empty lists inside the lists among `values`."""
    for value in values:
        if type(value) is list:
            yield from (item for item in value if type(item) is list and item)


def _effects(args: list[Any]) -> Iterable[OperationCall]:
    for unit in inner_lists(args[EFFECTS : EFFECTS + 1]):
        try:
            operations = operations_of(unit)
        except IndexError:
            continue
        yield from ((each[0], each[-1]) for each in inner_lists([operations]))


def _without_conflicts(args: list[Any], result: Any) -> list[Any]:
    """Leave out the effects of the events that run again, so that a quota pays for them once."""
    rows = (row for row in inner_lists([result]) if len(row) > 2)
    undone = {
        revision
        for *_, revision, code, _detail in rows
        if code in RETRIED and type(revision) is int
    }
    if not undone:
        return args
    applied = [unit for unit in args[EFFECTS] if revision_of(unit) not in undone]
    return [*args[:EFFECTS], applied, *args[EFFECTS + 1 :]]


def _items(lists: list[Any]) -> Iterable[OperationCall]:
    return ((item[0], item[1:]) for item in inner_lists(lists))


def _events(args: list[Any]) -> Iterable[OperationCall]:
    return (("publish", item) for item in inner_lists(args[:1]))


_NESTINGS: Final = {
    "": Nesting(lambda args: ()),
    "items": Nesting(lambda args: _items(args[:1]), is_atomic=True),
    "branches": Nesting(
        lambda args: _items(args[1:3]),
        is_atomic=True,
        # The result of a transaction starts with whether its compares succeeded.
        applied=lambda args, result: [[], *(args[1:2] if result[0] else args[2:3])],
    ),
    "events": Nesting(_events, is_atomic=True),
    "effects": Nesting(_effects, applied=_without_conflicts),
    "request": Nesting(lambda args: [(args[1], args[2])] if len(args) > 2 else []),
}
