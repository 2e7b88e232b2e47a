"""`@job_middleware`: code that wraps each attempt in this process."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, TypeVar

from tremula.runtime.calls.context import JobContext

F = TypeVar("F", bound=Callable[[JobContext], Iterator[None]])

MIDDLEWARE: Final[dict[object, Callable[[JobContext], AbstractContextManager[None]]]] = {}
"""From the outermost to the innermost."""


def job_middleware(function: F) -> F:
    """Run a generator function around each attempt of a job or workflow, sync or async.

    It gets the `JobContext`, and the attempt runs at its one `yield`, which raises the attempt's
    exception. It may raise another, but catching it does not make the attempt succeed.
    """
    is_generator = inspect.isgeneratorfunction(function)
    if not is_generator:
        raise TypeError("@job_middleware expects a sync function with one `yield`")
    # A module that is loaded again, as by each simulated node, replaces its middleware.
    is_global = "<locals>" not in function.__qualname__
    key = function.__code__ if is_global else function
    MIDDLEWARE[key] = contextmanager(function)
    return function
