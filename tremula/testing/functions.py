"""The functions that a test runs in its own process: jobs, workflows and Django tasks."""

from collections.abc import Callable
from typing import Any, NamedTuple

from tremula.jobs.definition import encode_defaults
from tremula.runtime.loading.routes import checked_definition, policy_of


class Runnable(NamedTuple):
    """A job function, and the jobs that it handles."""

    queue: str
    name: str  # or a pattern of names
    function: Callable[..., Any]
    defaults: str  # see `Policy`


def as_runnable(target: Any, queue: str | None = None) -> Runnable:
    """`queue` overrides the one that the target declares. Raises TypeError or ValueError."""
    if not is_django_task(target):
        definition = checked_definition(target)
        policy = policy_of(target)  # a worker does not start with an invalid option
        return Runnable(queue or definition.queue, definition.name, target, policy.defaults)
    from tremula.django.worker import Worker  # Django is optional

    worker = Worker("test", target.get_backend(), queue or target.queue_name, ())
    defaults = encode_defaults(target.get_backend().defaults_of(target))
    return Runnable(worker.job_queue, target.module_path, worker.run_task, defaults)


def is_django_task(target: object) -> bool:
    return hasattr(target, "get_backend") and hasattr(target, "module_path")
