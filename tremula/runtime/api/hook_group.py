"""`HookGroup`: several functions as one handler.

`@group.hook(pattern)` adds a function to the group, and leaves a `Mark` (the decorator's arguments)
on it, as `@hook` does. The code that loads a module finds the group through such a mark. It then
uses the functions below to register one handler with all the patterns, and to list the function for
each pattern.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any, NamedTuple, Unpack

from tremula.events.key_changes import RESET
from tremula.runtime.api.decorators import LOOP, given_options
from tremula.runtime.api.hook_options import HookOptions
from tremula.runtime.api.marks import MARK, Mark, function_name, set_mark
from tremula.runtime.project import Loop


class GroupFunction(NamedTuple):
    """A function of a group, for one of its patterns."""

    group: str
    pattern: str
    function: Callable[..., Any]

    @property
    def id(self) -> str:
        """The name by which a runner finds it."""
        return f"{self.group} {self.pattern}"

    @property
    def name(self) -> str:
        return function_name(self.function)


class HookGroup:
    """One handler with several functions, which share its position and its order per key.

    The options are those of `@hook`, and apply to all functions (docs/guides/hook-groups.md).
    """

    def __init__(
        self, name: str, *, loop: Loop | None = None, **options: Unpack[HookOptions]
    ) -> None:
        self.name = name  # the name of its handler
        self._loop = loop
        self._options = given_options(options)
        self._namespace = sys._getframe(1).f_globals
        self._added: list[tuple[Mark, Callable[..., Any]]] = []
        self.__module__ = self._namespace.get("__name__", "")
        setattr(self, MARK, Mark(None, name, self._options, group=self))

    def hook[F: Callable[..., Any]](
        self, pattern: str, *, loop: Loop | None = None
    ) -> Callable[[F], F]:
        """Add a sync or async function for topics that match `pattern`, as `@hook` does.

        No topic may match two patterns of a group.
        """
        if not isinstance(pattern, str):
            raise TypeError(f'a function of "{self.name}" needs a pattern, as in hook("orders.*")')
        # If that other module were not imported, the group would pass over its function's events.
        if sys._getframe(1).f_globals is not self._namespace:
            raise TypeError(
                f'add the functions of the group "{self.name}" in its own module,'
                f" {self.__module__}, which can import them from others"
            )
        declared = Mark(pattern, self.name, self._options, group=self)

        def mark(function: F) -> F:
            set_mark(function, declared)
            setattr(function, LOOP, loop or self._loop)
            self._added.append((declared, function))
            return function

        return mark


def group_of(marked: object) -> HookGroup | None:
    """Return the group of a marked function, or the group itself."""
    group: HookGroup | None = getattr(marked, MARK).group
    return group


def functions_of(group: HookGroup) -> list[GroupFunction]:
    """Return a group's functions, one for each pattern.

    If another decorator has wrapped a function after ours, the module's variable has that wrapper,
    which is returned in its place.
    """
    found = []
    for mark, function in group._added:
        outer: Any = group._namespace.get(function_name(function))
        if inspect.getattr_static(outer, MARK, None) is getattr(function, MARK):
            function = outer
        found.append(GroupFunction(str(group.name), str(mark.pattern), function))
    return found


def options_of(group: HookGroup) -> dict[str, object]:
    """Return the options of a group's handler, with the pattern and name of each function."""
    functions = [[each.pattern, each.name] for each in functions_of(group)]
    return {**group._options, "functions": functions}


def reset_of(name: str, function: Callable[..., Any]) -> list[GroupFunction]:
    """Return the `on_reset` of a hook, if any. A runner finds it by its topic, as in a group."""
    on_reset = getattr(function, MARK).on_reset
    return [] if on_reset is None else [GroupFunction(name, RESET, on_reset)]
