"""Find the operations inside a batch, a transaction or an acknowledgement.

The column `nests` of the request table says where a request has them. Parts of a wrong shape are
skipped here: the state machine rejects them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import starmap
from typing import Any, Final

from cluster.etcd import items as etcd_items
from pubsub.group_state.effect_unit import operations_of
from tremula.requests import Request

Call = tuple[Any, Any]
"""The name and the arguments of an operation, as the client sent them."""


def contents(row: Request, args: list[Any]) -> Iterable[Call]:
    """Return the operations directly inside a request."""
    return _CONTENTS[row.nests](args) if row.nests else ()


def _lists(values: Iterable[Any]) -> Iterator[list[Any]]:
    """Yield the non-empty lists inside the lists among `values`."""
    for value in values:
        if type(value) is list:
            yield from (item for item in value if type(item) is list and item)


def _effects(args: list[Any]) -> Iterable[Call]:
    for unit in _lists(args[3:4]):
        try:
            operations = operations_of(unit)
        except IndexError:
            continue
        yield from ((each[0], each[-1]) for each in _lists([operations]))


_CONTENTS: Final[dict[str, Callable[[list[Any]], Iterable[Call]]]] = {
    "items": lambda args: ((item[0], item[1:]) for item in _lists(args[:1])),
    "branches": lambda args: ((item[0], item[1:]) for item in _lists(args[1:3])),
    "etcd": lambda args: starmap(etcd_items.as_native, etcd_items.parts(args)),
    "events": lambda args: (("publish", item) for item in _lists(args[:1])),
    "effects": _effects,
    "schedule": lambda args: ((each[0], each[-1]) for each in _lists(args[2:3])),
    "request": lambda args: [(args[1], args[2])] if len(args) > 2 else [],
}
