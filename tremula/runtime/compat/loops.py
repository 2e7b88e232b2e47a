"""Guess trio or asyncio for a user's function before it runs (docs/adr/0064).

`References` lists the modules and names that the function uses, and `_classify` says which loop
each module needs. If the project has set a loop, only clear evidence overrides it (`_needed_loop`).
Otherwise weaker evidence counts too (`_likely_loop`).

In doubt the choice is trio, which ran all async functions in earlier releases.
"""

import inspect
import re
import sys
from collections.abc import Iterable
from functools import cache
from itertools import pairwise
from types import FunctionType
from typing import Any, Final

from tremula.runtime.compat.references import References, instructions, module_of
from tremula.runtime.interpreter.modules import (
    OWN_PACKAGES,
    imported_modules,
    is_user_file,
    namespace_of,
)
from tremula.runtime.project import BY_PROJECT, GUESSED, Decision, Loop
from tremula.runtime.tasks.callables import is_async

_PORTABLE: Final = frozenset(("anyio", "httpcore", "httpx", "sniffio"))  # these run on both loops
_TRIO_CLIENT: Final = frozenset(("tremula.client.api.client", "tremula.client.api.key_value"))
_STARTS_ASYNCIO: Final = frozenset(("asyncio.run", "run_until_complete"))  # fails inside asyncio
# The async methods of Django's ORM, such as `aget` and `abulk_create`.
_ASYNC_ORM: Final = re.compile(
    "async for|a(get|create|save|delete|update|count|exists|first|last|latest|earliest|bulk|in_bulk"
    "|aggregate|contains|refresh|add|remove|clear|set|authenticate|enqueue)(_|$)"
)


def guess_loop(function: Any, of_project: str | None, *, follows_project: bool) -> Decision:
    """Return the loop that a function plainly needs, or the project's, or a likely one. Slow."""
    found = References(function)
    used = set(map(_classify, found.libraries))
    used |= {loop for loop in ("asyncio", "trio") if f"open_{loop}_client" in found.names}
    if of_project is None:
        loop: str = _likely_loop(function, found, used, follows_project)
    else:
        loop = _needed_loop(found, used) or of_project
    plain = of_project or "asyncio"
    if loop == plain:
        return Decision(loop, BY_PROJECT if of_project else GUESSED)
    warning = f'a guess has chosen {loop}: declare loop="{loop}" or "{plain}" in the decorator'
    return Decision(loop, GUESSED, warning)


def needs_main_thread(function: object) -> bool:
    """An async function may set signal handlers, or use an SQLite connection from its import."""
    if not is_async(function):
        return False
    found = References(function)
    return "sqlite3" in found.libraries or bool(found.names & {"signal", "open_signal_receiver"})


def _needed_loop(found: References, used: set[str]) -> Loop | None:
    """Return the only loop on which the code can work, if that is plain."""
    if _starts_asyncio(found) and not found.names & {"run_in_executor", "sync_to_async"}:
        return "trio"
    uses_trio = "trio" in used or "context.cancel_scope" in found.names
    if "asyncio" in used:
        return None if uses_trio else "asyncio"
    if uses_trio or (_uses_blocking_orm(found, used) and found.names & {"objects", "save"}):
        return "trio"
    return None


def _starts_asyncio(found: References) -> bool:
    return bool(found.names & _STARTS_ASYNCIO and "asyncio.to_thread" not in found.names)


def _uses_blocking_orm(found: References, used: set[str]) -> bool:
    """Django refuses blocking queries under asyncio."""
    is_async = "asyncio library" in used or any(map(_ASYNC_ORM.match, found.names))
    return "django.db.models.base" in found.libraries and not is_async


def _likely_loop(function: Any, found: References, used: set[str], follows_project: bool) -> Loop:
    """Decide by the nearest evidence: in the function, in its modules, or in the project."""
    if "trio" in used or _starts_asyncio(found):
        return "trio"
    if "asyncio" in used:
        return "asyncio"
    if "context.cancel_scope" in found.names or _awaits_only_its_argument(function):
        return "trio"
    if "django" in used and any(map(_ASYNC_ORM.match, found.names)):
        return "asyncio"
    if _uses_blocking_orm(found, used):
        return "trio"
    if "asyncio library" in used:
        return "asyncio"
    # The function may share connections with its neighbours, so it follows them.
    nearby = set(map(_classify, _imports(found.user_modules)))
    if not nearby & {"trio", "asyncio", "asyncio library"}:
        project = filter(_is_users, imported_modules()) if follows_project else ()
        nearby = used | set(map(_classify, _imports(project)))
    return "trio" if "trio" in nearby or nearby <= {"portable", "neutral"} else "asyncio"


def _classify(module: str) -> str:
    """Return what the use of a module says about the loop.

    trio, asyncio      it is that loop, or is written for it
    asyncio library    it imports asyncio, or is not loaded yet
    portable           it works on both loops
    django             the answer depends on which methods of the ORM are used
    library            any other third-party package
    neutral            the user's code, ours, or the standard library
    """
    return _classify_cached(module, len(sys.modules))


@cache
def _classify_cached(module: str, _module_count: int) -> str:
    """The count invalidates the cache, because a start-up callback may import a library."""
    package, words = module.partition(".")[0], module.replace("_", ".").split(".")
    if _is_users(module):
        return "neutral"
    if package in _PORTABLE:
        return "portable"
    if package == "django":
        return "django"
    if "trio" in words or module in _TRIO_CLIENT:
        return "trio"
    if "asyncio" in words:
        return "asyncio"
    if package in sys.stdlib_module_names or package in OWN_PACKAGES:
        return "neutral"
    if package != module:
        return _classify(package)
    loaded = [name for name in imported_modules() if name.partition(".")[0] == package]
    imported = {name.partition(".")[0] for name in _imports(loaded)}
    if "trio" in imported:
        return "portable" if imported & {"asyncio", "anyio"} else "trio"
    return "asyncio library" if imported & {"asyncio", "aiohttp"} or not loaded else "library"


def _is_users(module: str) -> bool:
    return is_user_file(namespace_of(module).get("__file__"))


def _imports(modules: Iterable[str]) -> set[str]:
    """Return the modules from which the globals of `modules` come."""
    return {module_of(value) for name in modules for value in list(namespace_of(name).values())}


def _awaits_only_its_argument(function: Any) -> bool:
    """Return whether every await is like `await context.client.get()`, which needs no library."""
    if not (type(function) is FunctionType and function.__code__.co_flags & inspect.CO_COROUTINE):
        return False
    code = function.__code__
    first_loaded: dict[object, object] = {}  # by the line and column where an expression starts
    for step, following in pairwise(instructions(code)):
        start = step.positions and (step.positions.lineno, step.positions.col_offset)
        root = first_loaded.setdefault(start, step.argval)
        if following.opname in ("GET_AWAITABLE", "GET_AITER") and (root,) != code.co_varnames[:1]:
            return False
    return code.co_argcount > 0
