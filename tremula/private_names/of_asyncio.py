"""The private names of asyncio, by the part of Tremula that needs them.

Workflows must know how their tasks wait for each other, for which there is no public interface.
"""

import asyncio
import gc
import inspect
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final

from tremula.private_names import require, unsupported

_LIBRARY: Final = f"the asyncio of Python {sys.version.split()[0]}"


def waiters_of(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the tasks and futures that the end of a task or future would advance."""
    for callback, _ in future._callbacks or ():
        for candidate in _referenced_by(callback):
            if isinstance(candidate, asyncio.Future) and candidate is not future:
                yield candidate


def _referenced_by(callback: Any) -> list[object]:
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [owner._parent_task]  # type: ignore[attr-defined]
    if owner is not None:  # a task that awaits it
        return [owner]
    if getattr(callback, "__module__", None) == "asyncio.tasks":  # `gather`, `wait` and `shield`
        cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
        return [cell.cell_contents for name, cell in cells if name in ("outer", "waiter")]
    return []


def is_gather(future: asyncio.Future[Any]) -> bool:
    return hasattr(future, "_children")


def children_of(gather: Any) -> list[asyncio.Future[Any]]:
    return list(gather._children)


def unretrieved_error(future: asyncio.Future[Any]) -> BaseException | None:
    """Return a task's exception if nothing has awaited or asked for it, and leave it so."""
    return future._exception if future._log_traceback else None


def was_cancelled(gather: Any) -> bool:
    """Check whether a `gather` has passed a cancellation on to its tasks."""
    return bool(gather._cancel_requested)


def intercept_failure(gather: Any, on_failure: Callable[[BaseException], None]) -> None:
    """Report the first error of one `gather`, which stays pending until `fail` is called."""

    def set_exception(error: BaseException) -> None:
        gather.set_exception = gather.set_result = lambda _: None
        on_failure(error)

    if not inspect.isfunction(gather.set_exception):  # it is still the method
        gather.set_exception = set_exception


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set the exception of a pending future, even if its failure is intercepted."""
    if not future.done():
        type(future).set_exception(future, error)


def blocker_of(task: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Return the plain future that a task waits for, directly or through other tasks."""
    blocker: asyncio.Future[Any] | None = task
    while isinstance(blocker, asyncio.Task):
        blocker = blocker._fut_waiter  # type: ignore[attr-defined]
    return None if blocker is None or blocker.done() else blocker


def handled_error(task: asyncio.Future[Any]) -> BaseException | None:
    """Return the exception in whose innermost `except` or `finally` block a task is blocked."""
    handled = None
    coroutine = task.get_coro() if isinstance(task, asyncio.Task) else None
    while inspect.iscoroutine(coroutine):
        # A suspended coroutine refers to that exception last, after its variables and its stack.
        last = gc.get_referents(coroutine)[-1]
        if isinstance(last, BaseException):
            handled = last
        coroutine = coroutine.cr_await
    return handled


def check_for_workflows() -> None:
    """Try the functions above on real tasks, because a name can stay while its meaning changes."""

    def run() -> None:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(_probe())

    with ThreadPoolExecutor(1) as pool:  # this thread may be running a loop
        pool.submit(run).result()


async def _probe() -> None:
    blocker = asyncio.get_running_loop().create_future()

    async def block_on(wait: Callable[[], Awaitable[Any]]) -> None:
        await wait()

    async def clean_up() -> None:
        try:
            raise LookupError
        except LookupError:
            await blocker

    plain = asyncio.create_task(block_on(lambda: blocker))
    cleanup = asyncio.create_task(block_on(clean_up))
    waiting = asyncio.create_task(asyncio.wait([blocker]))
    timed = asyncio.create_task(asyncio.wait_for(blocker, 3_600))
    await asyncio.sleep(0)
    _expect("Future._callbacks", lambda: plain in waiters_of(blocker))
    _expect("Task._fut_waiter", lambda: blocker_of(plain) is blocker)
    _expect("the callback of wait", lambda: blocker_of(waiting) in list(waiters_of(blocker)))
    _expect(
        "the callback of wait_for", lambda: blocker_of(timed) in [blocker, *waiters_of(blocker)]
    )
    _expect("the callback of shield", lambda: asyncio.shield(blocker) in waiters_of(blocker))
    _expect(
        "the exception state of a coroutine",
        lambda: isinstance(handled_error(cleanup), LookupError) and handled_error(plain) is None,
    )
    gathered = asyncio.gather(blocker, return_exceptions=True)
    _expect("the callback of gather", lambda: gathered in waiters_of(blocker))
    blocker.set_result(None)
    await gathered
    _expect("_GatheringFuture._children", lambda: children_of(gathered) == [blocker])
    failed = asyncio.get_running_loop().create_future()
    failed.set_exception(LookupError())
    _expect("Future._exception", lambda: isinstance(unretrieved_error(failed), LookupError))
    failed.exception()
    _expect("Future._log_traceback", lambda: unretrieved_error(failed) is None)

    errors: list[BaseException] = []
    held = asyncio.gather(asyncio.get_running_loop().create_future())
    intercept_failure(held, errors.append)
    held.cancel()
    _expect("_GatheringFuture._cancel_requested", lambda: was_cancelled(held))
    await asyncio.sleep(0)
    _expect("the failure of gather", lambda: bool(errors) and not held.done())

    group = asyncio.TaskGroup()
    await group.__aenter__()  # `async with` would wrap the error in a group
    child = group.create_task(asyncio.sleep(0))
    _expect("TaskGroup._parent_task", lambda: asyncio.current_task() in list(waiters_of(child)))
    await group.__aexit__(None, None, None)


def _expect(what: str, holds: Callable[[], bool]) -> None:
    try:
        is_unchanged = holds()
    except Exception as error:
        raise unsupported(_LIBRARY, what) from error
    if not is_unchanged:
        raise unsupported(_LIBRARY, what)


def check_for_simulator() -> None:
    """Check the names in simulation/testing/virtual_loop.py."""
    require(_LIBRARY, asyncio, ["_get_running_loop", "_set_running_loop", "tasks._GatheringFuture"])
    overridden = ["_selector", "_write_to_self", "_process_events", "_check_closed"]
    with closing(asyncio.SelectorEventLoop()) as loop:
        require(_LIBRARY, loop, ["_ready", "_scheduled", *overridden])
        require(_LIBRARY, asyncio.gather(loop.create_future()), ["_children"])


def default_executor_of(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    """Return the executor of `asyncio.to_thread`, if the loop has one."""
    if hasattr(loop, "_default_executor"):
        candidates = [loop._default_executor]
    else:  # a compiled loop, such as uvloop's, hides its attributes
        candidates = gc.get_referents(loop)
    return next((each for each in candidates if isinstance(each, ThreadPoolExecutor)), None)
