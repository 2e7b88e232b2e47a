"""`job.output` and `current_step().output`: write the live output of one start.

`write` only fills a buffer, so it is the same in sync and async code. A *sender* passes the buffer
to the cluster in the background: a task on the function's event loop, or else a thread. The sender
only makes output prompt. What makes it complete is `flush`, which the owner of the start awaits
before it commits.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple

from tremula import errors
from tremula.jobs.options import as_json
from tremula.jobs.output_buffer import OutputBuffer
from tremula.lazy_imports import trio
from tremula.limits.output import OUTPUT_INTERVAL_MS
from tremula.runtime.api.context import ClientUnavailable, HookContext
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.outcomes import Outcome, Succeeded
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.tasks.coroutines import finish
from tremula.values import typed_json, zoned_json

log: Final = logging.getLogger("tremula.jobs")

REQUEST: Final = "job.output"
_RESEND_S: Final = 1.0
_TEMPORARY: Final = (
    errors.NoLeader,
    errors.NoMajority,
    errors.NotLeader,
    errors.OutcomeUnknown,
    errors.Overloaded,
    errors.Stopping,
    errors.Unreachable,
)
"""These are retried without a limit, because an attempt is stopped when its lease ends."""

Request = Callable[[str, list[Any]], Awaitable[Any]]


class Start(NamedTuple):
    """The first arguments of `job.output`, which name one start."""

    queue: str
    job_id: int
    token: int
    step: str = ""
    number: int = 0  # a job starts only once under each lease


class _Port(NamedTuple):
    """A client, and the clock of the event loop or the thread that uses it."""

    client_request: Request
    sleep: Callable[[float], Awaitable[None]]
    now: Callable[[], float]

    async def request(self, name: str, args: list[Any]) -> Any:
        while True:
            try:
                return await self.client_request(name, args)
            except _TEMPORARY:
                await self.sleep(_RESEND_S)


class Output:
    """The live output of the current start of a job or a step, for `JobHandle.follow`."""

    def __init__(self, start: Start, context: object, is_async: Callable[[], bool]) -> None:
        self._start = start
        self._context = context
        self._is_async = is_async
        self._buffer = OutputBuffer()
        self._has_sender = threading.Lock()  # the thread that acquires it starts one
        self._stop_sender: Callable[[], object] = lambda: None
        self._sender_task: object = None  # asyncio keeps only a weak reference
        self._is_closed = False

    def write(self, item: object) -> None:
        """Append text, or any other value as JSON, without waiting. Do not await it.

        If this start does not commit, readers drop all that it has written. Raises LimitExceeded,
        and TypeError for bytes.
        """
        if self._is_closed:
            raise RuntimeError("this start of the job or step has ended, and so has its output")
        if isinstance(item, str):
            self._buffer.add_text(item)
        elif isinstance(item, bytes | bytearray | memoryview):
            raise TypeError("output takes text or a JSON value, not bytes: decode them first")
        else:
            encoded = as_json(typed_json.encode_as_own_type(item))
            self._buffer.add_value(zoned_json.without_suffixes(encoded.encode()).decode())
        if self._has_sender.acquire(blocking=False):
            # Without a client, as for sync code in the simulator, all is left to the flush.
            with suppress(ClientUnavailable):
                self._start_sender()

    def flush(self) -> None:
        """Do nothing, because writes are sent in the background. `print(flush=True)` calls this."""

    def _start_sender(self) -> None:
        port = self._open_port()
        send = partial(self._send_in_background, port)
        # The sender has its own context, so it does not count as a task or timer of the function.
        if port.sleep is _block:
            run = partial(finish, send())
            threading.Thread(target=run, name="tremula-output", daemon=True).start()
        elif _is_on_trio():
            scope = trio.CancelScope()
            token = trio.lowlevel.current_trio_token()
            self._stop_sender = partial(token.run_sync_soon, scope.cancel)
            trio.lowlevel.spawn_system_task(_run_in_scope, scope, send, name="tremula-output")
        else:
            loop = sys.modules["asyncio"].get_running_loop()
            task = self._sender_task = Context().run(loop.create_task, send())
            self._stop_sender = partial(loop.call_soon_threadsafe, task.cancel)

    def _open_port(self) -> _Port:
        """Return the client for the calling code. Raises ClientUnavailable."""
        context = self._context
        if not isinstance(context, HookContext) or context.clients is None:
            raise ClientUnavailable("output needs a client, which comes with a node or a worker")
        if self._is_async() and _is_on_trio():
            client = context.clients.of_async(context.origin)
            return _Port(client.request, trio.sleep, trio.current_time)
        if self._is_async() and (loop := _running_asyncio_loop()):
            client = context.clients.of_asyncio(context.origin)
            return _Port(client.request, sys.modules["asyncio"].sleep, loop.time)
        blocking = context.clients.of_sync(context.origin)

        async def request(name: str, args: list[Any]) -> Any:
            return blocking.request(name, args)

        return _Port(request, _block, time.monotonic)

    async def _send_in_background(self, port: _Port) -> None:
        """Send the first batch immediately, and then one in each interval until none is left."""
        try:
            while not self._is_closed:
                batch = self._buffer.next_batch()
                if batch is None:
                    self._has_sender.release()
                    # Another thread may have written just now, and found a sender.
                    if self._buffer.is_empty or not self._has_sender.acquire(blocking=False):
                        return
                    continue
                due_at = port.now() + OUTPUT_INTERVAL_MS / 1000
                await port.request(REQUEST, [*self._start, *batch])
                self._buffer.acknowledge(batch)
                if not self._buffer.has_full_batch:
                    await port.sleep(max(0, due_at - port.now()))
        except Exception as error:  # no other sender starts, and the flush decides
            if not self._is_closed:
                log.warning("the output of job %d is held back: %s", self._start.job_id, error)


async def _run_in_scope(scope: trio.CancelScope, work: Callable[[], Awaitable[None]]) -> None:
    with scope:
        await work()


async def _block(seconds: float) -> None:
    time.sleep(seconds)  # noqa: ASYNC251 (there is no loop to block)


def _is_on_trio() -> bool:
    return "trio" in sys.modules and trio.lowlevel.in_trio_task()


def _running_asyncio_loop() -> Any:
    try:
        return sys.modules["asyncio"].get_running_loop()
    except KeyError, RuntimeError:
        return None


def close(output: Output) -> None:
    """Refuse further writes, and stop the sender."""
    if not output._is_closed:
        output._is_closed = True
        with suppress(RuntimeError):  # its loop has ended
            output._stop_sender()


async def flush(output: Output, request: Request) -> int | None:
    """Close the output and send the rest. Return the number of its start, if it has written."""
    close(output)
    while (batch := output._buffer.next_batch()) is not None:
        await request(REQUEST, [*output._start, *batch])
        output._buffer.acknowledge(batch)
    return output._start.number if output._buffer.has_written else None


async def end_job(output: Output, outcome: Outcome) -> Outcome:
    """Return a job's outcome, which is a success only if the cluster has all of its output."""
    close(output)
    if isinstance(outcome, Succeeded) and not output._buffer.is_empty:
        try:
            await flush(output, output._open_port().request)
        except (errors.TremulaError, ClientUnavailable) as error:
            error.add_note("The function has returned, but its output could not be stored.")
            return failure_of(error, error_text)
    return outcome


def end_sync_job(output: Output, outcome: Outcome) -> Outcome | Awaitable[Outcome]:
    """Like `end_job`. A function that runs in the loop of its node cannot block, and leaves the
    rest to that loop."""
    try:
        may_block = output._open_port().sleep is _block
    except ClientUnavailable:
        may_block = False
    return finish(end_job(output, outcome)) if may_block else end_job(output, outcome)
