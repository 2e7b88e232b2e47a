"""Find the task that a job names. The submitter chooses that name, and an import runs code.

A job's name is the task's import path. `load_task` imports it only if the worker's `--task` lists
exactly that path, the name is loaded already, its module is the `tasks` module of an installed app,
or the module's source shows that it is a task.
"""

import re
import sys
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from importlib import import_module
from typing import Any

from django.apps import apps
from django.utils.module_loading import import_string, module_has_submodule

from tremula.django.declarations import declares_task
from tremula.django.framework import TASK_TYPES, base
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.import_failures import IMPORT_FAILURES


def import_task_modules(allowed: Collection[str]) -> None:
    """Import the tasks that `allowed` names, and each app's `tasks` module that it may include."""
    for problem in try_imports(allowed):
        log.warning("%s", problem)


def try_imports(allowed: Collection[str]) -> Iterator[str]:
    """Import those modules, and yield a message for each that fails."""
    prefixes = [re.split(r"[*?[]", pattern)[0] for pattern in allowed or ["*"]]
    modules = []
    for app in apps.get_app_configs():
        module = f"{app.name}.tasks"
        is_needed = any(module.startswith(each) or each.startswith(module) for each in prefixes)
        if is_needed and module_has_submodule(app.module, "tasks"):
            modules.append(module)
    modules += sorted(path.rpartition(".")[0] for path in allowed if path in prefixes)
    for module in dict.fromkeys(modules):
        try:
            import_module(module)
        except (Exception, SystemExit) as error:  # it may be meant for other workers
            IMPORT_FAILURES[module] = error
            yield f"cannot import {module}: {error!r}"


def load_task(path: str, allowed: Collection[str] = ()) -> Any:
    """Return a task, or raise ImportError. `allowed` has the worker's `--task` patterns."""
    if not is_allowed(path, allowed):
        raise ImportError(f"{path} is not among this worker's tasks; add it with --task")
    task = import_string(path) if path in allowed or _may_import(path) else None
    if not isinstance(task, TASK_TYPES):
        raise ImportError(
            f"{path} is not a task: decorate a module-level function with @task, or, if the task "
            "is created dynamically, import its module in AppConfig.ready()"
        )
    return task


def is_allowed(path: str, allowed: Collection[str]) -> bool:
    return not allowed or any(fnmatchcase(path, pattern) for pattern in allowed)


def _may_import(path: str) -> bool:
    module, _, name = path.rpartition(".")
    if "__main__" in path.split("."):
        return False
    if name in getattr(sys.modules.get(module), "__dict__", ()):  # `__getattr__` may import
        return True
    app, _, last = module.rpartition(".")
    return (last == "tasks" and apps.is_installed(app)) or declares_task(module, name)


def missing_task(path: str, backend: str, queue: str) -> Any:
    """Return a placeholder for a task that was removed, so that its results stay readable."""

    def function(*args: object, **kwargs: object) -> None:
        raise ImportError(f"the task {path} does not exist in this project")

    function.__module__, _, function.__name__ = path.rpartition(".")
    function.__qualname__ = function.__name__
    return base.task(function, backend=backend, queue_name=queue)
