"""Find what an import has left that forks of its process could not share."""

import fcntl
import inspect
import os
import random
import socket
import stat
import sys
import threading
import weakref
from contextlib import suppress
from typing import Any, Final

from trio import run as run_trio

from tremula.worker.live_objects import atexit_functions, classes, instances
from tremula.worker.output_files import open_descriptors, written_files

_FORK_AWARE: Final = frozenset({
    "certifi", "colorama", "coverage", "django", "logging", "multiprocessing", "sentry_sdk",
    "tremula", "weakref",
})  # fmt: skip
"""Packages whose exit functions concern only the process in which they run."""
_WITH_GLOBAL_GENERATOR: Final = ("numpy.random", "torch")


def unforkable_state(own_descriptor: int) -> str | None:
    """Name something that would not work in any fork."""
    if _has_threads():
        return "a thread"
    _, compressed = written_files()
    if compressed:
        return "a compressed file"
    if _has_stateful_descriptors(own_descriptor):
        return "a connection or a file that is open for reading"
    return None


def exclusive_state() -> str | None:
    """Name something that only one fork may have."""
    if functions := exclusive_exit_functions():
        return f"the exit function {functions[0]!r}"
    if _has_random_generator():
        return "a random number generator"
    return None


def exclusive_exit_functions() -> list[object]:
    """Return those that might save one process's data, or remove what all of them use."""
    functions = atexit_functions()
    for finalizer in _finalizers():
        call = finalizer.peek()
        if call and not isinstance(call[0], classes("tempfile.TemporaryDirectory")):
            functions.append(call[1])
    return [each for each in functions if _package_of(each) not in _FORK_AWARE]


def _finalizers() -> list["weakref.finalize[Any, Any]"]:
    """Return those that would be called at the exit."""
    return [each for each in instances("weakref.finalize") if each.atexit]


def detach_temporary_folders() -> list[str]:
    """Take over the removal of each `TemporaryDirectory`, so that all forks can use it."""
    folders = []
    for finalizer in _finalizers():
        call = finalizer.peek()
        if call and isinstance(call[0], classes("tempfile.TemporaryDirectory")):
            owner, _, _, options = call
            finalizer.atexit = False
            if options.get("delete", True):
                folders.append(os.path.abspath(owner.name))
    return folders


def has_listener() -> bool:
    """Return whether this process holds a port, which a second import could not open."""
    sockets = [each for each in instances("socket.socket") if each.fileno() >= 0]
    return any(each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) for each in sockets)


def _package_of(function: object) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]


def _has_random_generator() -> bool:
    """Reseeding would be cheaper, but a generator does not show whether its seed was chosen."""
    if any(name in sys.modules for name in _WITH_GLOBAL_GENERATOR):
        return True
    # These notice a fork, or draw only the order of tasks or the masks of WebSocket frames.
    owners = [vars(random), run_trio.__globals__]
    owners += map(vars, instances("tempfile._RandomNameSequence"))
    harmless = {id(value) for owner in owners for value in owner.values()}
    for writer in classes("aiohttp.http.WebSocketWriter"):
        defaults = [each.default for each in inspect.signature(writer).parameters.values()]
        harmless.update(map(id, defaults))
    return any(
        id(each) not in harmless and not isinstance(each, random.SystemRandom)
        for each in instances("random.Random")
    )


def _has_threads() -> bool:
    try:
        return len(os.listdir("/proc/self/task")) > 1  # includes those of native libraries
    except OSError:
        return threading.active_count() > 1


def _has_stateful_descriptors(own: int) -> bool:
    """Files that are only written, such as logs, can be shared. An SQLite database cannot."""
    for descriptor in open_descriptors() - {0, 1, 2, own}:
        with suppress(OSError):  # the listing's own descriptor
            mode = os.fstat(descriptor).st_mode
            is_read = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
            if stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode) or (stat.S_ISREG(mode) and is_read):
                return True
    return False
