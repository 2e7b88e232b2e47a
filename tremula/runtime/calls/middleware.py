"""Middleware: code that wraps each attempt in this process."""

import inspect
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from importlib import import_module
from typing import Any, Final

from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.context import JobContext

Wrapper = Callable[[Any], AbstractContextManager[None]]
Middleware = OrderedDict[object, Wrapper]
"""From the outermost to the innermost."""

JOB_MIDDLEWARE: Final[Middleware] = OrderedDict()
HOOK_MIDDLEWARE: Final[Middleware] = OrderedDict()


def job_middleware[F: Callable[[JobContext], Iterator[None]]](function: F) -> F:
    """Run a generator function around each attempt of a job or workflow, sync or async.

    It gets the `JobContext`, and the attempt runs at its one `yield`, which raises the attempt's
    exception. It may raise another, but catching it does not make the attempt succeed.
    """
    _register(JOB_MIDDLEWARE, "@job_middleware", function)
    return function


def hook_middleware[H: Callable[[HookContext], Iterator[None]]](function: H) -> H:
    """Like `job_middleware`, for hooks. It gets the `HookContext`. One function can have both."""
    _register(HOOK_MIDDLEWARE, "@hook_middleware", function)
    return function


def add_outermost(table: Middleware, function: Callable[[Any], Iterator[None]]) -> None:
    """Register our own middleware around the user's."""
    table[function] = contextmanager(function)
    table.move_to_end(function, last=False)


def django_middleware() -> tuple[Wrapper, ...]:
    """Return what looks after Django's connections, once anything has imported its ORM."""
    return _load_django_middleware() if "django.db" in sys.modules else ()


def close_django_connections() -> None:
    """Close the database connections that this thread has opened through Django. Hot path."""
    if django_middleware():
        sys.modules["tremula.django.middleware"].close_connections()


@cache
def _load_django_middleware() -> tuple[Wrapper, ...]:
    if import_module("django").VERSION < (4, 1):  # it has no health checks
        return ()
    return (import_module("tremula.django.middleware").check_connections,)


def _register(table: Middleware, decorator: str, function: Callable[[Any], Iterator[None]]) -> None:
    is_generator = inspect.isgeneratorfunction(function)
    if not is_generator:
        raise TypeError(f"{decorator} expects a sync function with one `yield`")
    # A module that is loaded again, as by each simulated node, replaces its middleware.
    is_global = "<locals>" not in function.__qualname__
    key = function.__code__ if is_global else function
    table[key] = contextmanager(function)
