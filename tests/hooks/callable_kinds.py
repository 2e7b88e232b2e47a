"""The kinds of callable that a job function or a handler can be, all wrapping the same work.

When loaded as a handler module, this registers each kind under its name.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import trio
import trio.lowlevel

from tremula.effects import put
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

Function = Callable[[Any], Any]


def in_executor(function: Function, argument: object) -> object:
    """Start `function` in another thread, and return its future."""
    executor = ThreadPoolExecutor(1)
    future = executor.submit(function, argument)
    executor.shutdown(wait=False)
    return future


def runnable(work: Function, async_work: Function) -> dict[str, Function]:
    """Return callables whose work runs if the caller waits for their result."""

    class AsyncObject:
        async def __call__(self, argument: object) -> object:
            return await async_work(argument)

    class SyncObject:
        def __call__(self, argument: object) -> object:
            return async_work(argument)

    class AwaitableClass:
        def __init__(self, argument: object) -> None:
            self.argument = argument

        def __await__(self) -> Generator[Any, Any, object]:
            return AsyncObject()(self.argument).__await__()

    @wraps(async_work)
    def decorated(argument: object) -> object:
        return async_work(argument)

    @wraps(async_work)
    def with_own_loop(argument: object) -> object:
        return in_executor(lambda _: asyncio.run(asyncio.sleep(0, work(argument))), None)

    async def returns_coroutine(argument: object) -> object:
        return async_work(argument)

    async def returns_future(argument: object) -> object:
        result = await async_work(argument)
        return in_executor(lambda _: result, None)

    return {
        "lambda": lambda argument: async_work(argument),
        "partial": partial(async_work),
        "partial_of_lambda": partial(lambda _, argument: async_work(argument), 1),
        "partial_of_object": partial(AsyncObject()),
        "async_object": AsyncObject(),
        "sync_object": SyncObject(),
        "awaitable_class": AwaitableClass,
        "decorated": decorated,
        "with_own_loop": with_own_loop,
        "returns_coroutine": returns_coroutine,
        "returns_future": returns_future,
        "lambda_of_two_coroutines": lambda argument: returns_coroutine(argument),
        "future": lambda argument: in_executor(work, argument),
        "future_of_coroutine": lambda argument: in_executor(async_work, argument),
    }


def generator(argument: object) -> Iterator[None]:
    """Run only when iterated."""
    yield


async def async_generator(argument: object) -> AsyncIterator[None]:
    """Run only when iterated."""
    yield


class Sender:
    """A class that does its work only when an instance is called."""

    def __init__(self, argument: object = None) -> None:
        pass

    async def __call__(self, argument: object) -> None:
        pass


def _coroutine() -> object:
    coroutine = Sender()(None)
    coroutine.close()  # avoids the warning that it was never awaited
    return coroutine


async def _returns_generator(argument: object) -> object:
    return generator(argument)


REFUSED: dict[str, Function] = {
    "generator": generator,
    "async_generator": async_generator,
    "partial_of_generator": partial(generator),
    "callable_class": Sender,
}
NOT_RUN: dict[str, Function] = {
    "returns_generator": lambda argument: generator(argument),
    "returns_async_generator": lambda argument: async_generator(argument),
    "async_returns_generator": _returns_generator,
    "returns_function": lambda argument: generator,
    "returns_partial": lambda argument: partial(print, argument),
    "returns_async_object": lambda argument: Sender(),
    "returns_map": lambda argument: map(print, [argument]),
    "returns_coroutines": lambda argument: [_coroutine()],
    "returns_nested_coroutine": lambda argument: {"sent": [1, (_coroutine(),)]},
    "returns_effect_and_coroutine": lambda argument: [put("k", "v"), _coroutine()],
    "context_manager": contextmanager(generator),
}


def _handle(context: HookContext) -> object:
    if context.event.value == b"raise":
        raise ValueError("it ran")
    return put("ran", "yes")


async def _handle_async(context: HookContext) -> object:
    assert context.cancel_scope.deadline > trio.current_time()
    await trio.sleep(3600 if context.event.value == b"hang" else 0)
    return _handle(context)


RUNNABLE = runnable(_handle, _handle_async)
for _name, _function in (RUNNABLE | NOT_RUN).items():
    globals()[f"handler_{_name}"] = hook(name=_name, loop="trio")(_function)
