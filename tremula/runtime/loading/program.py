"""The functions that a supervisor runs."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from tremula.jobs.definition import Policy
from tremula.runtime.api.hook_group import (
    GroupFunction,
)
from tremula.runtime.project import Decision, check_settings
from tremula.runtime.tasks.callables import is_async


class WorkerError(Exception):
    """The code cannot start."""


def check_project() -> None:
    """Raise WorkerError if one of the project's settings is invalid."""
    try:
        check_settings()
    except ValueError as error:
        raise WorkerError(str(error)) from None


class Handler(NamedTuple):
    """A function, and the attempts that it gets."""

    queue: str | None  # None if the hook service chooses the function, by its id
    names: str | None  # that id, or a name or pattern of jobs; None means all
    function: Callable[..., Any]
    policy: Policy
    declaration: object = None  # for the hook service, as msgpack values
    isolation: Decision | None = None  # of a job
    in_group: tuple[str, str] | None = None  # the name of its group, and its pattern

    @property
    def hook(self) -> str | None:
        """The id by which the hook service knows it."""
        return self.in_group[0] if self.in_group else self.names

    def describe(self) -> tuple[object, ...]:
        route = self.queue, self.names
        return *route, is_async(self.function), self.policy, self.declaration, self.in_group


def handlers_of_group(functions: Iterable[GroupFunction], declaration: object) -> list[Handler]:
    """Return a handler for each function, so that each has its own kind of call and its loop."""
    return [
        Handler(
            None, each.id, each.function, Policy(), declaration, in_group=(each.group, each.pattern)
        )
        for each in functions
    ]
