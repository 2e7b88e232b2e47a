"""Choose trio or asyncio for the functions of a test."""

from collections.abc import Callable, Iterable
from inspect import unwrap
from types import CodeType
from typing import Any

from tremula.runtime.compat.references import References
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.project import Loop, is_declared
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


def loop_of_handler(function: Callable[..., Any], fakes: Iterable[object] = ()) -> Loop:
    """Return its loop in production, unless only the fakes that replace its libraries need one."""
    # A replay of one test must not depend on the other tests that pytest has imported.
    loop = choose_loop(function, follows_project=False)
    if loop == "trio" or is_declared() or "asyncio" in _libraries(function):
        return loop
    # A call to a fake can change loops, but not a call to what it returns, such as a connection.
    return "trio" if "trio" in _libraries((function, *fakes)) - _libraries(function) else loop


def is_asyncio_handler(function: Callable[..., Any]) -> bool:
    is_awaited = is_async(function) or is_async(unwrap(function))
    return is_awaited and loop_of_handler(function) == "asyncio"


def _libraries(value: object) -> set[str]:
    return {module.partition(".")[0] for module in References(value).libraries}
