"""Find the hooks that a worker offers to the cluster.

A worker calls `find_hooks` after it has imported the user's modules. That collects the functions on
which `@hook` has left its arguments (a `Mark`). `select_hooks` then applies the flag `--hook`.

A *hook* is what the cluster knows under one name, and a `Handler` describes one of its functions.
Most hooks have one function. A `HookGroup` has one for each pattern, and `on_reset` adds another.

Each `Handler` carries its hook's *declaration*: the dictionary of options to send to the cluster.
If the hook is invalid, that field has a string with the reason instead, for the worker to report.
"""

import sys
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import PurePath
from types import ModuleType
from typing import Any

from tremula.events.topics import did_you_mean
from tremula.jobs.definition import Policy, is_job
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.api.hook_group import (
    HookGroup,
    functions_of,
    group_of,
    options_of,
    reset_of,
)
from tremula.runtime.api.hook_options import HookOptions
from tremula.runtime.api.marks import MARK, Mark, function_name
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.payloads import missing_context, validate_hook
from tremula.runtime.loading.declarations import Function, marked, unreachable, unstacked
from tremula.runtime.loading.program import Handler, WorkerError, handlers_of_group
from tremula.runtime.processes.frames import pack


def find_hooks(sources: Iterable[Any]) -> dict[str, list[Handler]]:
    """Return the handlers of each hook. A source is a module, a group or a marked function."""
    hooks: dict[str, list[Handler]] = {}
    declared: dict[str, object] = {}
    for source in sources:
        if isinstance(source, ModuleType):
            # These hooks cannot run, because no variable of the module has their function.
            lost = unreachable(source)
            functions = [function for _, function in marked(source)]
        else:
            lost = {}
            # Each decorator on the function is a separate hook.
            functions = list(unstacked(source))
        for problem in lost.values():
            log.error("%s: %s", source.__name__, problem)
        for function in functions:
            mark: Mark = getattr(function, MARK)
            if is_job(function) and mark.pattern is None:
                continue
            name = str(mark.name or function_name(function))
            group = group_of(function)
            if name not in hooks:
                hooks[name] = _of_group(name, group) if group else _of_function(name, function)
                declared[name] = group or function
            if name in lost or declared[name] is not (group or function):
                problem = "several hooks have this name: give the new one another `name`"
                hooks[name] = [each._replace(declaration=problem) for each in hooks[name]]
    return hooks


def select_hooks(
    hooks: Mapping[str, list[Handler]], patterns: Collection[str], *, selects_jobs: bool
) -> list[Handler]:
    """Return the handlers of the hooks that match the `--hook` patterns. Raises WorkerError.

    Without patterns, all hooks are selected, unless the command line has limited the worker to
    certain jobs (`selects_jobs`). Then no hook is.
    """
    if not (patterns or selects_jobs):
        return [each for hook in hooks.values() for each in hook]
    if hooks and not patterns:
        names = ", ".join(hooks)
        log.warning("this worker for selected jobs needs --hook to run the hooks %s", names)
    selected: dict[str, list[Handler]] = {}
    for pattern in patterns:
        matching = {name: hook for name, hook in hooks.items() if fnmatchcase(name, pattern)}
        if not matching:
            raise WorkerError(f"--hook {pattern}: the hooks are {', '.join(hooks) or 'none'}")
        selected |= matching
    return [each for hook in selected.values() for each in hook]


def _of_function(name: str, function: Function) -> list[Handler]:
    mark: Mark = getattr(function, MARK)
    declaration = _declare(name, function.__module__, {**mark.options, "pattern": mark.pattern})
    if problem := _problem_of(function, mark.options.get("batch_max")):
        declaration = f"it {problem}"
    on_reset = handlers_of_group(reset_of(name, function), declaration)
    return [Handler(None, name, function, Policy(), declaration), *on_reset]


def _of_group(name: str, group: HookGroup) -> list[Handler]:
    functions = functions_of(group)
    if not functions:
        log.error('"%s" is a group without functions', name)
    declaration = _declare(name, group.__module__, options_of(group))
    for each in functions:
        if problem := _problem_of(each.function, None):
            declaration = f"{each.name} {problem}"
    return handlers_of_group(functions, declaration)


def _problem_of(function: Function, batch_max: object) -> str | None:
    problem = validate_function(function) or validate_hook(function, batch_max)
    return problem or missing_context(function)


def _declare(name: str, module: str, options: Mapping[str, object]) -> dict[str, object] | str:
    """Return a hook's declaration, or an error text for an unknown or unencodable option."""
    known = HookOptions.__annotations__
    for option in options:
        if option not in (*known, "pattern", "functions"):
            return f"{option}: @hook has no such option{did_you_mean(option, known)}"
    declaration = {**options, "name": name, "defined_in": _own_name(module)}
    for option, value in declaration.items():
        try:
            pack(value)
        except TypeError, ValueError, OverflowError:
            return f"{option}: this {type(value).__name__} is not a valid value"
    return declaration


def _own_name(module: str) -> str:
    """Return the name under which a module would be imported, so that two scripts differ."""
    main = sys.modules.get(module) if module in ("__main__", "__mp_main__") else None
    if spec := getattr(main, "__spec__", None):
        return str(spec.name)
    path = getattr(main, "__file__", None)
    return module if path is None else PurePath(path).stem
