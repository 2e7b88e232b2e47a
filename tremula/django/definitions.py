"""What a worker registers: its tasks' schedules, and options for jobs submitted by name."""

import sys
from collections.abc import Collection, Iterator
from inspect import iscoroutinefunction
from types import ModuleType
from typing import Any

from tremula.django import overrides
from tremula.django.backend import TremulaBackend
from tremula.django.framework import TASK_TYPES
from tremula.django.loading import is_allowed
from tremula.django.options import schedules_of
from tremula.events.topics import validate_topic
from tremula.jobs.definition import Policy, encode_defaults


def task_policies(
    backend: TremulaBackend, queue: str, allowed: Collection[str]
) -> dict[str | None, Policy]:
    """Return the policy of each imported task that may run in a queue, by its job's name."""
    policies: dict[str | None, Policy] = {}
    for task in sorted(imported_tasks(), key=lambda task: task.module_path):
        path = task.module_path
        runs_here = path in allowed or overrides.is_declared_for(task, backend.alias, queue)
        if runs_here and is_allowed(path, allowed) and validate_topic(path) is None:
            policies[path] = task_policy(task, backend, queue)
    return policies


def async_task_names() -> frozenset[str]:
    """Return the job names of the imported tasks that are async."""
    tasks = imported_tasks()
    return frozenset(task.module_path for task in tasks if iscoroutinefunction(task.func))


def task_policy(task: Any, backend: TremulaBackend, queue: str) -> Policy:
    """A task may run in many queues, but has its schedules only in its own."""
    policy = Policy(defaults=encode_defaults(backend.defaults_of(task)))
    is_own_queue = (task.backend, task.queue_name) == (backend.alias, queue)
    return policy._replace(schedules=schedules_of(task)) if is_own_queue else policy


def imported_tasks() -> Iterator[Any]:
    """Avoid `isinstance` and `vars`, which would evaluate lazy objects and modules."""
    for module_name, module in list(sys.modules.items()):
        if type(module) is ModuleType:
            for name, value in list(module.__dict__.items()):
                is_task = issubclass(type(value), TASK_TYPES)
                if is_task and value.module_path == f"{module_name}.{name}":
                    yield value
