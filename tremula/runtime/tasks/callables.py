"""Run any kind of user callable to its end: job functions, hooks and veto rules.

The type of a callable does not say whether calling it does the work. A lambda or a decorator may
return a coroutine, a future or a generator. So callers decide by the returned value: they wait for
awaitables and futures, and raise `NotRun` for work that nothing will ever start.
"""

import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AsyncContextDecorator, ContextDecorator, suppress
from contextvars import ContextVar
from functools import partial
from itertools import starmap
from types import AsyncGeneratorType, FunctionType, GeneratorType, MethodType
from typing import Final, NoReturn

from tremula.lazy_imports import trio
from tremula.runtime.tasks.wrong_loop import wrong_loop_behind

SCALARS: Final = frozenset((type(None), bool, int, float, str, bytes))
_DEFERRED: Final = (
    Future, GeneratorType, AsyncGeneratorType, map, filter, starmap, FunctionType, MethodType,
    partial, ContextDecorator, AsyncContextDecorator,
)  # fmt: skip
"""Types whose code runs only when the value is iterated, called, entered or waited for."""

ON_ASYNCIO: Final = ContextVar("on_asyncio", default=False)
"""Whether this is a user function that runs in the loop of `asyncio_thread`."""


class NotRun(TypeError):
    """A function returned its work instead of doing it."""


def is_async(function: object) -> bool:
    """Return whether `function` is declared async, so that it can be called on the event loop."""
    return inspect.iscoroutinefunction(_call_target(function))


def errors_in(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, or those inside a group, such as the one from a nursery."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from errors_in(each)
    elif error is not None:
        yield error


def validate_callable(function: object) -> str | None:
    """Return why calling `function` can never run its code, or None."""
    called = _call_target(function)
    if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
        return "is a generator function, so calling it runs nothing: use return instead of yield"
    if isinstance(called, type) and any("__call__" in vars(base) for base in called.__mro__):
        return "is a class, so calling it does not run its __call__ method: pass an instance"
    return None


def call_blocking[T](function: Callable[[T], object], argument: T) -> object:
    """Call a sync function in this thread, and wait here if it returns a future.

    Return its result, or an awaitable that the caller must pass to `resolve`. Raises NotRun.
    """
    pid = os.getpid()
    try:
        result = function(argument)
    except BaseException as error:
        if os.getpid() != pid:
            _exit_forked_child(error)
        raise
    if os.getpid() != pid:
        _exit_forked_child(SystemExit())
    if type(result) in SCALARS:
        return result
    while isinstance(result, Future):
        result = result.result()
    return result if inspect.isawaitable(result) else _reject_deferred(result)


def _exit_forked_child(error: BaseException) -> NoReturn:
    """Exit as Python would. The child must neither report an outcome nor wait for more work."""
    status = 1
    try:
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            status = error.code or 0
        else:
            traceback.print_exception(error)
        sys.stdout.flush()
    finally:
        os._exit(status)


async def await_future[T](future: Future[T]) -> T:
    """Wait for a future under trio, and cancel it if the wait is cancelled."""
    done, token = trio.Event(), trio.lowlevel.current_trio_token()

    def wake(_: Future[T]) -> None:
        with suppress(trio.RunFinishedError):  # the future outlived the event loop
            token.run_sync_soon(done.set)

    future.add_done_callback(wake)
    try:
        await done.wait()
    finally:
        future.cancel()
    return future.result()


def running_future() -> Future[None]:
    """Return a future that `await_future` cannot cancel."""
    future: Future[None] = Future()
    future.set_running_or_notify_cancel()
    return future


async def resolve(result: object) -> object:
    """Await `result`, and what that returns, until it is a plain value. Raises NotRun.

    Works under trio and under asyncio, and raises WrongLoop if the code needs the other one.
    """
    while result is not None:
        if inspect.isawaitable(result):
            try:
                result = await result
            except Exception as error:
                if wrong_loop := wrong_loop_behind(error):
                    raise wrong_loop from wrong_loop.__cause__
                raise
        elif not isinstance(result, Future):
            return _reject_deferred(result)
        elif trio.lowlevel.in_trio_task():
            result = await await_future(result)
        else:
            import asyncio  # slow to import, and already loaded wherever this line runs

            result = await asyncio.wrap_future(result)
    return None


def leaves(result: object) -> Iterator[object]:
    """Yield the values in `result`, at any depth, that are neither containers nor scalars."""
    pending, seen = [result], set()
    while pending:
        value = pending.pop()
        if type(value) in SCALARS:
            continue
        if not isinstance(value, list | tuple | dict | set | frozenset):
            yield value
        elif id(value) not in seen:
            seen.add(id(value))
            pending += value.values() if isinstance(value, dict) else value


def _reject_deferred(result: object) -> object:
    """Return `result`, or raise NotRun if it is or contains deferred work."""
    for value in leaves(result):
        if isinstance(value, _DEFERRED) or inspect.isawaitable(value) or _is_async_object(value):
            kind = type(value).__name__
            what = kind if value is result else f"{type(result).__name__} with {kind} in it"
            raise NotRun(
                f"the function returned {what}, so its work has not run: call, await or iterate"
                " it inside the function"
            )
    return result


def _is_async_object(value: object) -> bool:
    return callable(value) and is_async(value)


def _call_target(function: object) -> object:
    """Return the function or class that a call of `function` reaches first.

    `__wrapped__` is not followed: a sync decorator may run the async function itself.
    """
    while isinstance(function, partial):
        function = function.func
    is_direct = isinstance(function, FunctionType | type) or inspect.isroutine(function)
    if is_direct or inspect.iscoroutinefunction(function):
        return function
    return getattr(function, "__call__", None)  # noqa: B004
