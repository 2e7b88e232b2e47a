"""The awaitables that the methods of a run return."""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from tremula.runtime.api.exceptions import GiveUp

type Pending[T] = Coroutine[Any, Any, T]


class PendingCall[T](Coroutine[Any, Any, T]):
    """A coroutine that reports when it is used, to distinguish a missing `await` from a task
    that was cancelled before its start."""

    def __init__(self, coroutine: Pending[T], on_used: Callable[[], object]) -> None:
        self._coroutine = coroutine
        self._on_used = on_used

    def __await__(self) -> Generator[Any, None, T]:
        self._on_used()
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        self._on_used()
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._on_used()
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


class PendingCondition(PendingCall[bool]):
    """The result of `run.patched`, which would always be true without `await`."""

    def __bool__(self) -> bool:
        self.close()
        raise GiveUp("put await before run.patched")
