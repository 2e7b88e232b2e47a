"""The code that a supervisor runs: its functions, and how a process loads them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from tremula.jobs.definition import Policy
from tremula.runtime.tasks.callables import is_async

if TYPE_CHECKING:  # a node's processes import the client only if a handler uses it
    from tremula.client.environment import ConnectionSettings


class WorkerError(Exception):
    """The code cannot start."""


class Handler(NamedTuple):
    """A function, and the attempts that it gets."""

    queue: str | None  # None if the hook service chooses the function, by its id
    names: str | None  # that id, or a name or pattern of jobs; None means all
    function: Callable[..., Any]
    policy: Policy
    declaration: object = None  # for the hook service, as msgpack values

    def describe(self) -> tuple[object, ...]:
        return self.queue, self.names, is_async(self.function), self.policy, self.declaration


class Program(NamedTuple):
    """The code of a worker."""

    command: Sequence[str]  # starts a process that calls `take_role` with this program
    load: Callable[[], Sequence[Handler]]  # imports the code; the supervisor never calls it
    connection_of: Callable[[Any], ConnectionSettings]  # by queue, or None for the hooks
