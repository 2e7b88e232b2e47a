"""The functions that a test runs in its own process: jobs, workflows and Django tasks."""

from importlib import import_module
from typing import Any

from tremula.runtime.loading.routes import checked_definition, policy_of
from tremula.testing.runnable import Runnable


def as_runnable(target: Any, queue: str | None = None, *, is_inline: bool = False) -> Runnable:
    """`queue` overrides the one that the target declares. Raises TypeError or ValueError.

    With `is_inline`, a sync Django task keeps the connection that has the test's transaction.
    """
    if not is_django_task(target):
        definition = checked_definition(target)
        policy = policy_of(target)  # a worker does not start with an invalid option
        return Runnable(queue or definition.queue, definition.name, target, policy)
    adapter = import_module("tremula.django.runnable")  # Django is optional
    runnable: Runnable = adapter.runnable_task(target, queue, is_inline=is_inline)
    return runnable


def is_django_task(target: object) -> bool:
    return hasattr(target, "get_backend") and hasattr(target, "module_path")
