"""Futures that stay usable if a signal handler raises in the thread that waits for them."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from operator import attrgetter
from typing import Any


class _Condition(threading.Condition):
    # The inherited methods are Python code, in which KeyboardInterrupt leaves the lock held.
    __enter__ = property(attrgetter("_lock.__enter__"))
    __exit__ = property(attrgetter("_lock.__exit__"))


def new_future() -> Future[Any]:
    """Return a future that an interrupted caller cannot leave locked."""
    future: Future[Any] = Future()
    future._condition = _Condition()
    return future
