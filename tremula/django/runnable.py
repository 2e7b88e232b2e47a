"""Present a task to the clusters of `tremula.testing`, which load this only if they get one."""

from inspect import iscoroutinefunction
from typing import Any

from tremula.django.definitions import task_policy
from tremula.django.worker import Worker
from tremula.testing.runnable import Runnable


def runnable_task(task: Any, queue: str | None, *, is_inline: bool) -> Runnable:
    """Return a job function that runs a task, on `queue` or else on the task's own.

    With `is_inline`, a sync task keeps the connection that has the test's transaction.
    """
    backend = task.get_backend()
    is_async = iscoroutinefunction(task.func)
    is_inline = is_inline and not is_async
    worker = Worker("test", backend, queue or task.queue_name, (), is_inline=is_inline)
    policy = task_policy(task, backend, worker.queue)
    return Runnable(worker.job_queue, task.module_path, worker.run_task, policy, is_async)
