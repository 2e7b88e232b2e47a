"""Find the functions that a module declares with `@hook`, `@job` and `@workflow`.

Each decorator leaves a `Mark` on its function, and `marked` looks for those among the module's
variables. `unreachable` reports the hooks that this misses, such as a nested function, or one whose
name a later definition has taken.
"""

import inspect
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from tremula.jobs.definition import is_job
from tremula.runtime.api.hook_group import (
    group_of,
)
from tremula.runtime.api.marks import MARK, MARKS_BY_MODULE, Mark

Function = Callable[..., Any]


def is_marked(value: object) -> bool:
    """Return whether @hook marked the value. Avoids hasattr, which a lazy proxy always passes."""
    return isinstance(inspect.getattr_static(value, MARK, None), Mark)


def unstacked(function: Function) -> Iterator[Function]:
    """Yield a function for each of the decorators on a marked one, from the top."""
    below: Function | None = function
    while below is not None:
        yield below
        below = getattr(below, MARK).below


def declares_job(function: Function) -> bool:
    """Return whether a function's top decorator is `@job`, and not a `@hook` above that."""
    if not is_job(function):
        return False
    mark: Mark = getattr(function, MARK)
    return "queue" in mark.options and mark.pattern is None


def marked(module: ModuleType) -> Iterator[tuple[str, Function]]:
    """Yield the variable and the function of each declaration, in source order.

    A group is one declaration, for which it or one of its functions stands.
    """
    groups = set()
    for name, value in vars(module).items():
        if is_marked(value) or is_job(value):
            for function in unstacked(value):
                group = group_of(function)
                if group is None or group not in groups:
                    groups.add(group)
                    yield name, function


def unreachable(module: ModuleType) -> dict[str, str]:
    """Return a message, by handler name, for each hook of a module that `marked` cannot find."""
    found = {getattr(function, MARK).number for _, function in marked(module)}
    groups = {group_of(function) for _, function in marked(module)} - {None}
    problems: dict[str, str] = {}
    for (function, *_), mark in MARKS_BY_MODULE.get(module, {}).items():
        if mark.number not in found and mark.group not in groups:
            problems[str(mark.name or function)] = (
                f'@hook("{mark.pattern}") on {function} has no effect: put it on a top-level'
                " function with a name of its own, above any other decorators"
            )
    return problems
