"""What a program can start as a run or a child, and the queue and job name that this stands for."""

from collections.abc import Callable
from inspect import Parameter
from types import CodeType
from typing import Any, NamedTuple, Protocol

from tremula.jobs.definition import definition_of
from tremula.jobs.functions import Submittable
from tremula.jobs.options import split_target
from tremula.workflows.types import Workflow


class Definition(NamedTuple):
    """A workflow function, with the options of its decorator."""

    function: Callable[..., Any]
    queue: str
    parameter: Parameter | None  # that takes the input
    deadline_ms: int | None
    strict_replay: bool
    retry_after_cleanup: bool | None = None


class _PlainFunction(Protocol):
    """Any function but a `Workflow`, whose input a type checker would otherwise not check."""

    @property
    def __code__(self) -> CodeType: ...


Target = Callable[..., Any] | str
"""A function with `@workflow` or `@job`, or "QUEUE/NAME"."""

# The overloads of `start_workflow`, `run.child` and others tell these three apart, so that a type
# checker can verify the input and infer the result.
type TypedTarget[Input, Result] = (
    Workflow[Input, Result] | Submittable[[Input], Result] | Submittable[[], Result]
)
type TargetWithoutInput[Result] = Workflow[None, Result] | Submittable[[], Result]
UntypedTarget = _PlainFunction | str


def address_of(target: Target) -> tuple[str, str]:
    """Return the queue and the name of a target's jobs."""
    if isinstance(target, str):
        return split_target(target)
    if job := definition_of(target):
        return job.queue, job.name
    raise TypeError(f'expected a function with @workflow or @job, or "QUEUE/NAME": {target!r}')


def unique_key_of(target: Target, run_id: str) -> str:
    """Return the key that makes a run's job unique. Workflows of one queue have separate ids."""
    if not (isinstance(run_id, str) and run_id):
        raise TypeError(f"the id of a run must be a non-empty string, got {run_id!r}")
    return f"{address_of(target)[1]}/{run_id}"
