"""What a runner cleans up after each job, and before it exits.

A runner is a process for user code, and usually a fork. It cannot rely on Python's own shutdown: it
may be killed because of a later job, and it leaves with `os._exit` so that it never returns into
the code of the process that forked it.
"""

import atexit
import gc
import signal
import threading
import time
from contextlib import suppress
from typing import Final

from tremula.runtime.calls.logs import log
from tremula.runtime.interpreter.live_objects import classes, instances
from tremula.runtime.interpreter.open_files import end_streams, flush, written_files

_EXECUTOR: Final = "concurrent.futures.Executor"
_CLOSED_BY_DESTRUCTORS: Final = (
    "zipfile.ZipFile",
    "shelve.Shelf",
    "tempfile._TemporaryFileWrapper",
)
_TIMERS: Final = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


class Cleanup:
    def __init__(self) -> None:
        self._job_timers: list[int] = []

    def after_startup(self) -> None:
        """Note the interval timers that are free. One that runs now, as for a profiler, stays."""
        self._job_timers = [each for each in _TIMERS if not signal.getitimer(each)[0]]

    def after_job(self, job_id: int, *, is_idle: bool) -> None:
        """Cancel the job's alarms, unless other jobs are running. Hot path."""
        if is_idle:
            for timer in self._job_timers:
                if signal.getitimer(timer)[0]:
                    signal.setitimer(timer, 0)
                    log.warning("cancelled an alarm that was left set", extra={"job_id": job_id})

    def before_exit(self, threads_s: float) -> None:
        """Wait for threads, call the exit functions and finish the files, in Python's order."""
        gc.disable()  # a collection would copy the template's pages
        gc.unfreeze()
        objects = instances(_EXECUTOR, *_CLOSED_BY_DESTRUCTORS)
        for each in objects:
            if isinstance(each, classes(_EXECUTOR)):
                with suppress(Exception):  # a subclass may take other arguments
                    each.shutdown(wait=False)
        _join_threads(threads_s)
        atexit._run_exitfuncs()
        plain, compressed = written_files()
        flush(plain)
        end_streams(compressed)
        for each in compressed:
            each.close()
        for each in objects:
            if not isinstance(each, classes(_EXECUTOR)):
                each.close()


def _join_threads(timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join(max(deadline - time.monotonic(), 0))
            if timeout_s and thread.is_alive():
                log.warning("the process exits although the thread %s still runs", thread.name)
