"""Give the child processes of a hook its cause, so that their clients continue its chain.

The cause names the hook's event, and counts the hooks that have triggered each other so far.
Clients add it to their writes, so that the cluster can stop an endless loop.

Hooks share a process and its environment, so the variable is added to each child as it starts.
"""

from __future__ import annotations

import ctypes
import os
import shlex
import subprocess
from functools import cache, wraps
from itertools import takewhile
from typing import Any, Final

from tremula.runtime.tasks import causes

_ENV_POSITION: Final = 11  # among the arguments of `Popen.__init__`


@cache
def pass_causes_to_children() -> None:
    """Wrap `os.system` and `subprocess.Popen`, which asyncio and trio use too."""
    start, system = subprocess.Popen.__init__, os.system

    @wraps(start)
    def start_with_cause(*args: Any, **kwargs: Any) -> None:
        if (cause := _cause_of_hook()) is not None and len(args) <= _ENV_POSITION:
            given = kwargs.get("env")
            if given is None:
                kwargs["env"] = {**_inherited_environment(), **cause.to_environment()}
            else:
                kwargs["env"] = {**cause.to_environment(), **given}
        start(*args, **kwargs)

    @wraps(system)
    def system_with_cause(command: Any) -> int:
        if (cause := _cause_of_hook()) is None:
            return system(command)
        variables = shlex.join(f"{name}={text}" for name, text in cause.to_environment().items())
        return system(f"export {variables}; {os.fsdecode(command)}")

    subprocess.Popen.__init__ = start_with_cause  # type: ignore[method-assign]
    system_with_cause.__module__ = "os"  # so that `multiprocessing` can send it by name
    os.system = system_with_cause


def _inherited_environment() -> dict[str, str]:
    """Return what a child inherits. `os.environ` lacks the changes of `os.putenv` and of C code."""
    if os.name != "posix":
        return dict(os.environ)
    entries: Any = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
    variables = {}
    for entry in takewhile(lambda each: each is not None, entries or ()):
        name, _, value = os.fsdecode(entry).partition("=")
        if name:
            variables[name] = value
    return variables


def _cause_of_hook() -> causes.Cause | None:
    """A job has no chain to continue, so its children start as they would without Tremula."""
    cause = causes.current()
    return None if cause is None or cause.hops is None else cause
