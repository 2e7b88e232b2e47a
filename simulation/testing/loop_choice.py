"""Choose trio or asyncio for the functions of a test."""

from collections.abc import Callable
from inspect import unwrap
from types import CodeType
from typing import Any

from simulation.testing.references import References
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import is_async


def loop_used_by(function: Callable[..., Any], default: Loop) -> Loop:
    """Return the library that a function names, or else the one that the code it refers to uses.

    This is for scenarios, programs and fakes. The rules of production also consider what a module
    imports, which says little about one function in a test module.
    """
    code = getattr(function, "__code__", None)
    names = set(code.co_names if type(code) is CodeType else ())  # a mock imitates one
    if not names & {"trio", "asyncio"}:
        names = _libraries(function)
    if "trio" in names:
        return "trio"
    return "asyncio" if "asyncio" in names else default


def is_asyncio_handler(function: Callable[..., Any]) -> bool:
    is_awaited = is_async(function) or is_async(unwrap(function))
    return is_awaited and choose_loop(function) == "asyncio"


def _libraries(value: object) -> set[str]:
    return {module.partition(".")[0] for module in References(value).libraries}
