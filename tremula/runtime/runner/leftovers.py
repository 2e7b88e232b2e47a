"""Detect code that may run on after an async job was cancelled.

The job may have started tasks, threads or processes that its cancellation did not reach, and that
would overlap with its next attempt. The runner (the process that ran it) reports such leftovers,
and the supervisor then ends the attempt only after that process has exited.
"""

import os
import sys
import threading
import traceback
from collections.abc import Collection
from functools import cache
from typing import Any, Final

from tremula import private_names
from tremula.private_names import of_trio
from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.logs import CURRENT
from tremula.runtime.interpreter.modules import is_user_file
from tremula.runtime.processes.process_tree import ProcessTree

_POOL_CALLS: Final = (private_names.executor_call(), of_trio.pool_call())

_jobs_of_tasks: Final[dict[Any, HookContext]] = {}  # the asyncio tasks that have not ended


@cache
def track_asyncio_tasks() -> None:
    """Record which job starts each task. Unlike trio's, they can outlive it."""
    import asyncio  # slow to import

    from tremula.runtime.tasks.asyncio_thread import asyncio_loop

    previous = asyncio_loop().get_task_factory()

    def create(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if previous is None:
            task: Any = asyncio.Task(coroutine, loop=loop, **options)
        else:
            task = previous(loop, coroutine, **options)
        if (job := CURRENT.get()) is not None:
            _jobs_of_tasks[task] = job
            task.add_done_callback(_jobs_of_tasks.pop)
        return task

    asyncio_loop().set_task_factory(create)


def has_leftovers(job: HookContext, modules: Collection[str]) -> bool:
    """Return whether the job has a task, or this runner has any descendant or busy thread.

    The packages of `modules` count as the user's code, even if they are installed like libraries.
    """
    if any(owner is job and not task.done() for task, owner in _jobs_of_tasks.copy().items()):
        return True
    # The parent adopts this process's orphans, so the search starts there.
    keeper = os.getppid()
    tree = ProcessTree(lambda process: process.parent == keeper)
    return _has_busy_thread(modules) or any(each.pid != os.getpid() for each in tree.members())


def _has_busy_thread(modules: Collection[str]) -> bool:
    packages = set(map(_package_of, modules))
    frames = sys._current_frames()
    for thread in threading.enumerate():
        is_ours = thread is threading.main_thread() or thread.name.startswith("tremula")
        if is_ours or thread.ident not in frames:
            continue
        for frame, _ in traceback.walk_stack(frames[thread.ident]):
            code = frame.f_code
            if code.co_qualname in _POOL_CALLS or is_user_file(code.co_filename):
                return True
            if _package_of(frame.f_globals.get("__name__")) in packages:
                return True
    return False


def _package_of(module: object) -> str:
    return str(module).partition(".")[0]
