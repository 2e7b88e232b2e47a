"""Whether the processes are forks of one import, or each imports the code itself.

A worker or a node starts a *template* process, which imports the user's code. *Runners* are the
processes that execute it. With preloading they are forks of the template, which saves memory and
time. These processes call the methods of `Preloading` at each stage of their lives.
"""

import atexit
import sys
import threading
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from enum import Enum, auto

from tremula.runtime import project
from tremula.runtime.interpreter.open_files import flush, written_files


class Forks(Enum):
    """The runners that are forked from the template's import. The others import the code."""

    ALL = auto()
    FIRST = auto()
    NONE = auto()


def can_fork_imports() -> bool:
    """Return False on macOS, whose libraries abort a fork of a process that has used them.

    Even `urllib` uses them, to find the proxy. `multiprocessing` avoids forks there too.
    """
    return sys.platform != "darwin"


class Preloading:
    """Follows the project's `preload`. The empty methods exist for `GuessedPreloading`."""

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self.temporary_folders: Sequence[str] = ()  # for the supervisor to remove

    def importing(self, *, is_template: bool) -> AbstractContextManager[None]:
        """Surround the import of the code."""
        return nullcontext()

    def prepare_forks(self, own_descriptor: int) -> Forks:
        """Finish the template's import, and return which runners inherit it."""
        preload = project.setting("preload")
        is_shared = preload == "true" or (preload is None and can_fork_imports())
        if not is_shared:
            atexit._run_exitfuncs()  # this import has only served to find the functions
        plain, _ = written_files()
        flush(plain)  # or each fork would write their buffers
        if is_shared and preload is None and threading.active_count() > 1:
            self.warnings.append(
                "the import has started a thread, which forked processes do not inherit: start it"
                " in an @on_startup function, or declare `preload` (TREMULA_PRELOAD)"
            )
        return Forks.ALL if is_shared else Forks.NONE

    def share_files(self) -> list[int]:
        """Return the descriptors that later imports of the code inherit."""
        return []

    def after_fork(self) -> None:
        """Prepare a new runner."""

    def after_startup(self) -> None:
        """Note what a runner's start-up callbacks have opened."""

    def after_job(self, *, is_idle: bool) -> None:
        """Save a job's output. Hot path."""

    def before_last_runners_exit(self) -> None:
        """Finish the supervisor's own import. Only Django's worker has one."""

    def call_exit_functions(self, *, is_last: bool) -> None:
        """`is_last` says that the supervisor is stopping. The runner must exit afterwards."""
        atexit._run_exitfuncs()
