"""Guess from what an import has left whether to fork it, and protect its files and generators.

Preloading means that one process, the template, imports the user's code, and the processes that run
it (runners) are its forks. This class applies if the project has not declared `preload`.
`Preloading` describes when each method is called.

If only one fork can have the import's state, the first runner is still forked, so that the import's
exit functions are called once, by the process that has used that state.
"""

import atexit
import gc
import logging
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final
from weakref import WeakSet

from tremula.runtime.compat import generators, import_state
from tremula.runtime.compat.exit_functions import call_exit_functions
from tremula.runtime.compat.output_files import SharedFiles
from tremula.runtime.interpreter.live_objects import instances
from tremula.runtime.interpreter.open_files import file_id, flush, written_files
from tremula.runtime.interpreter.preloading import Forks, Preloading, can_fork_imports

log: Final = logging.getLogger("tremula.jobs")


class GuessedPreloading(Preloading):
    """Create this before the code is imported."""

    def __init__(self) -> None:
        super().__init__()
        self._shared = SharedFiles()
        self._files: WeakSet[Any] = WeakSet()  # to flush after each job
        self._libraries: set[str] = set()  # whose exit functions all forks inherit
        self._module_count = 0

    @contextmanager
    def importing(self, *, is_template: bool) -> Iterator[None]:
        with generators.watch_seeds() if is_template else nullcontext():
            yield
        gc.unfreeze()  # the code may have hidden its objects
        self._shared.end_import()

    def prepare_forks(self, own_descriptor: int) -> Forks:
        unforkable = import_state.unforkable_state(own_descriptor)
        obstacle = unforkable or import_state.exclusive_state()
        self.temporary_folders = import_state.detach_temporary_folders()
        flush(instances("logging.handlers.BufferingHandler"))  # or each fork would write them
        plain, _ = written_files()
        self._files.update(plain)
        self._libraries = import_state.libraries_with_exit_functions()
        if not can_fork_imports():
            return Forks.NONE
        if obstacle is None:
            return Forks.ALL
        self.warnings.append(
            f"the import has left {obstacle}, so each process imports the code: declare"
            " preload = false (TREMULA_PRELOAD=false), or move that to an @on_startup function to"
            " share memory and start processes faster"
        )
        if instances("multiprocessing.synchronize.SemLock"):
            self.warnings.append(
                f"because of {obstacle}, processes do not share `multiprocessing` locks"
            )
        return Forks.NONE if unforkable else Forks.FIRST

    def share_files(self) -> list[int]:
        return self._shared.share()

    def after_fork(self) -> None:
        generators.reseed()

    def after_startup(self) -> None:
        self._find_files()

    def after_job(self, *, is_idle: bool) -> None:
        if is_idle and len(sys.modules) != self._module_count:  # a new module may have opened files
            self._find_files()
        if self._files:
            flush(self._files)

    def before_last_runners_exit(self) -> None:
        if import_state.exclusive_exit_functions():
            atexit._run_exitfuncs()  # after the runners', they might overwrite what those save

    def call_exit_functions(self, *, is_last: bool) -> None:
        call_exit_functions(self._libraries, is_last=is_last)

    def _find_files(self) -> None:
        """Find the open output files, and warn of those that several processes would damage."""
        self._module_count = len(sys.modules)
        plain, compressed = written_files()
        new = [each for each in plain if each not in self._files]
        for name in self._unshared(each for each in new if "w" in getattr(each, "mode", "")):
            log.warning('each process that opens %s overwrites it: use the mode "a"', name)
        for name in self._unshared(compressed):
            log.warning("several processes would corrupt %s: put os.getpid() in its name", name)
        self._files = self._files.union(plain)  # another thread may be iterating

    def _unshared(self, files: Iterable[Any]) -> set[str]:
        """Return the paths of the files that other processes may open independently."""
        names = {str(getattr(each, "name", "")) for each in files}
        known = {None, *self._shared.descriptors}
        pid = str(os.getpid())
        return {name for name in names if pid not in name and file_id(name) not in known}
