"""The form in which the test clusters run a job, a workflow or a Django task."""

from collections.abc import Callable
from typing import Any, NamedTuple

from tremula.jobs.definition import Policy


class Runnable(NamedTuple):
    """A job function, and the jobs that it handles."""

    queue: str
    name: str  # or a pattern of names
    function: Callable[..., Any]
    policy: Policy
    is_async_task: bool = False  # `function` is sync, but runs an async Django task
