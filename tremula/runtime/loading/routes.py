"""Find the function for a job by its name."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from tremula.events.topics import compiled, did_you_mean
from tremula.jobs.definition import JobDefinition, Policy, definition_of, is_job
from tremula.runtime.api.decorators import MARK, JobSettings, validate_function
from tremula.runtime.loading.declarations import declares_job, unstacked

T = TypeVar("T")


class Routes(Generic[T]):
    """Values by a job's name, by a pattern of names, or by None for all other names."""

    def __init__(self, routes: Iterable[tuple[str | None, T]]) -> None:
        """Raises ValueError if a name occurs twice."""
        self._by_name: dict[str | None, T] = {}
        for name, value in routes:
            if name in self._by_name:
                raise ValueError(f'two functions handle the job "{name}": give one another `name`')
            self._by_name[name] = value
        self._patterns = [(compiled(name), value) for name, value in self._by_name.items() if name]

    def find(self, name: str) -> T | None:
        """Hot path."""
        if name in self._by_name:
            return self._by_name[name]
        for pattern, value in self._patterns:
            if pattern.matches(name):
                return value
        return self._by_name.get(None)


def checked_definition(function: Callable[..., Any]) -> JobDefinition:
    """Return a function's definition. Raises TypeError or ValueError if a worker cannot run it."""
    definition = definition_of(function)
    if definition is None:
        raise TypeError(f"{function!r} has neither @job nor @workflow")
    if problem := validate_function(function):
        raise TypeError(f"{definition.name} {problem}")
    known = [*JobSettings.__annotations__, "queue", "job", "retry_on"]
    for option in getattr(function, MARK).options:
        if option not in known:
            hint = did_you_mean(option, known)
            raise TypeError(f'{definition.name}: there is no option "{option}"{hint}')
    return definition


def stacked_jobs(function: Callable[..., Any]) -> dict[str, Callable[..., Any]]:
    """Return a function for each job name that its decorators declare. Raises as above."""
    declared = list(filter(declares_job, unstacked(function))) if is_job(function) else []
    return {checked_definition(each).name: each for each in reversed(declared or [function])}


def policy_of(function: Callable[..., Any]) -> Policy:
    """Return a function's policy. Raises ValueError for an invalid option."""
    definition = definition_of(function)
    if definition is None:
        return Policy()
    try:
        return definition.policy
    except (TypeError, ValueError) as error:
        raise ValueError(f"{definition.name}: {error}") from None
