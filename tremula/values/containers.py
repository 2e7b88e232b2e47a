"""Walk nested lists and maps without recursion, to check their depth and their sizes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

_CONTAINERS: Final = (list, tuple, dict)
_JSON_DEPTH_MAX: Final = 1_000


def containers_by_depth(value: object) -> Iterator[list[Any]]:
    """Yield the lists, tuples and dicts in `value`, one level at a time from the outside in."""
    level: list[Any] = [value] if isinstance(value, _CONTAINERS) else []
    while level:
        yield level
        level = [
            item
            for container in level
            for item in (container.values() if isinstance(container, dict) else container)
            if isinstance(item, _CONTAINERS)
        ]


def check_json_depth(value: object, text: str) -> None:
    """Raise RecursionError if a value, whose JSON is `text`, is nested too deeply.

    The limit of Python's parser depends on the size of the stack, so machines would disagree.
    """
    may_be_deep = text.count("[") + text.count("{") > _JSON_DEPTH_MAX
    if may_be_deep and any(islice(containers_by_depth(value), _JSON_DEPTH_MAX, None)):
        raise RecursionError(f"it is nested more than {_JSON_DEPTH_MAX:,} levels deep")
