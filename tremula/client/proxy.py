"""Calls from other threads into the trio client, independent of the client's classes."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, wait
from functools import wraps
from typing import Concatenate, Final, Generic, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
S = TypeVar("S")
S_co = TypeVar("S_co", covariant=True)

_POLL_S: Final = 0.25 if sys.platform == "win32" else None
"""On Windows, Ctrl-C does not interrupt a wait for a lock."""


class Caller(Protocol):
    """The part of a `Portal` that a proxy needs."""

    def call(self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Run an async function in the client's thread."""


class Proxy(Generic[S_co]):
    """A proxy for an object that lives in the client's thread."""

    def _begin(
        self,
        method: Callable[Concatenate[S_co, P], Awaitable[T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Future[T]:
        """Call a method of the object in that thread."""
        raise NotImplementedError


def wait_for_result(future: Future[T], poll_interval_s: float | None = _POLL_S) -> T:
    try:
        while poll_interval_s is not None and not wait([future], poll_interval_s).done:
            pass
        return future.result()
    except BaseException:
        future.cancel()  # Interrupted, so the result is no longer needed.
        raise


def blocking(
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[Proxy[S], P], T]:
    """Wrap a trio method as a blocking method."""

    @wraps(method)
    def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wait_for_result(self._begin(method, *args, **kwargs))

    return call
