"""Detect code that may run on after an async job was cancelled."""

import os
import sys
import threading
import traceback
from typing import Final

from tremula.handlers.references import is_user_file
from tremula.processes.process_tree import ProcessTree

_POOL_CALLS: Final = ("_WorkItem.run", "WorkerThread._handle_job")  # of asyncio and of trio


def has_leftovers() -> bool:
    """Return whether this runner has a descendant or a busy thread. Their job is unknown."""
    keeper = os.getppid()
    tree = ProcessTree(lambda process: process.parent == keeper)
    return _has_busy_thread() or any(each.pid != os.getpid() for each in tree.members())


def _has_busy_thread() -> bool:
    frames = sys._current_frames()
    for thread in threading.enumerate():
        is_ours = thread is threading.main_thread() or thread.name.startswith("tremula")
        if is_ours or thread.ident not in frames:
            continue
        for frame, _ in traceback.walk_stack(frames[thread.ident]):
            code = frame.f_code
            if code.co_qualname in _POOL_CALLS or is_user_file(code.co_filename):
                return True
    return False
