"""Offer the async methods of the client's classes as blocking methods.

A method that only makes requests runs in the caller's thread, on a driver that blocks, so that its
coroutine never suspends. Any other runs in the *portal*, a trio client in a background thread.

A proxy class declares each method once, as in `put = SharedMethod(Client.put)`. When a subclass
also inherits a `Form`, those declarations are replaced: by blocking functions for `BlockingForm`,
and by coroutines for `AsyncioForm`.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from functools import wraps
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Protocol,
    overload,
)

from tremula.client.connection.drivers import CallerDriver
from tremula.client.connection.drivers.blocking import BlockingDriver, complete, release_if_held

_POLL_S: Final = 0.25 if sys.platform == "win32" else None
"""On Windows, Ctrl-C does not interrupt a wait for a lock."""


class PortalCalls(Protocol):
    """The part of a `Portal` that a proxy needs."""

    def call[T](self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Run an async function in the client's thread."""


class Proxy[S]:
    """A proxy for an object of the client."""

    def _direct(self, driver: type[CallerDriver]) -> S | None:
        """Return the object on this driver, or None if the call must go through the portal."""
        return None

    def _peek(self) -> S:
        """Return the object to read an attribute, without starting the portal."""
        target = self._direct(BlockingDriver)
        return self._resolve()[1] if target is None else target

    def _resolve(self) -> tuple[PortalCalls, S]:
        """Return the portal, and the object in its thread."""
        raise NotImplementedError

    def _begin[**P, T](
        self,
        method: Callable[Concatenate[S, P], Awaitable[T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Future[T]:
        """Call a method of the object in that thread."""
        portal, target = self._resolve()
        return portal.call(lambda: method(target, *args, **kwargs))


def wait_for_result[T](future: Future[T], poll_interval_s: float | None = _POLL_S) -> T:
    try:
        # The future's own ways to wait are not safe from KeyboardInterrupt.
        finished = threading.Lock()
        finished.acquire()
        future.add_done_callback(lambda _: finished.release())
        while not finished.acquire(timeout=poll_interval_s or -1):
            pass
        return future.result()
    except BaseException:
        release_if_held(future._condition)
        future.cancel()  # Interrupted, so the result is no longer needed.
        raise


def blocking[S, **P, T](
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[Proxy[S], P], T]:
    """Wrap an async method as a blocking method."""

    @wraps(method)
    def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        target = self._direct(BlockingDriver)
        if target is None:
            return wait_for_result(self._begin(method, *args, **kwargs))
        return complete(method(target, *args, **kwargs))

    return call


def blocking_stream[T](method: Callable[..., AsyncIterator[T]]) -> Callable[..., Iterator[T]]:
    """Wrap an async iterator method that needs the portal as a blocking iterator."""

    @wraps(method)
    def call(self: Proxy[Any], /, *args: Any, **kwargs: Any) -> Iterator[T]:
        portal, target = self._resolve()
        iterator = method(target, *args, **kwargs)
        while True:
            try:
                yield wait_for_result(portal.call(lambda: anext(iterator)))
            except StopAsyncIteration:
                return

    return call


def blocking_iterator[T](method: Callable[..., AsyncGenerator[T]]) -> Callable[..., Iterator[T]]:
    """Wrap an async generator method that only makes requests as a blocking iterator."""

    @wraps(method)
    def call(self: Proxy[Any], /, *args: Any, **kwargs: Any) -> Iterator[T]:
        target = self._direct(BlockingDriver)
        if target is None:
            yield from blocking_stream(method)(self, *args, **kwargs)
            return
        iterator = method(target, *args, **kwargs)
        try:
            while True:
                yield complete(anext(iterator))
        except StopAsyncIteration:
            return
        except GeneratorExit:
            complete(iterator.aclose())

    return call


class Form:
    """Replaces the shared methods that a class inherits with functions of one calling style."""

    _wrappers: ClassVar[dict[type, Callable[[Any], object]]]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in dir(cls):
            declared: Any = getattr(cls, name, None)
            if wrap := cls._wrappers.get(type(declared)):
                setattr(cls, name, wrap(declared.method))


class SharedMethod[**P, T]:
    """Declares a trio method once for the blocking and the asyncio form of a proxy."""

    def __init__(self, method: Callable[Concatenate[Any, P], Awaitable[T]]) -> None:
        self.method = method

    if TYPE_CHECKING:

        @overload
        def __get__(self, proxy: None, owner: type) -> Callable[Concatenate[Any, P], Any]: ...
        @overload
        def __get__(self, proxy: BlockingForm, owner: type) -> Callable[P, T]: ...
        @overload
        def __get__(self, proxy: Form, owner: type) -> Callable[P, Coroutine[Any, Any, T]]: ...
        def __get__(self, proxy: Form | None, owner: type) -> Any: ...


class SharedIterator[**P, T]:
    """Like `SharedMethod`, for a method that returns an async iterator."""

    def __init__(self, method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> None:
        self.method = method

    if TYPE_CHECKING:

        @overload
        def __get__(self, proxy: None, owner: type) -> Callable[Concatenate[Any, P], Any]: ...
        @overload
        def __get__(self, proxy: BlockingForm, owner: type) -> Callable[P, Iterator[T]]: ...
        @overload
        def __get__(self, proxy: Form, owner: type) -> Callable[P, AsyncIterator[T]]: ...
        def __get__(self, proxy: Form | None, owner: type) -> Any: ...


class SharedStream[**P, T](SharedIterator[P, T]):
    """A `SharedIterator` that subscribes, and so runs in the portal's thread."""


class SharedAttribute[T](property):
    """Declares a read-only attribute that has the same name on the proxy's object."""

    def __set_name__(self, owner: type, name: str) -> None:
        super().__init__(lambda proxy: getattr(proxy._peek(), name))

    if TYPE_CHECKING:

        def __get__(self, proxy: Any, owner: type | None = None) -> T: ...  # type: ignore[override]


class BlockingForm(Form):
    """A proxy whose shared methods block."""

    _wrappers: ClassVar = {
        SharedMethod: blocking,
        SharedIterator: blocking_iterator,
        SharedStream: blocking_stream,
    }
