"""Load the user's hook modules on simulated nodes, and record every attempt.

In production a node's handlers run in a process that dies with it. Here all nodes share one
process, so a module's globals would survive crashes and be visible on every node. Each start of a
node therefore executes the modules again and runs the functions of its own copies.

`outside` maps names in those modules to the test's fakes of external systems, which replace them in
every copy.
"""

import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

import trio

from hooks.configuration.config import with_registered
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.sections import HooksConfig
from simulation.node.machine import Machine, ProcessKilled
from simulation.testing.callbacks import Callback, preset_globals, without_faked
from simulation.testing.module_copies import execute_copy
from simulation.testing.references import References
from simulation.testing.step_crashes import Crashed
from tremula.events.topics import closest
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.loading.declarations import unstacked
from tremula.runtime.loading.registry import Function, Registry
from tremula.runtime.tasks.wrong_loop import wrong_loop_behind

HookSource = ModuleType | str | Callable[..., Any]


@dataclass(slots=True, kw_only=True)
class Attempt:
    """One attempt of a handler at an event, on one node. Seconds are virtual."""

    handler: str  # the handler's name
    node: str  # the node's name
    revision: int  # the event's revision
    key: str | None  # the event's key
    number: int  # the number of the attempt, from 1
    began_s: float  # the time of its start
    ended_s: float | None = None  # the time of its end, or None while it runs
    outcome: str = "running"  # a description of how it ended

    @property
    def is_running(self) -> bool:
        """Whether the attempt has not ended yet."""
        return self.ended_s is None

    def __str__(self) -> str:
        return (
            f"{self.began_s:.3f} s: {self.handler}, attempt {self.number} on {self.node}: "
            f"{self.outcome}"
        )


@dataclass(frozen=True, slots=True)
class LoadedHooks:
    """One copy of the hook modules. The callbacks are in the order in which they run."""

    registry: Registry
    on_startup: list[Function]
    on_shutdown: list[Function]


class HookModules:
    """The validated hooks of a test."""

    def __init__(
        self,
        hooks: Sequence[HookSource],
        outside: Mapping[str, object],
        reload: Sequence[ModuleType] = (),
    ) -> None:
        """Accept modules, module names or single functions, and raise if one is invalid."""
        if isinstance(hooks, ModuleType | str) or not isinstance(hooks, Sequence):
            name = getattr(hooks, "__name__", hooks)
            raise TypeError(f"hooks={name}: a list is expected, as in hooks=[{name}]")
        self._modules: list[ModuleType] = []
        self._functions: list[Function] = []
        for hook in hooks:
            module = importlib.import_module(hook) if isinstance(hook, str) else hook
            if isinstance(module, ModuleType):
                self._modules.append(module)
            else:
                self._functions.append(module)
        self._imported = [module for module in reload if module not in self._modules]
        self._outside = tuple(outside)
        self._check()
        registry, _ = self._execute(outside)
        shared = self._find_shared_callbacks(registry)
        self.shared_callbacks = without_faked(shared, preset_globals(shared))
        definitions, problems = with_registered(HooksConfig(), registry.found)
        if problems:
            raise ValueError("hooks: " + "; ".join(map(str, problems)))
        self.definitions: list[HandlerDefinition] = [d for d in definitions if d.enabled]

    def _check(self) -> None:
        for module in self._modules:
            if not Registry().collect([module]).found:
                raise ValueError(f"hooks: module {module.__name__} has no function with @hook")
        for module in (*self._imported, *self._modules):
            if module.__spec__ is None or module.__spec__.loader is None:
                raise ValueError(
                    f"module {module.__name__} was not imported from a file, so that no "
                    "node can load a copy of its own"
                )
        for function in self._functions:
            try:
                Registry().add(function)
            except AttributeError:
                name = getattr(function, "__name__", repr(function))
                raise ValueError(f"hooks: {name} is not a function with @hook") from None
        modules = [*self._imported, *self._modules]
        names = {name for module in modules for name in vars(module)}
        for name in self._outside:
            if name not in names:
                nearest = closest(name, [known for known in names if not known.startswith("__")])
                meant = f' (did you mean "{nearest}"?)' if nearest else ""
                raise ValueError(f'outside: no hook module defines "{name}"{meant}')

    def load(self, outside: Mapping[str, object]) -> LoadedHooks:
        """Load copies of the modules for one start of a node, with the `outside` names replaced."""
        registry, own_callbacks = self._execute(outside)
        callbacks = without_faked([*self.shared_callbacks, *own_callbacks], outside)
        return LoadedHooks(
            registry,
            on_startup=[each for when, each in callbacks if when == "startup"],
            on_shutdown=[each for when, each in reversed(callbacks) if when == "shutdown"],
        )

    def _find_shared_callbacks(self, registry: Registry) -> list[Callback]:
        """Return the callbacks of the modules that the handlers use, but that no node copies."""
        copied = {module.__name__ for module in (*self._imported, *self._modules)}
        used: set[str] = set()
        for function in registry.functions.values():
            used |= References(function).user_modules - copied
        return [(when, each) for when, each in CALLBACKS if each.__module__ in used]

    def _execute(self, outside: Mapping[str, object]) -> tuple[Registry, list[Callback]]:
        registry = Registry()
        earlier_callbacks = len(CALLBACKS)
        modules = [*self._imported, *self._modules]
        originals = {module.__name__: sys.modules.get(module.__name__) for module in modules}
        try:
            for module in modules:
                assert module.__spec__ is not None, "checked"
                # A module that imports an earlier one of the list gets the copy.
                copy = module_from_spec(module.__spec__)
                _install_module(module.__name__, copy)
                execute_copy(copy, module, outside)
                for name, value in outside.items():
                    if hasattr(copy, name):
                        setattr(copy, name, value)
                if module in self._modules:
                    registry.collect([copy])
        finally:
            callbacks = CALLBACKS[earlier_callbacks:]
            del CALLBACKS[earlier_callbacks:]
            for name, original in originals.items():
                _install_module(name, original)
        for function in self._functions:
            for each in unstacked(function):
                registry.add(each)
        return registry, callbacks


def _install_module(name: str, module: ModuleType | None) -> None:
    """Make imports of this name return `module`, also as an attribute of its package."""
    if module is None:
        sys.modules.pop(name, None)
        return
    sys.modules[name] = module
    package, _, last = name.rpartition(".")
    if package in sys.modules:
        setattr(sys.modules[package], last, module)


class AttemptRecorder:
    """Every attempt of a run."""

    def __init__(self, note: Callable[[str, str], None], now: Callable[[], float]) -> None:
        self._now = now
        self.all: list[Attempt] = []
        self.crashes_jobs = False  # once each, after its function has returned
        self._crashed_jobs: set[int] = set()
        self._record = note

    def recording(self, context: HookContext, machine: Machine) -> ExitStack:
        """Record the attempt that runs in this block. None starts on a dead node."""
        if not machine.is_connected:
            raise ProcessKilled
        attempt = Attempt(
            handler=context.handler,
            node=machine.name,
            revision=context.revision,
            key=context.key,
            number=context.attempt,
            began_s=self._now(),
        )
        self.all.append(attempt)
        self._record(machine.name, f"{attempt.revision}: {attempt.handler}")

        def end(kind: object, problem: BaseException | None, traceback: object) -> None:
            is_new_job = context.delivery.is_job and context.revision not in self._crashed_jobs
            if problem is None and self.crashes_jobs and is_new_job:
                self._crashed_jobs.add(context.revision)
                crash = Crashed("before its result was recorded")
                self._end(attempt, machine, _describe_outcome(crash))
                raise crash
            outcome = "returned" if problem is None else _describe_outcome(problem)
            self._end(attempt, machine, outcome)

        block = ExitStack()  # `contextmanager` would replace an exception that has frozen fields
        block.push(end)
        return block

    def _end(self, attempt: Attempt, machine: Machine, outcome: str) -> None:
        attempt.ended_s = self._now()
        attempt.outcome = outcome if machine.is_connected else f"{machine.name} crashed during it"
        if machine.is_connected:
            self._record(machine.name, f"{attempt.revision}: {outcome}")


def _describe_outcome(problem: BaseException) -> str:
    if isinstance(problem, trio.Cancelled):
        return "stopped (timeout, or its partition was lost)"
    if isinstance(problem, Crashed):
        return f"crashed {problem.moment}"
    if wrong_loop := wrong_loop_behind(problem):
        return f"failed, because {wrong_loop}"
    text = f"{type(problem).__name__}: {problem}"
    return f"raised {text}" if len(text) < 200 else f"raised {text[:200]}..."
