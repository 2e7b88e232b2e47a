"""What a runner cleans up after each job, and before it exits.

It cannot leave this to Python: it may be killed for a later job, and a fork must not return into
the template's frames.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from tremula.runtime.calls.logs import log
from tremula.runtime.runner.exit_functions import call_exit_functions
from tremula.runtime.runner.import_state import libraries_with_exit_functions
from tremula.runtime.runner.live_objects import classes, instances
from tremula.runtime.runner.output_files import (
    end_streams,
    file_id,
    flush,
    shared_files,
    written_files,
)

_EXECUTOR: Final = "concurrent.futures.Executor"
_CLOSED_BY_DESTRUCTORS: Final = (
    "zipfile.ZipFile",
    "shelve.Shelf",
    "tempfile._TemporaryFileWrapper",
)
_TIMERS: Final = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


class Cleanup:
    """A template creates this before `gc.freeze` hides the objects of its import."""

    def __init__(self, *, is_template: bool) -> None:
        self._files: WeakSet[Any] = WeakSet(written_files()[0] if is_template else ())
        self._inherited = instances(_EXECUTOR, *_CLOSED_BY_DESTRUCTORS) if is_template else []
        self._libraries = libraries_with_exit_functions() if is_template else set()
        self._module_count = 0
        self._job_timers: list[int] = []

    def after_startup(self) -> None:
        """A timer that is already running, as for a profiler, belongs to the process."""
        self._job_timers = [each for each in _TIMERS if not signal.getitimer(each)[0]]
        self._find_files()

    def after_job(self, job_id: int, *, is_idle: bool) -> None:
        """Write the job's output. Unless other jobs are running, cancel its alarms. Hot path."""
        if is_idle:
            for timer in self._job_timers:
                if signal.getitimer(timer)[0]:  # cheaper than the watched `setitimer`
                    signal.setitimer(timer, 0)
                    log.warning("cancelled an alarm that was left set", extra={"job_id": job_id})
            if len(sys.modules) != self._module_count:  # a new module may have opened files
                self._find_files()
        if self._files:
            flush(self._files)

    def before_exit(self, threads_s: float, *, is_last: bool) -> None:
        """Wait for threads, call the exit functions and finish the files, in Python's order."""
        objects = self._inherited + instances(_EXECUTOR, *_CLOSED_BY_DESTRUCTORS)
        for each in objects:
            if isinstance(each, classes(_EXECUTOR)):
                with suppress(Exception):  # a subclass may take other arguments
                    each.shutdown(wait=False)
        _join_threads(threads_s)
        call_exit_functions(self._libraries, is_last=is_last)
        plain, compressed = written_files()
        flush([*self._files, *plain])
        end_streams(compressed)
        for each in compressed:
            each.close()
        for each in objects:
            if not isinstance(each, classes(_EXECUTOR)):
                each.close()

    def _find_files(self) -> None:
        self._module_count = len(sys.modules)
        plain, compressed = written_files()
        new = [each for each in plain if each not in self._files]
        for name in _unshared(each for each in new if "w" in getattr(each, "mode", "")):
            log.warning('each process that opens %s overwrites it: use the mode "a"', name)
        for name in _unshared(compressed):
            log.warning("several processes would corrupt %s: put os.getpid() in its name", name)
        self._files = self._files.union(plain)  # another thread may be iterating


def _unshared(files: Iterable[Any]) -> set[str]:
    """Return the paths of the files that other processes may open independently."""
    names = {str(getattr(each, "name", "")) for each in files}
    known = {None, *shared_files().descriptors}
    return {name for name in names if str(os.getpid()) not in name and file_id(name) not in known}


def _join_threads(timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join(max(deadline - time.monotonic(), 0))
            if timeout_s and thread.is_alive():
                log.warning("the process exits although the thread %s still runs", thread.name)
