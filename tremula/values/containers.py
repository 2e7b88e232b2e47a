"""Walk nested lists and maps without recursion, to check their depth and their sizes."""

from collections.abc import Iterator
from typing import Any, Final

_CONTAINERS: Final = (list, tuple, dict)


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
