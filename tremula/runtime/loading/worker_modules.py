"""Import the modules of `tremula-worker`, and select their functions."""

import sys
from collections.abc import Sequence
from os.path import normpath
from pathlib import Path
from types import ModuleType

from tremula.limits.events import JOB_TIMEOUT_MS
from tremula.runtime.loading.declarations import declares_job, marked
from tremula.runtime.loading.program import Handler, WorkerError, check_project
from tremula.runtime.loading.routes import checked_definition, policy_of
from tremula.runtime.loading.saved_imports import source_exists, working_folder
from tremula.runtime.loading.worker_hooks import find_hooks, select_hooks
from tremula.shadowing import import_user_module


def load_modules(
    names: Sequence[str], queues: Sequence[str], patterns: Sequence[str]
) -> list[Handler]:
    sys.path.insert(0, working_folder())
    modules = [_import(name) for name in names]
    check_project()  # the modules may have set its variables
    jobs = _find_jobs(modules)
    hooks = select_hooks(find_hooks(modules), patterns, selects_jobs=bool(queues))
    if not jobs and (queues or not hooks):
        wanted = "@job or @workflow" if queues else "@job, @workflow or @hook"
        raise WorkerError(f"no function in {', '.join(names)} has {wanted}")
    if queues or patterns:
        jobs = [each for queue in dict.fromkeys(queues) for each in _of_queue(jobs, queue)]
    return jobs + hooks


def _find_jobs(modules: Sequence[ModuleType]) -> list[Handler]:
    functions = {
        id(each): each for module in modules for _, each in marked(module) if declares_job(each)
    }
    handlers = []
    try:
        for function in functions.values():
            definition = checked_definition(function)
            policy = policy_of(function)
            policy = policy._replace(timeout_ms=policy.timeout_ms or JOB_TIMEOUT_MS)
            handlers.append(Handler(definition.queue, definition.name, function, policy))
    except (TypeError, ValueError) as error:
        raise WorkerError(str(error)) from None
    return handlers


def _of_queue(handlers: list[Handler], queue: str) -> list[Handler]:
    """A queue that no function names gets them all, for jobs that are moved or sent there."""
    own = [each for each in handlers if each.queue == queue]
    return own or [each._replace(queue=queue) for each in handlers]


def _import(name: str) -> ModuleType:
    module = name
    if name.endswith(".py"):
        path = Path(normpath(Path(working_folder(), name)))
        module = path.stem
        folder = path.parent
        while source_exists(folder / "__init__.py"):
            module = f"{folder.name}.{module}"
            folder = folder.parent
        sys.path.insert(0, str(folder))
    try:
        return import_user_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        places = f"in {working_folder()} or on the Python path"
        raise WorkerError(f'cannot find "{name}" {places}') from None
