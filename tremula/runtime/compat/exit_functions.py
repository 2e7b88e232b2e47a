"""Call a runner's exit functions, but let them remove no path that other processes still use.

A runner is one of a worker's processes for user code. If that code has
`atexit.register(shutil.rmtree, "cache")`, the first runner to exit would remove the folder while
the others use it. So such removals are skipped until the whole worker stops.

`_Removals` replaces `os.remove` and similar functions with guarded ones. That misses a remover
which was registered directly, as above, so an audit hook aborts that one with `_Skipped`.

A path counts as shared if the user's code or the environment spells out its name, unlike one from
`mkdtemp`, or if a library removes it whose exit function all forks have inherited.
"""

import atexit
import logging
import os
import re
import shutil
import sys
import threading
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

from tremula.runtime.interpreter.modules import imported_modules, is_user_file, namespace_of

log: Final = logging.getLogger("tremula.jobs")
_REMOVERS: Final = (os.remove, os.unlink, os.rmdir, shutil.rmtree)
_REMOVALS: Final = ("os.remove", "os.rmdir", "shutil.rmtree")  # audit events
# The audit events that open or create a path, with the position of that path in their arguments.
_WRITTEN_ARGUMENT: Final = {
    "open": 0, "os.link": 1, "os.mkdir": 0, "os.rename": 1, "os.symlink": 1, "shutil.move": 1,
    "sqlite3.connect": 0,
}  # fmt: skip


class _Skipped(Exception):
    """Stops a remover that is itself the exit function, and so cannot be replaced."""


def call_exit_functions(inherited_packages: Collection[str], *, is_last: bool) -> None:
    """`is_last` says that the whole worker is stopping. The process must exit afterwards."""
    _Removals(inherited_packages, is_last=is_last).intercept()
    report_unraisable, report = sys.unraisablehook, sys.excepthook
    sys.unraisablehook = lambda call: call.exc_type is _Skipped or report_unraisable(call)
    sys.excepthook = lambda kind, *rest: kind is _Skipped or report(kind, *rest)
    atexit._run_exitfuncs()


class _Removals:
    def __init__(self, inherited_packages: Collection[str], *, is_last: bool) -> None:
        self._inherited_packages = inherited_packages
        self._is_last = is_last
        modules = map(namespace_of, imported_modules())
        self._user_modules = [each for each in modules if is_user_file(each.get("__file__"))]
        self._skipped: dict[str, Callable[[], None]] = {}
        self._own: set[str] = set()  # opened or created during the exit, as a lock file is

    def intercept(self) -> None:
        for namespace in (vars(os), vars(shutil), *self._user_modules):
            for name, value in list(namespace.items()):
                if any(value is each for each in _REMOVERS):
                    namespace[name] = partial(self._remove, value)
        sys.addaudithook(self._audit)

    def _remove(self, remover: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        """Stand in for `os.remove` and the like: remove a path, or note that this was skipped."""
        remove = partial(remover, path, *args, **kwargs)
        caller = sys._getframe(1)
        # `rmtree` removes each file in turn. Only its folder is checked.
        is_part = _package_of(caller) == "shutil" or kwargs.get("dir_fd") is not None
        if not is_part and self._must_skip(_absolute(path), caller):
            self._skipped[_absolute(path)] = remove
        else:
            remove()

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        """Abort a remover that is itself an exit function, and note the paths that are opened."""
        if event in _REMOVALS:
            caller = sys._getframe(1)
            if event == "shutil.rmtree":  # unlike the others, it has a frame of its own
                caller = caller.f_back or caller
            is_direct = caller.f_code is call_exit_functions.__code__
            is_exit_function = is_direct or _package_of(caller) == "weakref"
            if is_exit_function and self._must_skip(_absolute(args[0]), caller):
                raise _Skipped
        elif event in _WRITTEN_ARGUMENT:
            with suppress(TypeError, OSError):  # a descriptor, or a path that is gone
                path = _absolute(args[_WRITTEN_ARGUMENT[event]])
                self._own.add(path)
                if remove := self._skipped.pop(path, None):  # the function is replacing it
                    remove()

    def _must_skip(self, path: str, caller: FrameType) -> bool:
        """Return whether a removal must not happen, because other processes share the path."""
        if threading.current_thread() is not threading.main_thread():
            return False
        if path in self._own or not self._is_shared(os.path.basename(path), caller):
            if not self._is_last and _package_of(caller) not in ("multiprocessing", "tempfile"):
                log.info("an exit function removes %s, while other processes continue", path)
            return False
        if self._is_last:
            return not os.path.lexists(path)  # another process was first
        log.info("an exit function may not remove %s until the worker stops", path)
        return True

    def _is_shared(self, name: str, caller: FrameType) -> bool:
        if str(os.getpid()) in name:
            return False
        packages = {_package_of(frame) for frame, _ in traceback.walk_stack(caller)}
        if not packages.isdisjoint(self._inherited_packages):
            return True
        return bool(re.search(rf"""["'/]{re.escape(name)}["'/]""", self._source))

    @cached_property
    def _source(self) -> str:
        texts = list(map(repr, os.environ.values()))
        for module in self._user_modules:
            with suppress(OSError):
                texts.append(Path(module["__file__"]).read_text(errors="replace"))
        return "\n".join(texts)


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
