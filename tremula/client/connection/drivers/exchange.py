"""The requests that one caller of an engine waits for. Hot path."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from tremula.client.connection.call import ClientCall
from tremula.client.connection.dispatcher import Dispatcher

Request = tuple[str, list[Any], int | None, list[Any] | None, tuple[int, int] | None]
"""The name, args, timeout_ms, trace and identity for `Dispatcher.start`."""

_PENDING: Final = object()


class Exchange:
    """Collects results. A subclass wakes its kind of caller."""

    __slots__ = ("_calls", "_requests", "missing", "results")

    def __init__(self, requests: Sequence[Request]) -> None:
        self.missing = len(requests)
        self.results: list[Any] = [_PENDING] * self.missing
        self._requests = requests
        self._calls: dict[int, ClientCall] = {}  # the unfinished ones, by position

    def start(self, dispatcher: Dispatcher) -> None:
        """Start the requests, which may finish immediately."""
        for position, (name, args, timeout_ms, trace, identity) in enumerate(self._requests):
            done = partial(self._finish, position)
            self._calls[position] = dispatcher.start(name, args, done, timeout_ms, trace, identity)

    def unfinished(self) -> list[ClientCall]:
        """Return the calls that have started and have no result."""
        return [call for at, call in self._calls.items() if self.results[at] is _PENDING]

    def recount(self) -> None:
        """Complete a `_finish` that was interrupted."""
        self.missing = sum(result is _PENDING for result in self.results)
        if not self.missing:
            self.wake()

    def wake(self) -> None:
        """Resume the caller, if it still waits."""
        raise NotImplementedError

    def _finish(self, position: int, result: Any) -> None:
        self.results[position] = result
        self._calls.pop(position, None)  # which leaves no cycle for the garbage collector
        self.missing -= 1
        if not self.missing:
            self.wake()
