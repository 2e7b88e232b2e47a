"""The handler host: the process in which Python handlers run. `python -m hooks.handlers.host_main`.

It is started by `host`, talks msgpack over the pipes that were its stdin and stdout, and may
be killed at any time. Handlers find /dev/null as stdin, and what they print goes to stderr, which
the node logs. The host leaves with its node: a thread of its own waits for the end of the pipe, so
that not even a handler that blocks the loop keeps the process alive. The same thread hands sync
handlers to their threads, so that neither waits for the loop.
"""

import importlib
import os
import signal
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pkgutil import resolve_name
from typing import Any

import trio

from hooks.callables import is_async
from hooks.configuration.discovery import load_code
from hooks.configuration.sections import CodeSources
from hooks.delivery import Delivery
from hooks.execution.attempt import Exchange, Function, NotYet, Outcome, Succeeded, bounded
from hooks.handlers import frames
from hooks.handlers.inprocess import call_async, call_sync, failed, no_function, resumed
from hooks.handlers.threads import Threads
from hooks.limits import HookLimits
from hooks.ports import Clients, Origin
from hooks.registry import HookContext, Registry
from tremula.shadowing import share_with_folders

_READ_BYTES = 64 * 1024
_LATE_SECONDS = 0.1


class _Pipes:
    """The private ends of the pipes to the node."""

    def __init__(self) -> None:
        self._in = os.dup(0)
        self._out = os.dup(1)
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, 0)
        os.close(nothing)
        os.dup2(2, 1)
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")  # type: ignore[union-attr]
        self._lock = threading.Lock()  # handlers answer and log from their threads
        self._collecting = threading.Lock()
        self._collected: list[bytes] = []
        self._is_writing = False

    def read(self) -> bytes:
        return os.read(self._in, _READ_BYTES)

    def send(self, *message: object) -> None:
        """Write one message; blocks while the node does not read."""
        self.write(frames.pack(*message))

    def write_together(self, packed: bytes) -> None:
        """Write a packed message with those of other threads: each read costs the node as much as
        the message itself. HOT."""
        with self._collecting:
            self._collected.append(packed)
            if self._is_writing:
                return
            self._is_writing = True
        while True:
            time.sleep(0)  # lets those add theirs that end at the same time
            with self._collecting:
                messages, self._collected = self._collected, []
                if not messages:
                    self._is_writing = False
                    return
            self.write(b"".join(messages))

    def write(self, packed: bytes) -> None:
        """Write packed messages, in one piece."""
        with self._lock:
            try:
                sent = os.write(self._out, packed)
                while sent < len(packed):
                    sent += os.write(self._out, memoryview(packed)[sent:])
            except BrokenPipeError:
                _leave()


class _Answers:
    """Answers of the loop's attempts on their way: what ends in one round of the loop leaves in one
    piece, which halves what an attempt costs the node."""

    def __init__(self, pipes: _Pipes) -> None:
        self._pipes = pipes
        self._lock = threading.Lock()
        self._collected: list[bytes] = []
        self._is_any = trio.Event()
        self._wait_begins = threading.Event()

    def add(self, packed: bytes) -> None:
        """Only from the loop. HOT."""
        with self._lock:
            is_first = not self._collected
            self._collected.append(packed)
        if is_first:
            self._is_any.set()
            self._wait_begins.set()

    def begin(self, nursery: trio.Nursery) -> None:
        """Send as long as the nursery lives. The thread runs from now on: the first handler of all
        may block the loop before a task begins."""
        threading.Thread(target=self._send_late, daemon=True).start()
        nursery.start_soon(self._send_all)

    async def _send_all(self) -> None:
        while True:
            await self._is_any.wait()
            self._is_any = trio.Event()
            self._send()

    def _send_late(self) -> None:
        """A handler that blocks the loop holds back nobody's answer: who answered has ended, and
        would otherwise be run again when this process is killed for it."""
        while True:
            self._wait_begins.wait()
            self._wait_begins.clear()
            time.sleep(_LATE_SECONDS)  # what the loop itself needs to come round, amply
            self._send()

    def _send(self) -> None:
        with self._lock:
            answers, self._collected = self._collected, []
        if answers:
            self._pipes.write(b"".join(answers))


class _PipeLog:
    """The log of a handler's context: its lines become lines of the node's log."""

    __slots__ = ("_handler", "_identifier", "_pipes")

    def __init__(self, pipes: _Pipes, handler: str, identifier: int) -> None:
        """`identifier`: of the attempt, whose output these lines are."""
        self._pipes = pipes
        self._handler = handler
        self._identifier = identifier

    def debug(self, message: str, /, **fields: object) -> None:
        self._send("debug", message, fields)

    def info(self, message: str, /, **fields: object) -> None:
        self._send("info", message, fields)

    def warning(self, message: str, /, **fields: object) -> None:
        self._send("warning", message, fields)

    def error(self, message: str, /, **fields: object) -> None:
        self._send("error", message, fields)

    def _send(self, level: str, message: str, fields: dict[str, object]) -> None:
        plain = {name: bounded(str(value), _READ_BYTES) for name, value in fields.items()}
        named = {**plain, "handler": self._handler}
        text = bounded(str(message), _READ_BYTES)
        self._pipes.send(frames.LOG, level, text, named, self._identifier)


class _JobLine:
    """Implements `hooks.registry.JobLine`."""

    __slots__ = ("_identifier", "_pipes", "is_cancelled")

    def __init__(self, pipes: _Pipes, identifier: int) -> None:
        self._pipes = pipes
        self._identifier = identifier
        self.is_cancelled = False

    def tell(self, text: str, percent: int | None) -> None:
        self._pipes.send(frames.NOTE, self._identifier, bounded(text, _READ_BYTES), percent)


class _HostClients:
    """The clients of the node's package, imported when the first handler wants one."""

    def __init__(self, factory: str, arguments: dict[str, object], nursery: trio.Nursery) -> None:
        self._factory = factory
        self._arguments = arguments
        self._nursery = nursery
        self._lock = threading.Lock()
        self._clients: Clients | None = None

    def of_async(self, origin: Origin) -> Any:
        return self._opened().of_async(origin)

    def of_sync(self, origin: Origin) -> Any:
        return self._opened().of_sync(origin)

    def _opened(self) -> Clients:
        with self._lock:  # several handlers may be the first
            if self._clients is None:
                module, _, name = self._factory.partition(":")
                make = getattr(importlib.import_module(module), name)
                self._clients = make(self._nursery, self._arguments)
            return self._clients


class _BuiltIn:
    """The functions that the host brings itself, imported when the first handler of a type runs."""

    def __init__(self, factories: Mapping[str, Any], nursery: trio.Nursery) -> None:
        self._factories = factories
        self._nursery = nursery
        self._opened: dict[str, Any] = {}

    def function(self, kind: str, settings: Mapping[str, Any]) -> Function | None:
        """What makes an attempt at a handler of this type, with these settings."""
        if kind not in self._factories:
            return None
        if kind not in self._opened:
            name, arguments = self._factories[kind]
            self._opened[kind] = resolve_name(name)(self._nursery, arguments)
        return partial(self._opened[kind].run, settings=settings)


class _Server:
    """Makes the attempts that the node asks for."""

    def __init__(
        self, pipes: _Pipes, registry: Registry, limits: HookLimits, settings: Mapping[str, Any]
    ) -> None:
        self._pipes = pipes
        self._limits = limits
        self._client = settings["client"]
        self._factories = settings["built_in"]
        self._built_in: _BuiltIn | None = None
        self._clients: Clients | None = None
        self._functions = {
            handler_id: (function, is_async(function))
            for handler_id, function in registry.functions.items()
        }
        self._answers = _Answers(pipes)
        self._starting: deque[tuple[Function, tuple[Any, ...]]] = deque()  # of async attempts
        self._task_comes = False  # for them, and has not begun
        self._scopes: dict[int, trio.CancelScope] = {}  # of those that are being made
        self._lines: dict[int, _JobLine] = {}  # of attempts at jobs
        self._threads = Threads(partial(pipes.send, frames.STUCK))
        self._start_task: Callable[[Callable[[], Awaitable[None]]], None]  # set by `serve`

    async def serve(self, reader: frames.FrameReader) -> None:
        async with trio.open_nursery() as nursery:
            self._built_in = _BuiltIn(self._factories, nursery)
            if self._client is not None:
                factory, arguments = self._client
                self._clients = _HostClients(factory, arguments, nursery)
            token = trio.lowlevel.current_trio_token()
            self._start_task = lambda task: token.run_sync_soon(nursery.start_soon, task)
            self._answers.begin(nursery)
            on_loop = partial(self._on_messages, nursery)

            def on_messages(messages: list[tuple[Any, ...]]) -> None:
                if rest := [message for message in messages if not self._is_for_thread(message)]:
                    token.run_sync_soon(on_loop, rest)

            threading.Thread(
                target=_read_forever, args=(self._pipes, reader, on_messages), daemon=True
            ).start()
            await trio.sleep_forever()

    def _is_for_thread(self, message: tuple[Any, ...]) -> bool:
        """Start the attempt of a sync handler; whether it was one. HOT."""
        if message[0] != frames.RUN:
            return False
        function, awaited = self._functions.get(message[2], (None, True))
        if message[-1]:  # it is at a job, and can be cancelled from now on
            self._lines[message[1]] = _JobLine(self._pipes, message[1])
        if function is None or awaited:
            return False
        job = partial(self._run_sync, function, *message[1:])
        self._threads.submit(message[1], message[8] / 1000, job)
        return True

    def _on_messages(self, nursery: trio.Nursery, messages: list[tuple[Any, ...]]) -> None:
        for message in messages:
            if message[0] == frames.RUN:
                function, _ = self._functions.get(message[2], (None, True))
                if message[-2] is not None and self._built_in is not None:
                    function = self._built_in.function(*message[-2])
                if function is None:
                    self._lines.pop(message[1], None)
                    self._answers.add(self._packed(message[1], no_function(message[2])))
                else:
                    self._starting.append((function, message))
            elif message[0] == frames.CANCEL:
                if line := self._lines.get(message[1]):
                    line.is_cancelled = True
                # Only async: a sync handler cannot be stopped, it ends or is reported as stuck.
                if scope := self._scopes.get(message[1]):
                    scope.cancel()
        self._have_task(nursery)

    def _have_task(self, nursery: trio.Nursery) -> None:
        """See to it that a task comes for the async attempts that wait, if there are any."""
        if self._starting and not self._task_comes:
            self._task_comes = True
            nursery.start_soon(self._run_waiting, nursery)

    async def _run_waiting(self, nursery: trio.Nursery) -> None:
        """Make async attempts one after the other while any waits. When a handler waits for
        something, the next task goes on: so those that wait for nothing share one. HOT."""
        self._task_comes = False
        while self._starting:
            function, (_, identifier, _, name, *facts) = self._starting.popleft()
            self._have_task(nursery)
            due = trio.current_time() + facts[4] / 1000
            context = self._context(identifier, name, trio.CancelScope(deadline=due), facts)
            await self._run_async(function, identifier, context, facts[4])

    async def _run_async(
        self, function: Function, identifier: int, context: HookContext, timeout_ms: int
    ) -> None:
        self._scopes[identifier] = context.cancel_scope
        outcome = await call_async(function, context, timeout_ms, self._limits)
        del self._scopes[identifier]
        self._lines.pop(identifier, None)
        self._answers.add(self._packed(identifier, outcome, context.exchange))

    def _run_sync(
        self, function: Function, identifier: int, handler_id: str, name: str, *facts: Any
    ) -> None:
        context, started = self._context(identifier, name, None, facts), time.monotonic()
        outcome = call_sync(function, context, self._limits)
        if not self._threads.end(identifier):
            self._lines.pop(identifier, None)
        elif isinstance(outcome, Outcome):
            self._lines.pop(identifier, None)
            self._pipes.write_together(self._packed(identifier, outcome))
        else:
            self._start_task(partial(self._resume, outcome, identifier, context, facts[4], started))

    async def _resume(
        self,
        awaitable: Awaitable[object],
        identifier: int,
        context: HookContext,
        timeout_ms: int,
        started: float,
    ) -> None:
        """Await what a sync handler returned, for the rest of its timeout."""
        left_s = timeout_ms / 1000 - (time.monotonic() - started)
        scope = trio.CancelScope(deadline=trio.current_time() + left_s)
        if context.cancelled:
            scope.cancel()
        await self._run_async(resumed(awaitable, context, scope), identifier, context, timeout_ms)

    def _context(
        self, identifier: int, name: str, scope: trio.CancelScope | None, facts: Sequence[Any]
    ) -> HookContext:
        deliveries, attempt, token, cluster_id, _, coalesced, *_ = facts
        return HookContext(
            deliveries=tuple(map(Delivery.from_wire, deliveries)),
            handler=name,
            attempt=attempt,
            fencing_token=token,
            cluster_id=cluster_id,
            log=_PipeLog(self._pipes, name, identifier),
            coalesced=coalesced,
            scope=scope,
            clients=self._clients,
            job=self._lines.get(identifier),
        )

    def _packed(
        self, identifier: int, outcome: Outcome, exchange: Sequence[Exchange] = ()
    ) -> bytes:
        last = exchange[-1] if exchange else None
        if isinstance(outcome, Succeeded):
            try:
                effects = [effect.to_wire() for effect in outcome.effects]
                return frames.pack(frames.DONE, identifier, effects, outcome.result, last)
            except (ValueError, TypeError, OverflowError, RecursionError) as error:
                outcome = failed(error, self._limits)
        if isinstance(outcome, NotYet):
            return frames.pack(frames.NOT_YET, identifier, outcome.delay_ms)
        facts = (outcome.kind.value, outcome.error, outcome.final)
        pauses = (outcome.pause_ms, outcome.holds_ms)
        return frames.pack(frames.FAILED, identifier, *facts, *pauses, last, outcome.did_not_run)


def main() -> None:
    """Load the modules that the first message names, then make attempts until the node is gone."""
    # No Ctrl-C comes here, and the node kills. What comes is a handler's `interrupt_main`, which
    # would end the attempts of all the others. (An ignored signal its children would inherit.)
    signal.signal(signal.SIGINT, lambda number, frame: None)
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
    sys.path += settings["paths"]
    try:
        share_with_folders(settings["paths"])
        on_load = partial(pipes.send, frames.LOADING)
        code = load_code(CodeSources(*settings["sources"]), on_load=on_load)
        registry = code.registry
        found = [[f.handler_id, f.where, f.pattern, _plain(f.options)] for f in registry.found]
        problems = [[each.name, each.text, each.suggestion] for each in code.problems]
        pipes.send(frames.READY, found, problems, code.files)
    except BaseException:  # also what a module raises to leave: the node must hear of it
        pipes.send(frames.REFUSED, bounded(traceback.format_exc(), _READ_BYTES))
        return
    limits = HookLimits(**settings["limits"])
    trio.run(_Server(pipes, registry, limits, settings).serve, reader)


def _plain(options: Mapping[str, object]) -> dict[str, object]:
    """The options of a decorator without what no message can carry, and no key takes: None stands
    in its place, and is refused where the options are checked."""
    plain: dict[str, object] = {}
    for key, value in options.items():
        try:
            frames.pack(value)
            plain[key] = value
        except (TypeError, ValueError, OverflowError, RecursionError):
            plain[key] = None
    return plain


def _read_forever(pipes: _Pipes, reader: frames.FrameReader, on_messages: Any) -> None:
    """Hand on what arrives, all that one read completes together."""
    try:
        while data := pipes.read():
            if messages := list(reader.feed(data)):
                on_messages(messages)
    finally:
        _leave()


def _leave() -> None:
    """End this process and everything that its handlers started, without asking anybody."""
    if os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os._exit(1)  # started by hand, in the group of a shell


if __name__ == "__main__":
    main()
