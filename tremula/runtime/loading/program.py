"""The functions that a supervisor runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from tremula.jobs.definition import Policy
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

    def describe(self) -> tuple[object, ...]:
        return self.queue, self.names, is_async(self.function), self.policy, self.declaration
