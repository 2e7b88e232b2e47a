"""Find what an import has left that forks of its process could not share.

A worker prefers to import the user's code once, and to fork its processes from that import.
`GuessedPreloading` first looks for two kinds of obstacle. *Unforkable* state, such as a thread or a
connection, works in no fork. *Exclusive* state, such as an exit function that saves data, works in
only one.
"""

import atexit
import fcntl
import os
import socket
import stat
import sys
import threading
import weakref
from contextlib import suppress
from typing import Any, Final

from tremula.runtime.compat.generators import exclusive_generator
from tremula.runtime.compat.output_files import open_descriptors
from tremula.runtime.interpreter.live_objects import classes, instances
from tremula.runtime.interpreter.modules import is_user_file, namespace_of
from tremula.runtime.interpreter.open_files import written_files

_FORK_AWARE: Final = frozenset({
    "certifi", "colorama", "coverage", "django", "logging", "multiprocessing", "sentry_sdk",
    "tremula", "weakref",
})  # fmt: skip
"""Packages whose exit functions concern only the process in which they run."""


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
    for function in exclusive_exit_functions():
        if not _is_of_library(function):
            return f"the exit function {function!r}"
    return exclusive_generator()


def libraries_with_exit_functions() -> set[str]:
    """Return the libraries whose exit functions each fork calls, as under a forking web server."""
    return {_package_of(each) for each in exclusive_exit_functions() if _is_of_library(each)}


def _is_of_library(function: object) -> bool:
    """Return whether a function belongs to a third-party package.

    The standard library does not count, because the user may have registered `shutil.rmtree`.
    """
    file = namespace_of(str(getattr(function, "__module__", ""))).get("__file__")
    is_standard = _package_of(function) in sys.stdlib_module_names
    return file is not None and not is_standard and not is_user_file(file)


def exclusive_exit_functions() -> list[object]:
    """Return the exit functions that might save one process's data, or remove what all use."""
    functions = _atexit_functions()
    for finalizer in _finalizers():
        call = finalizer.peek()
        if call and not isinstance(call[0], classes("tempfile.TemporaryDirectory")):
            functions.append(call[1])
    return [each for each in functions if _package_of(each) not in _FORK_AWARE]


def _finalizers() -> list[weakref.finalize[Any, Any]]:
    """Return the finalizers that run at exit. `peek` gives (object, function, args, kwargs)."""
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
    return any(_is_listening(each) for each in instances("socket.socket") if each.fileno() >= 0)


def _is_listening(sock: socket.socket) -> bool:
    with suppress(OSError, AttributeError):
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    # macOS does not report that. There, a stream with a port but without a peer counts.
    if sock.type != socket.SOCK_STREAM or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    with suppress(OSError):
        sock.getpeername()
        return False
    return bool(sock.getsockname()[1])


def _package_of(function: object) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]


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


def _atexit_functions() -> list[object]:
    """Return the registered functions. `unregister` compares its argument with each of them."""
    found = []

    class Recorder:
        def __eq__(self, function: object) -> bool:
            found.append(function)
            return False

    atexit.unregister(Recorder())  # type: ignore[arg-type]
    return found
