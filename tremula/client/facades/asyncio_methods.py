"""Offer the methods of the client's classes to asyncio, as proxy.py does to blocking code.

A method that only makes requests is awaited directly, on the caller's loop. If `_direct` returns
None, it runs in the client's background trio thread, the portal.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import wraps
from typing import Any, ClassVar, Concatenate

from tremula.client.connection.drivers.asyncio import AsyncioDriver
from tremula.client.facades.proxy import Form, Proxy, SharedIterator, SharedMethod, SharedStream


def async_method[S, **P, T](
    method: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[Proxy[S], P], Coroutine[Any, Any, T]]:
    """Wrap a method as an asyncio coroutine."""

    @wraps(method)
    async def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> T:
        target = self._direct(AsyncioDriver)
        if target is None:
            return await asyncio.wrap_future(self._begin(method, *args, **kwargs))
        return await method(target, *args, **kwargs)

    return call


def async_stream_method[S, **P, T](
    method: Callable[Concatenate[S, P], AsyncIterator[T]],
) -> Callable[Concatenate[Proxy[S], P], AsyncIterator[T]]:
    """Wrap an iterator method that needs the portal as an asyncio iterator."""

    @wraps(method)
    async def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        portal, target = self._resolve()
        iterator = method(target, *args, **kwargs)
        while True:
            try:
                item = await asyncio.wrap_future(portal.call(lambda: anext(iterator)))
            except StopAsyncIteration:
                return
            yield item

    return call


def async_iterator_method[S, **P, T](
    method: Callable[Concatenate[S, P], AsyncIterator[T]],
) -> Callable[Concatenate[Proxy[S], P], AsyncIterator[T]]:
    """Wrap an iterator method that only makes requests as an asyncio iterator."""

    @wraps(method)
    async def call(self: Proxy[S], /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        target = self._direct(AsyncioDriver)
        if target is None:
            iterator = async_stream_method(method)(self, *args, **kwargs)
        else:
            iterator = method(target, *args, **kwargs)
        async for item in iterator:
            yield item

    return call


class AsyncioForm(Form):
    """A proxy whose shared methods are asyncio coroutines."""

    _wrappers: ClassVar = {
        SharedMethod: async_method,
        SharedIterator: async_iterator_method,
        SharedStream: async_stream_method,
    }
