"""Check a job function before a worker routes jobs to it."""

from collections.abc import Callable
from typing import Any

from tremula.jobs.definition import JobDefinition, Policy, definition_of, is_job
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.loading.declarations import declares_job, unstacked


def checked_definition(function: Callable[..., Any]) -> JobDefinition:
    """Return a function's definition. Raises TypeError or ValueError if a worker cannot run it."""
    definition = definition_of(function)
    if definition is None:
        raise TypeError(f"{function!r} has neither @job nor @workflow")
    if problem := validate_function(function):
        raise TypeError(f"{definition.name} {problem}")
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
