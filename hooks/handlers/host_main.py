"""The process that runs Python handlers: `python -m hooks.handlers.host_main`.

`host` starts it and may kill it at any time. It exchanges msgpack with the node over its original
stdin and stdout. Handlers get /dev/null as stdin, and their output goes to stderr, which the node
logs.

The host exits with its node. A dedicated thread waits for EOF on the pipe, so even a handler that
blocks the event loop cannot keep the process alive. The same thread dispatches sync handlers to
their threads and asyncio handlers to their loop, so they do not wait for trio's loop either.
"""

import gc
import os
import signal
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, partialmethod
from math import inf
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final

import trio

from hooks.handlers import frames
from hooks.handlers.callbacks import Callbacks
from hooks.handlers.inprocess import no_function
from hooks.handlers.threads import Threads
from hooks.limits import HookLimits
from hooks.registry import Function, Registry
from tremula.events.ancestry import ClusterId
from tremula.runtime.api.context import Clients, HookContext, Origin
from tremula.runtime.api.decorators import CALLBACKS, Loop
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import TryAgain
from tremula.runtime.calls.attempt import call_async, call_sync
from tremula.runtime.calls.context import JobContext, attach, context_class
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.outcomes import Outcome, outcome_to_wire
from tremula.runtime.loading.loop_choice import choose_loop, project_loop
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.signal_handlers import replace_handler
from tremula.shadowing import share_with_folders
from tremula.values.encoding import keep_tail

if TYPE_CHECKING:
    from hooks.handlers.asyncio_attempts import AsyncioAttempts

_READ_BYTES = 64 * 1024
_LATE_SECONDS = 0.1
_MISSING: Final[tuple[None, Loop]] = None, "trio"  # a built-in handler, or a removed one


class _Pipes:
    """The pipes to the node, moved to descriptors that handlers do not use."""

    def __init__(self) -> None:
        self._in = os.dup(0)
        self._out = os.dup(1)
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.close(nothing)
        os.dup2(2, 1)
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")  # type: ignore[union-attr]
        self._lock = threading.Lock()  # handlers send results and logs from their threads
        self._collecting = threading.Lock()
        self._collected: list[bytes] = []
        self._is_writing = False
        self.is_in_child = False  # in a process that a handler has forked
        os.register_at_fork(after_in_child=self._close_in_child)

    def _close_in_child(self) -> None:
        """A child with the pipes would hide this process's death, and could corrupt its frames."""
        if not self.is_in_child:
            self.is_in_child = True
            os.close(self._in)
            os.close(self._out)

    def read(self) -> bytes:
        return os.read(self._in, _READ_BYTES)

    def send(self, *message: object) -> None:
        """Write one message. Blocks while the node is not reading."""
        self.write(frames.pack(*message))

    def write_batched(self, packed: bytes) -> None:
        """Write a packed message in one batch with those of other threads. Hot path.

        Each read costs the node as much as processing a message.
        """
        with self._collecting:
            self._collected.append(packed)
            if self._is_writing:
                return
            self._is_writing = True
        while True:
            time.sleep(0)  # let threads that finish at the same time add theirs
            with self._collecting:
                messages, self._collected = self._collected, []
                if not messages:
                    self._is_writing = False
                    return
            self.write(b"".join(messages))

    def write(self, packed: bytes) -> None:
        """Write packed messages without interleaving them with others."""
        if self.is_in_child:  # it has returned from an async handler
            os._exit(1)
        with self._lock:
            try:
                sent = os.write(self._out, packed)
                while sent < len(packed):
                    sent += os.write(self._out, memoryview(packed)[sent:])
            except BrokenPipeError:
                _exit()


class _ResultBuffer:
    """Buffers the results of async attempts, and sends those of one loop iteration together.

    This halves the node's cost per attempt.
    """

    def __init__(self, pipes: _Pipes) -> None:
        self._pipes = pipes
        self._lock = threading.Lock()
        self._collected: list[bytes] = []
        self._has_results = trio.Event()
        self._wait_begins = threading.Event()

    def add(self, packed: bytes, call_soon: Callable[..., object] | None = None) -> None:
        """Queue a result from trio's loop, or from asyncio's with its `call_soon`. Hot path."""
        with self._lock:
            is_first = not self._collected
            self._collected.append(packed)
        if is_first:
            if call_soon is None:
                self._has_results.set()
            else:
                call_soon(self._send)
            self._wait_begins.set()

    def begin(self, nursery: trio.Nursery) -> None:
        """Start sending for as long as the nursery is open.

        The thread starts now, because the first handler may block the loop before any task runs.
        """
        threading.Thread(target=self._send_late, daemon=True).start()
        nursery.start_soon(self._send_all)

    async def _send_all(self) -> None:
        while True:
            await self._has_results.wait()
            self._has_results = trio.Event()
            self._send()

    def _send_late(self) -> None:
        """Send results from a thread, in case a handler is blocking the event loop.

        Otherwise finished attempts would run again when the process is killed for that handler.
        """
        while True:
            self._wait_begins.wait()
            self._wait_begins.clear()
            time.sleep(_LATE_SECONDS)  # ample time for the loop to send them itself
            self._send()

    def _send(self) -> None:
        with self._lock:
            results, self._collected = self._collected, []
        if results:
            self._pipes.write(b"".join(results))


@dataclass(slots=True, eq=False, repr=False)
class _PipeLog:
    """The logger in a handler's context, which forwards lines to the node's log."""

    _pipes: _Pipes
    _handler: str
    _attempt_id: int  # of the attempt that these lines belong to

    def _write(self, level: str, message: str, /, **fields: object) -> None:
        plain = {name: keep_tail(str(value), _READ_BYTES) for name, value in fields.items()}
        named = {**plain, "handler": self._handler}
        text = keep_tail(str(message), _READ_BYTES)
        if self._pipes.is_in_child:
            print(text, *(f"{name}={value}" for name, value in named.items()))
        else:
            self._pipes.send(frames.LOG, level, text, named, self._attempt_id)

    debug = partialmethod(_write, "debug")
    info = partialmethod(_write, "info")
    warning = partialmethod(_write, "warning")
    error = partialmethod(_write, "error")


@dataclass(slots=True, eq=False, repr=False)
class _PipeJobChannel:
    """Implements `JobChannel`."""

    _pipes: _Pipes
    _attempt_id: int
    is_cancelled: bool = False

    def report(self, text: str, percent: int | None) -> None:
        text = keep_tail(text, _READ_BYTES)
        if self._pipes.is_in_child:
            print(text)
        else:
            self._pipes.send(frames.JOB_OUTPUT, self._attempt_id, text, percent)


class _HostClients:
    """The node's clients for handlers, imported on first use."""

    def __init__(self, factory: str, arguments: dict[str, object], nursery: trio.Nursery) -> None:
        self._factory = factory
        self._arguments = arguments
        self._nursery = nursery
        self._lock = threading.Lock()
        self._clients: Clients | None = None

    def of_async(self, origin: Origin) -> Any:
        return self._opened().of_async(origin)

    def of_asyncio(self, origin: Origin) -> Any:
        return self._opened().of_asyncio(origin)

    def of_sync(self, origin: Origin) -> Any:
        return self._opened().of_sync(origin)

    def _opened(self) -> Clients:
        with self._lock:  # several handlers may get here at once
            if self._clients is None:
                self._clients = resolve_name(self._factory)(self._nursery, self._arguments)
            return self._clients


class _BuiltIn:
    """The host's built-in handler functions, each imported when its type first runs."""

    def __init__(self, factories: Mapping[str, Any], nursery: trio.Nursery) -> None:
        self._factories = factories
        self._nursery = nursery
        self._opened: dict[str, Any] = {}

    def function(self, kind: str, settings: Mapping[str, Any]) -> Function | None:
        """Return the function for a handler of this type with these settings, or None."""
        if kind not in self._factories:
            return None
        if kind not in self._opened:
            name, arguments = self._factories[kind]
            self._opened[kind] = resolve_name(name)(self._nursery, arguments)
        return partial(self._opened[kind].run, settings=settings)


class _Server:
    """Runs the attempts that the node requests."""

    def __init__(
        self, pipes: _Pipes, registry: Registry, limits: HookLimits, settings: Mapping[str, Any]
    ) -> None:
        self._pipes = pipes
        self._limits = limits
        self._client = settings["client"]
        self._factories = settings["built_in"]
        self._built_in: _BuiltIn | None = None
        self._clients: Clients | None = None
        self._registry = registry
        self._functions: dict[str, tuple[Function, Loop | None]] = {}  # sync ones have no loop
        self._loops: dict[str, Loop] = {}
        self._choosing = threading.Lock()
        self._asyncio: AsyncioAttempts | None = None
        self._callbacks = Callbacks(limits)
        self._serving = trio.CancelScope()
        self._results = _ResultBuffer(pipes)
        self._starting: deque[tuple[Function, tuple[Any, ...]]] = deque()  # async attempts
        self._is_task_scheduled = False  # a task for `_starting` is scheduled but has not begun
        self._scopes: dict[int, trio.CancelScope] = {}  # for running async attempts
        self._job_channels: dict[int, _PipeJobChannel] = {}  # for attempts that run jobs
        self._threads = Threads(partial(pipes.send, frames.STUCK))
        self._start_task: Callable[[Callable[[], Awaitable[None]]], None]  # set by `serve`

    async def serve(self, reader: frames.FrameReader, loaded: Sequence[object]) -> None:
        """Start up, report what was `loaded`, and run attempts until the process is killed."""
        async with trio.open_nursery() as nursery:
            self._built_in = _BuiltIn(self._factories, nursery)
            if self._client is not None:
                factory, arguments = self._client
                self._clients = _HostClients(factory, arguments, nursery)
            token = trio.lowlevel.current_trio_token()
            self._start_task = lambda task: token.run_sync_soon(nursery.start_soon, task)
            self._results.begin(nursery)
            on_messages = partial(self._dispatch, token, nursery)
            threading.Thread(
                target=_read_forever, args=(self._pipes, reader, on_messages), daemon=True
            ).start()
            await self._start_up(trio.current_time() + self._limits.host_callbacks_ms_max / 1000)
            errors = list(self._callbacks.errors.values())
            self._pipes.send(frames.READY, *loaded, errors, bool(CALLBACKS))
            with self._serving:
                while self._callbacks.errors:
                    await trio.sleep(self._limits.host_restart_ms_max / 1000)
                    await self._start_up(inf)
                await trio.sleep_forever()
            self._log_errors("shut-down failed", await self._callbacks.shut_down())
            self._pipes.send(frames.STOPPED)

    async def _start_up(self, deadline: float) -> None:
        """Run the pending callbacks. The pools that they open then help to choose the loops."""
        await self._callbacks.start_up(deadline)
        self._log_errors("start-up failed", set(self._callbacks.errors.values()))
        for handler_id, function in self._registry.functions.items():
            if error := self._callbacks.error_for(function):
                self._functions[handler_id] = partial(self._try_again, error), None
            else:
                loop = self._loop_of(handler_id) if is_async(function) else None
                self._functions[handler_id] = function, loop

    def _try_again(self, error: str, context: HookContext) -> None:
        raise TryAgain(error, hold_handler_ms=self._limits.host_restart_ms_max)

    def _log_errors(self, message: str, errors: Iterable[str]) -> None:
        for error in errors:
            self._pipes.send(frames.LOG, "error", message, {"reason": error}, 0)

    def _loop_of(self, handler_id: str) -> Loop:
        """Choose a handler's loop once, and start asyncio for the first one that needs it."""
        with self._choosing:
            if handler_id not in self._loops:
                self._loops[handler_id] = choose_loop(self._registry.functions[handler_id])
            if self._loops[handler_id] == "asyncio" and self._asyncio is None:
                from hooks.handlers.asyncio_attempts import AsyncioAttempts  # slow to import

                self._asyncio = AsyncioAttempts(self._end_on_asyncio)
            return self._loops[handler_id]

    def _dispatch(
        self, token: trio.lowlevel.TrioToken, nursery: trio.Nursery, messages: list[tuple[Any, ...]]
    ) -> None:
        """Pass each message to a thread or a loop, and wake each loop only once. Hot path."""
        batches: dict[Loop, list[tuple[Any, ...]]] = {"trio": [], "asyncio": []}
        for message in messages:
            if message[0] == frames.STOP:
                token.run_sync_soon(self._serving.cancel)
                continue
            if message[0] == frames.CANCEL:
                if channel := self._job_channels.get(message[1]):
                    channel.is_cancelled = True
                for batch in batches.values():
                    batch.append(message)
                continue
            function, loop = self._functions.get(message[2], _MISSING)
            if message[-1]:  # it runs a job, which can be cancelled from now on
                self._job_channels[message[1]] = _PipeJobChannel(self._pipes, message[1])
            if loop is not None:
                batches[loop].append(message)
            elif function is not None:
                job = partial(self._run_sync, function, *message[1:])
                self._threads.submit(message[1], message[8] / 1000, job)
        if batches["trio"]:
            token.run_sync_soon(self._on_messages, nursery, batches["trio"])
        if batches["asyncio"] and self._asyncio is not None:
            self._asyncio.loop.call_soon_threadsafe(self._on_asyncio_messages, batches["asyncio"])

    def _on_asyncio_messages(self, messages: list[tuple[Any, ...]]) -> None:
        assert self._asyncio is not None, "this is its loop"
        for message in messages:
            if message[0] == frames.RUN:
                _, attempt_id, handler_id, name, *fields = message
                function = self._registry.functions[handler_id]
                context = self._context(attempt_id, name, fields)
                deadline = Deadline(fields[4], time.monotonic)
                attempt = call_async(function, context, deadline.is_overdue)
                self._asyncio.start(attempt, attempt_id, context, deadline)
            elif message[0] == frames.CANCEL:
                self._asyncio.cancel(message[1])

    def _end_on_asyncio(self, attempt_id: int, context: HookContext, outcome: Outcome) -> None:
        assert self._asyncio is not None, "this is its loop"
        self._job_channels.pop(attempt_id, None)
        self._results.add(
            self._pack_outcome(attempt_id, outcome, context), self._asyncio.loop.call_soon
        )

    def _on_messages(self, nursery: trio.Nursery, messages: list[tuple[Any, ...]]) -> None:
        for message in messages:
            if message[0] == frames.RUN:
                function, _ = self._functions.get(message[2], _MISSING)
                if message[-2] is not None and self._built_in is not None:
                    function = self._built_in.function(*message[-2])
                if function is None:
                    self._job_channels.pop(message[1], None)
                    self._results.add(self._pack_outcome(message[1], no_function(message[2])))
                else:
                    self._starting.append((function, message))
            elif scope := self._scopes.get(message[1]):
                # Async only: a sync handler cannot be stopped. It ends or is reported as stuck.
                scope.cancel()
        self._ensure_task(nursery)

    def _ensure_task(self, nursery: trio.Nursery) -> None:
        """Make sure that a task is scheduled if any async attempts are waiting."""
        if self._starting and not self._is_task_scheduled:
            self._is_task_scheduled = True
            nursery.start_soon(self._run_waiting, nursery)

    async def _run_waiting(self, nursery: trio.Nursery) -> None:
        """Run waiting async attempts one after another. Hot path.

        If a handler suspends, the next task takes over, so handlers that never suspend share a
        task.
        """
        self._is_task_scheduled = False
        while self._starting:
            function, (_, attempt_id, _, name, *fields) = self._starting.popleft()
            self._ensure_task(nursery)
            context = self._context(attempt_id, name, fields)
            deadline = Deadline(fields[4], time.monotonic)
            attempt = call_async(function, context, deadline.is_overdue)
            await self._run_async(attempt, attempt_id, context, deadline)

    async def _run_async(
        self, attempt: Awaitable[Outcome], attempt_id: int, context: HookContext, deadline: Deadline
    ) -> None:
        self._scopes[attempt_id] = scope = trio.CancelScope()
        attach(context, scope=scope)
        if context.cancelled:
            scope.cancel()
        outcome = await deadline.under_trio(attempt, context)
        del self._scopes[attempt_id]
        self._job_channels.pop(attempt_id, None)
        self._results.add(self._pack_outcome(attempt_id, outcome, context))

    def _run_sync(
        self, function: Function, attempt_id: int, handler_id: str, name: str, *fields: Any
    ) -> None:
        context = self._context(attempt_id, name, fields)
        deadline = Deadline(fields[4], time.monotonic)
        try:
            outcome = call_sync(function, context, deadline.is_overdue)
        except BaseException as error:
            outcome = failure_of(error)
        if not self._threads.end(attempt_id):
            self._job_channels.pop(attempt_id, None)
        elif isinstance(outcome, Outcome):
            self._job_channels.pop(attempt_id, None)
            self._pipes.write_batched(self._pack_outcome(attempt_id, outcome, context))
        elif self._loop_of(handler_id) == "asyncio" and self._asyncio is not None:
            self._asyncio.loop.call_soon_threadsafe(
                self._asyncio.start, outcome, attempt_id, context, deadline
            )
        else:
            self._start_task(partial(self._run_async, outcome, attempt_id, context, deadline))

    def _context(self, attempt_id: int, name: str, fields: Sequence[Any]) -> HookContext:
        deliveries, attempt, token, cluster_id, _, coalesced, traceparent, built_in, queue = fields
        deliveries = tuple(map(Delivery.from_wire, deliveries))
        return context_class(deliveries[-1], None if built_in else queue)(
            deliveries=deliveries,
            handler=name,
            attempt=attempt,
            fencing_token=token,
            cluster_id=ClusterId.of(*cluster_id),
            log=_PipeLog(self._pipes, name, attempt_id),
            coalesced=coalesced,
            traceparent=traceparent,
            clients=self._clients,
            job=self._job_channels.get(attempt_id),
        )

    def _pack_outcome(
        self, attempt_id: int, outcome: Outcome, context: HookContext | None = None
    ) -> bytes:
        try:
            outcome = within_limits(outcome, self._limits, is_job=isinstance(context, JobContext))
            return frames.pack(frames.DONE, attempt_id, outcome_to_wire(outcome))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            return self._pack_outcome(attempt_id, failure_of(error))


def main() -> None:
    """Load the modules that the first message names, then run attempts until the node exits."""
    # Ctrl-C never reaches this process, and the node stops it with SIGKILL. A SIGINT can only come
    # from a handler's `interrupt_main`, which would abort all other attempts. SIG_IGN is not used,
    # because child processes would inherit it.
    replace_handler(signal.SIGINT, lambda number, frame: None)
    pipes = _Pipes()
    reader = frames.FrameReader(64 * 1024 * 1024)
    start: tuple[Any, ...] = ()
    while not start:
        data = pipes.read()
        if not data:
            return
        for message in reader.feed(data):
            start = message
    _, version, *more = start
    if version != frames.VERSION:
        pipes.send(frames.REFUSED, f"host speaks version {frames.VERSION}, node {version}")
        return
    settings = more[0]
    gc.freeze()  # later collections skip the modules that are imported so far
    try:
        project_loop()  # refuses an invalid value
        registry, *loaded = _load(pipes, settings["sources"], settings["paths"])
    except BaseException:  # including SystemExit from a module: report it to the node
        pipes.send(frames.REFUSED, keep_tail(traceback.format_exc(), _READ_BYTES))
        return
    if "built_in" not in settings:  # a validation, which runs no callbacks
        pipes.send(frames.READY, *loaded, [], False)
        return
    limits = HookLimits(**settings["limits"])
    trio.run(_Server(pipes, registry, limits, settings).serve, reader, loaded)


def _load(pipes: _Pipes, sources: Sequence[Any], paths: Sequence[str]) -> tuple[Any, ...]:
    """Import the code of the handlers. Return their registry, and the first fields of READY."""
    if not any(sources):  # the first webhook waits for this process, so it imports little
        return Registry(), [], [], []
    from hooks.configuration.discovery import load_code
    from hooks.configuration.sections import CodeSources

    sys.path += paths
    share_with_folders(paths)
    code = load_code(CodeSources(*sources), on_load=partial(pipes.send, frames.LOADING))
    found = [
        [f.handler_id, f.where, f.pattern, _plain(f.options), f.policy] for f in code.registry.found
    ]
    problems = [[each.name, each.text, each.suggestion] for each in code.problems]
    return code.registry, found, problems, code.files


def _plain(options: Mapping[str, object]) -> dict[str, object]:
    """Return a decorator's options with None for each value that msgpack cannot encode.

    No option accepts such a value, and validation later rejects the None.
    """
    plain: dict[str, object] = {}
    for key, value in options.items():
        try:
            frames.pack(value)
            plain[key] = value
        except (TypeError, ValueError, OverflowError, RecursionError):
            plain[key] = None
    return plain


def _read_forever(pipes: _Pipes, reader: frames.FrameReader, on_messages: Any) -> None:
    """Pass on incoming messages, with one call for all that a read completes."""
    try:
        while data := pipes.read():
            if messages := list(reader.feed(data)):
                on_messages(messages)
    finally:
        _exit()


def _exit() -> None:
    """Kill this process and all that its handlers started, without any cleanup."""
    if os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os._exit(1)  # started manually, in a shell's process group


if __name__ == "__main__":
    main()
