"""Calls from other threads into the trio client, independent of the client's classes."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future, wait
from functools import wraps
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    overload,
)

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

    def _resolve(self) -> tuple[Caller, S_co]:
        """Return that thread's portal, and the object."""
        raise NotImplementedError

    def _begin(
        self,
        method: Callable[Concatenate[S_co, P], Awaitable[T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Future[T]:
        """Call a method of the object in that thread."""
        portal, target = self._resolve()
        return portal.call(lambda: method(target, *args, **kwargs))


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


def blocking_iterator(method: Callable[..., AsyncIterator[T]]) -> Callable[..., Iterator[T]]:
    """Wrap a trio iterator method as a blocking iterator."""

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


class Form:
    """Replaces the shared methods that a class inherits with functions of one calling style."""

    _wrappers: ClassVar[dict[type, Callable[[Any], object]]]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in dir(cls):
            declared: Any = getattr(cls, name, None)
            if wrap := cls._wrappers.get(type(declared)):
                setattr(cls, name, wrap(declared.method))


class SharedMethod(Generic[P, T]):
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


class SharedIterator(Generic[P, T]):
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


class SharedAttribute(property, Generic[T]):
    """Declares a read-only attribute that has the same name on the proxy's object."""

    def __set_name__(self, owner: type, name: str) -> None:
        super().__init__(lambda proxy: getattr(proxy._resolve()[1], name))

    if TYPE_CHECKING:

        def __get__(self, proxy: Any, owner: type | None = None) -> T: ...  # type: ignore[override]


class BlockingForm(Form):
    """A proxy whose shared methods block."""

    _wrappers: ClassVar = {SharedMethod: blocking, SharedIterator: blocking_iterator}
