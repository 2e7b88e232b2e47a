"""Whether the processes are forks of one import, or each imports the code itself.

A worker or a node starts a *template* process, which imports the user's code. *Runners* are the
processes that execute it. With preloading they are forks of the template, which saves memory and
time.
"""

import atexit
import sys
import threading

from tremula.runtime import project
from tremula.runtime.interpreter.open_files import flush, written_files


def can_fork_imports() -> bool:
    """Return False on macOS, whose libraries abort a fork of a process that has used them.

    Even `urllib` uses them, to find the proxy. `multiprocessing` avoids forks there too.
    """
    return sys.platform != "darwin"


def prepare_forks() -> tuple[bool, list[str]]:
    """Finish the template's import. Return whether the runners inherit it, and any warnings."""
    preload = project.setting("preload")
    is_shared = preload == "true" or (preload is None and can_fork_imports())
    if not is_shared:
        atexit._run_exitfuncs()  # this import has only served to find the functions
    plain, _ = written_files()
    flush(plain)  # or each fork would write their buffers
    warnings = []
    if is_shared and preload is None and threading.active_count() > 1:
        warnings.append(
            "the import has started a thread, which forked processes do not inherit: start it"
            " in an @on_startup function, or declare `preload` (TREMULA_PRELOAD)"
        )
    return is_shared, warnings
