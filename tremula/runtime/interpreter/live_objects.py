"""Find the objects that the user's code holds, without importing their libraries."""

import gc
import sys
from itertools import chain, compress, tee
from typing import Any


def classes(*paths: str) -> tuple[type[Any], ...]:
    """Return those of the named classes whose modules are imported."""
    found = []
    for path in paths:
        module, _, name = path.rpartition(".")
        found.append(getattr(sys.modules.get(module), name, None))
    return tuple(each for each in found if isinstance(each, type))


def instances(*paths: str) -> list[Any]:
    """Return the instances of the named classes, except those that `gc.freeze` hides."""
    pending = list(classes(*paths))
    if not pending:
        return []
    wanted = set()
    while pending:
        kind = pending.pop()
        wanted.add(id(kind))
        pending += type.__subclasses__(kind)
    # One C call, so that no thread runs meanwhile: a tuple that it builds must have no other
    # reference. `isinstance` would evaluate lazy proxies.
    objects, copies = tee(chain.from_iterable(map(gc.get_objects, [None])))
    kinds = map(id, map(type, copies))
    return list(compress(objects, map(wanted.__contains__, kinds)))
