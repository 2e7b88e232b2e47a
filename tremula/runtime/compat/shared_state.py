"""Find the jobs that rely on running in the same process as other jobs, or as hooks.

State is whatever exists after the import and may change afterwards: a lock, an iterator, an empty
container, and any variable or object that one of the functions visibly changes.

A node uses this for jobs that do not declare their `isolation`. `References` lists the variables
and objects that each function can reach, and `_state_of` picks those that are state. A job that
reaches the same state as a hook runs in the hooks' process ("none"). One that reaches other state
runs in the jobs' common process ("shared"). The rest are isolated ("process").
"""

import dis
import inspect
import itertools
import queue
import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import CodeType, FunctionType, GeneratorType, ModuleType
from typing import Final, NamedTuple

from tremula.runtime.compat.references import Global, References, instructions, module_of
from tremula.runtime.interpreter.modules import namespace_of
from tremula.runtime.project import GUESSED, Decision

_STATEFUL: Final[tuple[type, ...]] = (
    type(threading.Lock()), type(threading.RLock()), threading.Barrier, threading.Condition,
    threading.Event, threading.Semaphore, queue.Queue, queue.SimpleQueue, itertools.count,
    itertools.cycle, GeneratorType, type(iter([])), type(iter(())), type(iter(range(0))),
)  # fmt: skip
_CONTAINERS: Final = (dict, list, set, deque, bytearray)
_CHANGING_METHODS: Final = (
    "add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "insert", "pop",
    "popitem", "popleft", "remove", "reverse", "rotate", "setdefault", "sort", "subtract", "update",
)  # fmt: skip
_STORES: Final = ("STORE_ATTR", "DELETE_ATTR", "STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")

_Key = Global | int  # a variable, or the id of an object
_Named = Iterator[tuple[_Key, str]]


class Sharing(NamedTuple):
    """The jobs that need a shared process, by their ids."""

    with_jobs: Sequence[str]  # also with other attempts of the same function
    with_hooks: Mapping[str, Sequence[str]]  # with the names of the state


def guess_isolation(jobs: Mapping[str, object], hooks: Sequence[object]) -> dict[str, Decision]:
    """Guess the isolation of each job. `hooks` has all functions in the hooks' process."""
    of_jobs = {job_id: References(function) for job_id, function in jobs.items()}
    of_hooks = [References(function) for function in hooks]
    sharing = find_sharing(of_jobs, of_hooks)
    hook_modules: set[str] = set()
    for function, found in zip(hooks, of_hooks, strict=True):
        if not module_of(function).startswith("tremula."):  # such as the starter of a workflow
            hook_modules |= found.user_modules
    return {
        job_id: _decide(job_id, sharing, is_near_hooks=bool(found.user_modules & hook_modules))
        for job_id, found in of_jobs.items()
    }


def _decide(job_id: str, sharing: Sharing, *, is_near_hooks: bool) -> Decision:
    if job_id in sharing.with_hooks:
        names = ", ".join(sharing.with_hooks[job_id])
        warning = (
            f"the job shares globals with hooks ({names}), so it runs in their process, and a"
            ' hook\'s crash repeats it: declare isolation="none", or "process" to isolate it'
        )
        return Decision("none", f"{GUESSED}: it shares {names} with hooks", warning)
    if job_id in sharing.with_jobs:
        warning = (
            "the job seems to keep state in globals, so it shares a process with other jobs, but"
            ' not with hooks: declare isolation="shared", "none" to share with hooks too, or'
            ' "process" to isolate it'
        )
        return Decision("shared", f"{GUESSED}: it keeps state in globals", warning)
    if is_near_hooks:  # the search misses many kinds of state, such as `functools.cache`
        warning = (
            "the job uses the same module as a hook, but has its own copy of the globals: declare"
            ' isolation="process", or "none" to share them'
        )
        return Decision("process", GUESSED, warning)
    return Decision("process", GUESSED)


def find_sharing(jobs: Mapping[str, References], hooks: Iterable[References]) -> Sharing:
    """A job that shares state with one in the hooks' process has to run there too."""
    hooks = list(hooks) if jobs else []
    names: dict[_Key, str] = {}
    for found in (*jobs.values(), *hooks):
        names.update(_state_of(found))
    used = {job_id: _reached(found) & names.keys() for job_id, found in jobs.items()}
    of_hooks = {key for found in hooks for key in _reached(found) & names.keys()}
    with_hooks: dict[str, Sequence[str]] = {}
    while joining := [each for each in used if used[each] & of_hooks]:
        for job_id in joining:
            with_hooks[job_id] = sorted({names[key] for key in used[job_id] & of_hooks})
        for job_id in joining:
            of_hooks |= used.pop(job_id)
    return Sharing([job_id for job_id in used if used[job_id]], with_hooks)


def _reached(found: References) -> set[_Key]:
    return {*found.globals, *map(id, found.objects)}


def _state_of(found: References) -> _Named:
    """Yield the state that a function reaches, with names for messages. Later names are better."""
    instances: dict[str, list[object]] = defaultdict(list)  # with the classes, by class name
    for value in found.objects:
        kind = type(value)
        if issubclass(kind, _STATEFUL):
            yield id(value), kind.__name__
        elif module_of(value) in found.user_modules:
            for base in type.mro(value if issubclass(kind, type) else kind):  # type: ignore[arg-type]
                instances[base.__qualname__].append(value)
    for function in found.functions:
        with suppress(Exception):  # an object that resists inspection is no evidence
            yield from _changed_by(function, function.__code__, instances)
    for variable, value in found.globals.items():
        if variable in found.assigned:
            yield variable, variable.name
        if issubclass(type(value), _STATEFUL) or _is_empty(value):
            yield id(value), variable.name


def _is_empty(value: object) -> bool:
    """A container that is empty after the import is no constant."""
    kinds = (kind for kind in _CONTAINERS if issubclass(type(value), kind))
    return any(kind.__len__(value) == 0 for kind in kinds)  # type: ignore[arg-type]


def _changed_by(
    function: FunctionType, code: CodeType, instances: Mapping[str, Sequence[object]]
) -> _Named:
    """Yield the objects and variables that a function's bytecode changes.

    The instructions of an expression like `a.b[c].append` all have the same start in the source, so
    they are grouped by that. `a` is resolved as a global, a closure variable or `self`, and
    `_changed_in` follows the rest.
    """
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    owner, _, method = function.__code__.co_qualname.rpartition(".")
    is_method = function.__code__.co_argcount and method not in ("__init__", "__post_init__")
    self_name = function.__code__.co_varnames[0] if is_method else None
    expressions: dict[object, list[dis.Instruction]] = defaultdict(list)
    for step in instructions(code):
        if isinstance(step.argval, CodeType):
            yield from _changed_by(function, step.argval, instances)
        elif step.opname == "STORE_DEREF" and step.argval in cells:
            yield id(cells[step.argval]), step.argval
        elif step.positions is not None:
            expressions[step.positions.lineno, step.positions.col_offset].append(step)
    for steps in expressions.values():
        for index, step in enumerate(steps):
            values: Sequence[object] = ()
            if step.opname == "LOAD_GLOBAL":
                values = [function.__globals__.get(step.argval)]
            elif step.opname == "LOAD_DEREF" and step.argval in cells:
                values = [cells[step.argval].cell_contents]
            elif step.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and step.argval == self_name:
                values = [
                    each
                    for each in instances.get(owner, ())
                    if issubclass(type(each), type) == (self_name == "cls")
                ]
            for value in values:
                if (key := _changed_in(value, steps[index + 1 :])) is not None:
                    name = owner if step.argval == self_name else step.argval
                    yield key, key.name if isinstance(key, Global) else name


def _changed_in(value: object, steps: Sequence[dis.Instruction]) -> _Key | None:
    """Follow attributes from a value, and return what the instructions then change."""
    for step in steps:
        is_container = issubclass(type(value), _CONTAINERS)
        if value is None or (step.opname == "CALL" and not is_container):
            break
        if step.opname in _STORES:
            if issubclass(type(value), ModuleType):
                return Global(id(namespace_of(module_of(value))), step.argval)
            return id(value)
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            if is_container and step.argval in _CHANGING_METHODS:
                return id(value)
            if not is_container and not _is_augmented(step, steps):
                value = inspect.getattr_static(value, step.argval, None)
    return None


def _is_augmented(load: dis.Instruction, steps: Sequence[dis.Instruction]) -> bool:
    """In `a.b += 1`, it is `a` that changes."""
    return any(each.opname == "STORE_ATTR" and each.positions == load.positions for each in steps)
