"""The record that `@hook` leaves on a function.

The decorator stores its arguments in a `Mark`, as an attribute of the function, where the module
loader finds it. Stacked decorators form a linked list: the function has the top mark, whose `below`
is a copy of the function with the next mark.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from types import FunctionType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

MARK: Final = "__tremula_hook__"


@dataclass(frozen=True, slots=True)
class Mark:
    pattern: object
    name: object
    options: dict[str, object]
    below: Callable[..., Any] | None = None  # the function as the next decorator has marked it
    number: int = field(default_factory=count().__next__, compare=False)  # in order of creation
    group: Any = None  # the `HookGroup` of a function, whose name and options these are
    on_reset: Callable[..., Any] | None = None  # of a hook on keys; its option is then True


MARKS_BY_MODULE: Final = WeakKeyDictionary[ModuleType, dict[tuple[str, int, str], Mark]]()
"""Each module's marks that have a pattern, by function name, line and pattern. The loader uses
this to report hooks that it cannot find among the module's variables."""


def set_mark(function: Any, mark: Mark) -> None:
    """Mark a function. This keeps the mark of a stacked decorator, and replaces any other."""
    existing = getattr(function, MARK, None)
    # Python creates stacked decorators from the top, and then applies them from the bottom.
    if isinstance(existing, Mark) and existing.number > mark.number:
        below = with_attributes(function)
        vars(below).update(vars(function), **{MARK: existing})
        mark = replace(mark, below=below)
    setattr(function, MARK, mark)
    module = sys.modules.get(function.__module__) if isinstance(function, FunctionType) else None
    if mark.group is not None:  # the function may be an imported one
        module = module and sys.modules.get(mark.group.__module__)
    if mark.pattern is not None and module is not None:
        place = (function.__qualname__, function.__code__.co_firstlineno, str(mark.pattern))
        MARKS_BY_MODULE.setdefault(module, {})[place] = mark


def with_attributes(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return an equivalent of a function or a bound method that can be marked separately."""
    copy = partial(function)
    vars(copy).update(__name__=function_name(function), __module__=function.__module__)
    return copy


def function_name(function: object) -> str:
    return str(getattr(function, "__name__", type(function).__name__))


def address_of(function: object) -> tuple[str, str]:
    """Return the name of a function's handler, and its own pattern. Raises TypeError."""
    mark = getattr(function, MARK, None)
    if not isinstance(mark, Mark) or not isinstance(mark.pattern, str) or mark.below is not None:
        raise TypeError(f"{function_name(function)} must have exactly one @hook with a pattern")
    return str(mark.name or function_name(function)), mark.pattern
