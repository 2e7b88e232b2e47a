"""Share code between async and sync functions."""

from collections.abc import Coroutine
from typing import Any


def finish[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks instead of yielding."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking runtime has no event loop")
