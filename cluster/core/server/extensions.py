"""The types with which features extend the client port. `Server` has the lists that hold them."""

from collections.abc import Callable, Container
from typing import Any, cast

import apsw

from cluster.core.access.rules import Grants
from tremula.limits.keys import SERIES_CALLS_MAX
from tremula.runtime.tasks.callback_result import Done

NameResolver = Callable[[apsw.Connection, str, list[Any], Grants | None], bool]
"""Rewrites the names in a request's arguments before it is authorized. It returns False if a name
is unknown, and is then called again once the node has caught up."""


class Components:
    """The objects that features keep for one node, by class."""

    def __init__(self) -> None:
        self._by_class: dict[type, object] = {}

    def add[T](self, component: T) -> T:
        self._by_class[type(component)] = component
        return component

    def __getitem__[T](self, cls: type[T]) -> T:
        return cast(T, self._by_class[cls])


class WriteGate:
    """Decides on the writes of clients before they are proposed. This base class allows all."""

    is_on = False  # otherwise, the client port bypasses the gate
    calls_max = SERIES_CALLS_MAX  # the most requests of a series that it takes as one
    redacted_requests: Container[str] = ()  # those whose refusal may quote stored data

    def submit(self, operation: bytes, done: Done) -> None:
        """Propose an operation, or refuse it."""
        raise NotImplementedError

    def submit_for_handler(self, operation: bytes, done: Done) -> None:
        """Like `submit`, for a handler or a job that runs on this node."""
        raise NotImplementedError

    def redact(
        self, name: str, args: list[Any], grants: Grants, done: Done, result: object
    ) -> None:
        """Pass the result of one of `redacted_requests` to `done`, as its caller may see it."""
        raise NotImplementedError

    async def check_member(self, name: str, address: str, actor: str, override: str | None) -> None:
        """Raise a DefiniteError if the member may not be added."""
