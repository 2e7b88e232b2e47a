"""Choose trio or asyncio for the functions of a test: its scenario, programs and fakes.

Handlers follow the rules of production. Those also consider what a module imports, which says
little about one function in a test module.
"""

from collections.abc import Callable
from types import CodeType
from typing import Any

from tremula.handlers.decorators import Loop
from tremula.handlers.references import References


def loop_used_by(function: Callable[..., Any], default: Loop) -> Loop:
    """Return the library that a function names, or else the one that the code it refers to uses."""
    code = getattr(function, "__code__", None)
    names = set(code.co_names if type(code) is CodeType else ())  # a mock imitates one
    if not names & {"trio", "asyncio"}:
        names = {module.partition(".")[0] for module in References(function).libraries}
    if "trio" in names:
        return "trio"
    return "asyncio" if "asyncio" in names else default
