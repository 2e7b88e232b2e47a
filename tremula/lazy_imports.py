"""Support for imports on first use (docs/adr/0071).

A program that only makes requests must not import trio: that would double its start-up time, and it
fails under gevent. Modules that such a program loads take `trio` from here, and use it only inside
functions and in annotations that are not evaluated. Python 3.15 evaluates those of a dataclass.

A fork waits until no other thread is importing for Tremula. The child would inherit half a module,
and its lock, which no thread there would ever release.
"""

import _imp
import logging  # now, so that its fork hook runs after ours: it takes a lock that imports need
import os
import sys
import time
from contextlib import suppress
from importlib import import_module
from types import FrameType
from typing import TYPE_CHECKING, Final

from tremula.shadowing import find

FORK_WAIT_S: Final = 10.0  # the import may be waiting for the thread that forks
FORK_POLL_S: Final = 0.002
_PACKAGES: Final = ("tremula", "trio", "idna", "pydantic")  # ours, and those that we call
_LOGGING_LOCK: Final = "_lock"


class _LazyTrio:
    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # tools that inspect a module's globals probe for such names
            raise AttributeError(name)
        if "trio" not in sys.modules:
            find("trio:")  # its error names a user's file that is in the way, such as queue.py
        value = getattr(import_module("trio"), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import trio as trio
else:
    trio = _LazyTrio()


def guard_forks() -> None:
    """Guard all later forks of this process."""
    if hasattr(os, "register_at_fork"):  # Windows has no fork
        os.register_at_fork(
            before=_wait_for_imports, after_in_parent=_allow_imports, after_in_child=_allow_imports
        )


def _wait_for_imports() -> None:
    deadline = time.monotonic() + FORK_WAIT_S
    _block_imports()
    while _is_another_thread_importing():
        _allow_imports()
        if time.monotonic() >= deadline:
            logging.getLogger("tremula").warning(
                "forking although another thread has been importing for %.0f s; "
                "the child will hang if it needs the same module",
                FORK_WAIT_S,
            )
            _block_imports()
            return
        time.sleep(FORK_POLL_S)
        _block_imports()


def _block_imports() -> None:
    # The order of a plain fork, and of `logging.config`, which imports under the lock of `logging`.
    getattr(logging, _LOGGING_LOCK).acquire()
    _imp.acquire_lock()


def _allow_imports() -> None:
    with suppress(RuntimeError):  # a server that forks in C may run only the child's hooks
        _imp.release_lock()
    with suppress(RuntimeError):  # in a child, `logging` has reset it
        getattr(logging, _LOGGING_LOCK).release()


def _is_another_thread_importing() -> bool:
    # A variable that held this thread's own frame would keep all stacks alive in a cycle.
    return any(map(_is_importing, sys._current_frames().values()))


def _is_importing(frame: FrameType | None) -> bool:
    """Return whether a stack is importing one of `_PACKAGES`, or importing on their behalf.

    It walks outwards from the innermost frame. Imports by the user's code do not count, because
    they may never end.
    """
    has_called_import = False
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if frame.f_code is _wait_for_imports.__code__:
            return False
        if module == "tremula.shadowing":
            if frame.f_code.co_name == "find":  # it also pauses the garbage collector
                return True
            has_called_import = False  # of a user's module
        elif module == "importlib._bootstrap":
            has_called_import = True
        elif package in _PACKAGES:
            if has_called_import or frame.f_code.co_name == "<module>":
                return True
        elif package not in sys.stdlib_module_names:
            has_called_import = False
        frame = frame.f_back
    return False
