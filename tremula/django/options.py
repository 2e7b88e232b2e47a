"""Job options for Django's tasks: `@job_options(...)` and `with_options(task, ...)`.

Other backends ignore them. `enqueue_on_commit` works with any backend.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from inspect import signature
from typing import Any, Unpack, cast

from django.conf import settings
from django.db import transaction

from tremula.django.framework import TASK_TYPES, base
from tremula.jobs.options import JobOptions, check_default_options, merge_job_options
from tremula.jobs.periodic import NO_SCHEDULES, Schedule, Schedules, encode_schedules
from tremula.runtime.api.decorators import exception_classes


@dataclass(frozen=True, kw_only=True)
class _TaskWithOptions(base.Task):
    job_options: Mapping[str, Any] = field(compare=False)
    retry_on: tuple[type[BaseException], ...] | None = field(compare=False)
    schedules: str = field(compare=False)  # as in `Policy`


@dataclass(frozen=True, kw_only=True)
class TaskContext(base.TaskContext):
    """The context of a task with `takes_context=True`."""

    job: Any  # a tremula.JobContext, as for `context.job.progress(50)`


def job_options[T](
    *,
    retry_on: Iterable[type[BaseException]] | None = None,
    schedule: Schedules | None = None,
    **options: Unpack[JobOptions],
) -> Callable[[T], T]:
    """Set the default options of a task. Put this decorator above `@task`.

    With `retry_on`, only exceptions of these classes are retried, by default for five attempts.
    `schedule` makes the task periodic: a cron expression, an interval, a `Schedule` or a list.
    """
    check_default_options({name: options.get(name) for name in JobOptions.__optional_keys__})
    classes = None if retry_on is None else exception_classes(retry_on)

    def decorate(task: Any) -> Any:
        task = with_options(task, **options)
        if schedule is not None:
            zone = settings.TIME_ZONE or "UTC"
            schedules = encode_schedules(schedule, partial(_scheduled_payload, task), zone)
            task = replace(task, schedules=schedules)
        return task if classes is None else replace(task, retry_on=classes)

    return decorate


def _scheduled_payload(task: Any, schedule: Schedule) -> dict[str, Any]:
    """Raises TypeError if the task cannot take the schedule's arguments."""
    context = [None] if task.takes_context else []
    signature(task.func, follow_wrapped=False).bind(*context, *schedule.args, **schedule.kwargs)
    return {
        "args": base.normalize_json(schedule.args),
        "kwargs": base.normalize_json(schedule.kwargs),
        "priority": int(task.priority),
        "periodic": True,
    }


def with_options[T](task: T, /, **options: Unpack[JobOptions]) -> T:
    """Return a copy of a task with more options: `with_options(send, tenant="acme").enqueue()`."""
    if not isinstance(task, TASK_TYPES):
        raise TypeError(f"expected a task, got {task!r}: put @job_options above @task")
    if unknown := options.keys() - JobOptions.__optional_keys__:
        raise TypeError(f'a job has no option "{min(unknown)}"')
    if "priority" in options:
        raise TypeError("set the priority with @task(priority=...) or task.using(priority=...)")
    copied = {each.name: getattr(task, each.name) for each in fields(base.Task)}
    merged = merge_job_options(options_of(task), options)
    check_default_options(merged)
    return cast(
        T,
        _TaskWithOptions(
            **copied, job_options=merged, retry_on=retry_on_of(task), schedules=schedules_of(task)
        ),
    )


def enqueue_on_commit(task: Any, /, *args: object, **kwargs: object) -> None:
    """Enqueue a task once the default database commits, or now if it is not in a transaction.

    The arguments are copied now, and raise before the commit if they are too large or not JSON.
    """
    backend = task.get_backend()
    if hasattr(backend, "validate_call") and transaction.get_connection().in_atomic_block:
        backend.validate_call(task, args, kwargs)
    enqueue = partial(task.enqueue, *base.normalize_json(args), **base.normalize_json(kwargs))
    transaction.on_commit(enqueue)


def options_of(task: object) -> Mapping[str, Any]:
    return task.job_options if isinstance(task, _TaskWithOptions) else {}


def retry_on_of(task: object) -> tuple[type[BaseException], ...] | None:
    return task.retry_on if isinstance(task, _TaskWithOptions) else None


def schedules_of(task: object) -> str:
    return task.schedules if isinstance(task, _TaskWithOptions) else NO_SCHEDULES
