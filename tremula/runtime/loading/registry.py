"""Collect the functions that `@hook` has marked.

A process that imports a node's user code adds each marked function to a `Registry`. The registry
validates the function, and keeps it by its handler id, which is the hook's name. The node itself
(the supervisor) imports no user code, and gets only a `RegisteredFunction` with the decorator's
arguments.

A `HookGroup` is one handler with several functions. Each of those also gets an id of its own, and
so does a hook's `on_reset` function.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any, Protocol

from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.api.hook_group import (
    GroupFunction,
    functions_of,
    group_of,
    options_of,
    reset_of,
)
from tremula.runtime.api.marks import MARK, Mark, function_name
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.payloads import missing_context, validate_hook
from tremula.runtime.loading.declarations import declares_job, marked
from tremula.runtime.loading.routes import policy_of
from tremula.runtime.processes.frames import pack

Function = Callable[..., object] | Callable[..., Awaitable[object]]


@dataclass(frozen=True, slots=True)
class RegisteredFunction:
    """A decorated function as a supervisor knows it."""

    handler_id: str
    where: str  # module and function, for messages
    pattern: str | None
    options: Mapping[str, object]  # not validated yet; `assemble` does that
    policy: Sequence[Any] = ()  # the fields of its `Policy`
    has_namesake: bool = False  # another function of this name was not registered

    @property
    def serves_queue(self) -> bool:
        """Whether it is a job's function. A hook may name a queue too, for its own events."""
        return "queue" in self.options and self.pattern is None

    def to_wire(self) -> tuple[object, ...]:
        """Return the fields for msgpack."""
        options = {key: _sendable(value) for key, value in self.options.items()}
        return self.handler_id, self.where, self.pattern, options, self.policy, self.has_namesake


def _sendable(value: object) -> object:
    """No option accepts what msgpack cannot encode, and validation later rejects the None."""
    try:
        pack(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        return None
    return value


def _check(function: Function, where: str, options: Mapping[str, object]) -> None:
    if problem := validate_function(function) or validate_hook(function, options.get("batch_max")):
        raise ValueError(f"{where} {problem}")
    if problem := missing_context(function):  # only the annotation may be wrong
        log.warning("%s %s", where, problem)


def _check_queue(function: Function, where: str, mark: Mark) -> None:
    """Keep `@job` and `@hook` apart, because the options of both become one kind of table."""
    is_hook = not declares_job(function)
    if is_hook and "queue" in mark.options and mark.options.get("execution_mode") != "job":
        raise ValueError(f'{where}: queue requires execution_mode="job"')


class BuiltIn(Protocol):
    """The implementation of a built-in handler type."""

    async def run(self, context: HookContext, settings: Mapping[str, Any]) -> None:
        """Run one attempt with the handler's settings."""


class Registry:
    """The discovered handler functions, by handler id."""

    def __init__(self) -> None:
        self.functions: dict[str, Function] = {}
        self.groups: dict[str, list[GroupFunction]] = {}  # `functions` has each by its own id
        self._declared: dict[str, object] = {}  # the function or the group
        self.built_in: dict[str, BuiltIn] = {}  # by type; a handler host brings its own
        self._found: dict[str, RegisteredFunction] = {}

    @property
    def found(self) -> list[RegisteredFunction]:
        """The decorator arguments of each function, in the order of registration."""
        return list(self._found.values())

    def add(self, function: Callable[..., Any], where: str = "") -> None:
        """Register a marked function, or its whole group.

        Raises ValueError if its name is taken or it cannot be called.
        """
        group = group_of(function)
        declared = group or function
        mark: Mark = getattr(declared, MARK)
        handler_id = function_name(declared)
        pattern = None
        options = options_of(group) if group else mark.options
        if isinstance(mark.name, str):
            handler_id = mark.name
        elif mark.name is not None:
            options = {**options, "name": mark.name}  # invalid; reported with the options
        if isinstance(mark.pattern, str):
            pattern = mark.pattern
        elif mark.pattern is not None:
            options = {**options, "pattern": mark.pattern}
        if self._declared.get(handler_id) is declared:
            return
        where = where or f"{function.__module__}:{handler_id}"
        if handler_id in self._found:
            other = self._found[handler_id].where
            self.note_namesake(handler_id)
            rivals = f"two decorators of {where}" if where == other else f"{where} and {other}"
            raise ValueError(
                f'{rivals} both register a handler "{handler_id}": give the new one another `name`'
            )
        policy = policy_of(function)
        if group is None:
            _check(function, where, options)
            _check_queue(function, where, mark)
            self.functions[handler_id] = function
            members = reset_of(handler_id, function)
        else:
            members = functions_of(group)
            if not members:
                raise ValueError(f"{where} is a group without functions")
            for each in members:
                _check(each.function, f"{where}: {each.name}", {})
        if members:
            self.groups[handler_id] = members
            self.functions |= {each.id: each.function for each in members}
        self._declared[handler_id] = declared
        self._found[handler_id] = RegisteredFunction(handler_id, where, pattern, options, policy)
        if (starter := inspect.getattr_static(function, "__tremula_starter__", None)) is not None:
            self.add(starter, where)  # the handler of events that submits this function's jobs

    def note_namesake(self, handler_id: str) -> None:
        """Record that a function which is not registered has this name too."""
        if handler_id in self._found:
            self._found[handler_id] = replace(self._found[handler_id], has_namesake=True)

    def collect(self, modules: Iterable[ModuleType]) -> Registry:
        """Register every marked function of the modules, in source order."""
        for module in modules:
            for name, function in marked(module):
                self.add(function, f"{module.__name__}:{name}")
        return self
