"""Decide which start-up and shutdown callbacks the simulated nodes run (docs/adr/0076).

A user's `@on_startup` callback typically opens a resource, such as a database pool, and stores it
in a global. If the test has replaced that global with a *fake*, the callback would overwrite the
fake or connect to a real service. This module inspects the callbacks' bytecode to find the globals
that they use.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dis import Instruction
from inspect import unwrap
from itertools import pairwise
from typing import Any

from simulation.testing.module_copies import is_mock
from simulation.testing.references import instructions, module_of
from tremula.runtime.loading.registry import Function

Callback = tuple[str, Function]  # with "startup" or "shutdown"


def without_faked(callbacks: Sequence[Callback], fakes: Collection[str]) -> list[Callback]:
    """Return the callbacks that neither open nor use a resource that the test has faked."""
    faked = {
        name
        for namespace, name in _assigned_globals(callbacks)
        if name in fakes or is_mock(namespace.get(name))
    }
    faked |= {name for _, function in callbacks for name in _holders(function) if name in fakes}
    return [
        (when, function)
        for when, function in callbacks
        if not faked & _globals(function, "STORE_GLOBAL", "LOAD_GLOBAL")
    ]


def preset_globals(callbacks: Sequence[Callback]) -> set[str]:
    """Return the globals that the callbacks would assign, but which already hold an object."""
    return {
        name
        for namespace, name in _assigned_globals(callbacks)
        if module_of(namespace.get(name)) != "builtins"  # None, 0 or {} is an initial value
    }


@contextmanager
def restoring_globals(callbacks: Sequence[Callback]) -> Iterator[None]:
    """Undo the callbacks' assignments, so that no run finds a pool of an earlier run's loop."""
    saved = [(namespace, name, dict(namespace)) for namespace, name in _assigned_globals(callbacks)]
    try:
        yield
    finally:
        for namespace, name, before in saved:
            if name in before:
                namespace[name] = before[name]
            else:
                namespace.pop(name, None)


def _assigned_globals(callbacks: Sequence[Callback]) -> Iterator[tuple[dict[str, Any], str]]:
    for _, function in callbacks:
        for name in _globals(function, "STORE_GLOBAL"):
            yield unwrap(function).__globals__, name


def _globals(function: Function, *operations: str) -> set[str]:
    """Return the global names on which a function performs one of these bytecode operations."""
    return {step.argval for step in _instructions(function) if step.opname in operations}


def _holders(function: Function) -> Iterator[str]:
    """Yield the globals whose attributes a function assigns, as in `state.pool = ...`."""
    for step, following in pairwise(_instructions(function)):
        if (step.opname, following.opname) == ("LOAD_GLOBAL", "STORE_ATTR"):
            yield step.argval


def _instructions(function: Function) -> list[Instruction]:
    code = getattr(unwrap(function), "__code__", None)
    return [] if code is None else instructions(code)
