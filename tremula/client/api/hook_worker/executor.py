"""Run the attempts of hooks in the threads and event loops of this process (docs/adr/0103).

This serves `client.hook_worker`, where hooks run inside the user's own program, perhaps under a
debugger. Nothing can be killed there, so:

- A sync function is never interrupted. After its timeout, its key waits for it.
- An async function's timeout is counted in short ticks, and each tick waits for its loop to
  respond. A pause at a breakpoint thus uses only one tick.
- An attempt that outlasts the session's lease or its block is *abandoned*. Later attempts for its
  key wait until its code has ended, also those of another block in this process.
"""

import os
import time
from bdb import BdbQuit
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import ceil, inf
from typing import Any, Final, Protocol

import msgpack
import trio

from tremula.client.api.hook_worker.loops import HookLoops
from tremula.client.api.jobs.work.job_thread import JobThread
from tremula.events.ancestry import ClusterId
from tremula.runtime.api.context import Clients, HookContext
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.key_reader import OnValues
from tremula.runtime.calls.attempt import Function, call_async, call_sync, log_failure
from tremula.runtime.calls.context import attach
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.logs import WorkerLog, log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, outcome_to_wire
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.program import Handler
from tremula.runtime.processes.frames import pack
from tremula.runtime.project import Loop, has_local_reads
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.runner.order_watch import OrderWatch
from tremula.runtime.supervisor.call import BLOCKED_LOOP_S, SupervisedCall
from tremula.runtime.tasks.callables import await_future, is_async, running_future
from tremula.values.encoding import keep_tail
from tremula.values.traceparent import normalized

TICK_MS_MAX: Final = 50  # how much of a timeout one pause of an event loop can use up
QUIT_DELAY_MS: Final = 5_000  # time to stop the program after its debugger

_abandoned: set[_Attempt] = set()  # of all executors, each of which has its own thread
if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_abandoned.clear)


class FollowingClients(Clients, Protocol):
    """The clients of a worker's hooks."""

    def follow(self, move: Sequence[Any]) -> None:
        """Leave the node that the worker has left."""


class _Attempt:
    """Implements `JobChannel`."""

    def __init__(self, call: SupervisedCall, clients: Clients) -> None:
        request = call.request
        assert request.timeout_ms is not None, "every hook has one"
        self.call = call
        self.began_at = -inf  # of its async function
        self.timeout_ms = request.timeout_ms
        self.queued = trio.CancelScope()  # around the wait for abandoned attempts
        self.stopping = trio.CancelScope()  # around the wait for an async function
        self.ended = running_future()  # its code no longer runs
        self.code: Future[Any] | None = None  # the end of its latest call in a thread or a task
        self.unstarted: Future[None] | None = None  # cancel it to recall an async function
        # A link decodes arrays as lists, but an event's data consists of tuples.
        wire = msgpack.unpackb(pack(*request.deliveries), use_list=False, strict_map_key=False)
        deliveries = tuple(map(Delivery.from_wire, wire))
        self.hook = (request.cluster[0], request.handler)
        self.keys = {
            None if each.is_reset else each.event.key or each.revision for each in deliveries
        }
        event = deliveries[-1].event
        self.context = HookContext(
            deliveries=deliveries,
            handler=request.handler,
            attempt=request.attempt,
            fencing_token=request.token,
            cluster_id=ClusterId.of(*request.cluster),
            log=WorkerLog(event.revision, self),
            coalesced=request.coalesced,
            traceparent=request.traceparent or normalized(event.traceparent),
            clients=clients,
            job=self,
            on_hazard=call.on_hazard,
            is_batch=request.is_batch,
            earlier=request.earlier,
        )

    def __str__(self) -> str:
        return f'event {self.context.revision} of the hook "{self.context.handler}"'

    def is_overdue(self) -> bool:
        return self.call.is_overdue

    @property
    def is_cancelled(self) -> bool:
        return self.call.is_stopped

    def report(self, text: str, percent: int | None) -> None:
        self.call.report(keep_tail(text, self.call.output_max), percent)

    def overlaps(self, other: _Attempt) -> bool:
        """Return whether both work on the same key. `on_reset`, whose key is None, works on all."""
        has_reset = None in self.keys or None in other.keys
        return self.hook == other.hook and (has_reset or bool(self.keys & other.keys))

    def abandon(self) -> None:
        """Hold its keys in this process until its code has ended."""
        if self.code is not None:
            _abandoned.add(self)
            self.ended.add_done_callback(lambda _: self._end_late())

    def _end_late(self) -> None:
        _abandoned.discard(self)
        delivery = self.context.delivery
        if delivery.is_change or delivery.is_reset:
            log.warning(
                "%s (%s) has ended late. If another process ran the hook meanwhile, its results"
                " outside the cluster may be wrong: run `cluster hook resync %s`",
                self,
                "on_reset" if delivery.is_reset else ", ".join(sorted(map(repr, self.keys))),
                self.context.handler,
            )


class HookExecutor:
    """Implements `CallExecutor`. No function runs on its own loop, which renews the lease."""

    can_start = True

    def __init__(
        self,
        handlers: Sequence[Handler],
        loops: HookLoops,
        clients: FollowingClients,
        nursery: trio.Nursery,
    ) -> None:
        self._functions = {(each.queue, each.names): each.function for each in handlers}
        self._dispatch = Dispatch((each.names, each.in_group) for each in handlers)
        self._order = OrderWatch() if len({each.hook for each in handlers}) > 1 else None
        self._loops = loops
        self._clients = clients
        self._nursery = nursery
        self._pid, self._token = os.getpid(), trio.lowlevel.current_trio_token()
        self._has_local_reads = has_local_reads()
        self._unreported: dict[SupervisedCall, _Attempt] = {}
        self._threads: set[JobThread] = set()
        self._idle: list[JobThread] = []
        self._hooks_on: dict[Loop, set[str]] = {}  # of the loops that are being watched
        self._blocked: set[Loop] = set()

    def start(self, call: SupervisedCall) -> None:
        call.on_begin()
        if call.request.move:
            self._clients.follow(call.request.move)
        self._unreported[call] = _Attempt(call, self._clients)
        self._unreported[call].context.usage.key_reader = partial(self._read_keys, call)
        self._nursery.start_soon(self._run, self._unreported[call])

    def _read_keys(
        self, call: SupervisedCall, keys: Sequence[str], may_be_local: bool, done: OnValues
    ) -> None:
        """Pass a read from the function's thread to the session. A fork has no such thread."""
        if os.getpid() != self._pid:
            return done(None)
        is_local = may_be_local and self._has_local_reads
        try:
            self._token.run_sync_soon(call.read_keys, keys, is_local, done)
        except trio.RunFinishedError:
            done(None)

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        """Cancel an async function. Nothing can be killed here."""
        call.is_stopped = True
        self._unreported[call].queued.cancel()
        self._unreported[call].stopping.cancel()
        self._nursery.start_soon(self._abandon_after_lease, self._unreported[call])

    def is_stalled(self, hook: str) -> bool:
        """A loop that still begins attempts is only busy, although the probe waits behind them."""
        if not any(hook in self._hooks_on[loop] for loop in self._blocked):
            return False
        since = time.monotonic() - BLOCKED_LOOP_S
        return all(each.began_at < since for each in self._unreported.values())

    def recall(self, hook: str) -> None:
        for call, attempt in list(self._unreported.items()):
            if call.request.handler == hook and attempt.unstarted and attempt.unstarted.cancel():
                del self._unreported[call]
                call.on_end(None)

    async def _watch_loop(self, loop: Loop) -> None:
        """Find out whether a loop is blocked, until it responds while no attempt runs."""
        with suppress(RuntimeError):  # The program has closed its loop.
            while self._unreported:
                await trio.sleep(TICK_MS_MAX / 1000)
                probe = self._loops.start(loop, lambda: None)
                with trio.move_on_after(BLOCKED_LOOP_S):
                    await probe.wait()
                    continue
                self._blocked.add(loop)
                await probe.wait()
                self._blocked.remove(loop)
        del self._hooks_on[loop]

    def close(self) -> None:
        for thread in self._threads:
            thread.end()
        for attempt in self._unreported.values():
            log.warning("%s still runs after its worker has stopped, and will run again", attempt)
            attempt.abandon()

    async def _abandon_after_lease(self, attempt: _Attempt) -> None:
        """Let the session end, so that the next one can run the other keys."""
        call = attempt.call
        while call in self._unreported and trio.current_time() < call.safe_until():  # noqa: ASYNC110
            await trio.sleep_until(call.safe_until())  # it may be renewed meanwhile
        if self._unreported.pop(call, None):
            log.warning("%s still runs after its lease has ended, and will run again", attempt)
            attempt.abandon()
            call.on_end(None)

    async def _run(self, attempt: _Attempt) -> None:
        call = attempt.call
        with attempt.queued:
            for earlier in filter(attempt.overlaps, _abandoned.copy()):
                log.warning("%s waits for an earlier attempt that still runs", attempt)
                await await_future(earlier.ended)
        outcome = None
        try:
            if not call.is_stopped:
                outcome = await self._call(attempt)
        except Exception as error:  # its thread or its task could not start
            outcome = failure_of(error)
        finally:  # the end of the block cancels this task, while the code may run on
            if attempt.code is not None:
                ended = attempt.ended
                attempt.code.add_done_callback(lambda _: ended.set_result(None))
        if self._unreported.pop(call, None):
            outcome = None if call.is_stopped else _to_report(attempt, outcome)
            if self._order is not None:
                self._order.note(attempt.context, outcome)
            call.on_end(outcome)

    async def _call(self, attempt: _Attempt) -> Outcome:
        context = attempt.context
        route = self._dispatch.route_of(attempt.call.request.route, context.topic)
        function = self._functions.get(route)
        if function is None:
            return Failed(f'"{context.handler}" has no function for {context.topic} here')
        if is_async(function):
            begin = partial(call_async, function, context, attempt.is_overdue)
            attempt.unstarted = Future()
            return await self._await(attempt, function, begin)
        returned = await self._call_in_thread(attempt, function)
        if isinstance(returned, Outcome):
            return returned
        return await self._await(attempt, function, lambda: returned)

    async def _call_in_thread(
        self, attempt: _Attempt, function: Function
    ) -> Outcome | Awaitable[Outcome]:
        """Never interrupt the function, which may hold half a transaction of the program."""
        code = running_future()

        def run() -> Outcome | Awaitable[Outcome]:
            try:
                return call_sync(function, attempt.context, attempt.is_overdue)
            except BaseException as error:
                return failure_of(error)
            finally:
                code.set_result(None)

        thread = self._idle.pop() if self._idle else JobThread()
        self._threads.add(thread)
        thread.start(partial(copy_context().run, run))
        attempt.code = code
        with trio.move_on_after(attempt.timeout_ms / 1000) as timeout:
            await thread.wait()
        if timeout.cancelled_caught:
            log.warning("%s has exceeded its timeout, and its key waits for it", attempt)
            await thread.wait()
        self._idle.append(thread)
        returned: Outcome | Awaitable[Outcome] = thread.result()
        return returned

    async def _await(
        self, attempt: _Attempt, function: Function, begin: Callable[[], Awaitable[Outcome]]
    ) -> Outcome:
        """Cancel the function at its timeout, in which a pause at a breakpoint is one tick."""
        loop = self._loops.decide(function).value
        if loop not in self._hooks_on:
            self._nursery.start_soon(self._watch_loop, loop)
        self._hooks_on.setdefault(loop, set()).add(attempt.context.handler)
        task = self._loops.start(loop, partial(_await_here, loop, begin, attempt))
        attempt.code = task.ended
        ticks = ceil(attempt.timeout_ms / TICK_MS_MAX)
        with attempt.stopping:
            for _ in range(ticks):
                with trio.move_on_after(attempt.timeout_ms / ticks / 1000):
                    await task.wait()
                    break
                await self._loops.wait_unblocked(loop)
            else:
                attempt.call.is_overdue = not task.ended.done()
        if not task.ended.done():
            task.cancel()
            await task.wait()
        outcome: Outcome | None = task.result()
        if outcome is None or (isinstance(outcome, Failed) and attempt.is_overdue()):
            return Deadline(attempt.timeout_ms, trio.current_time).failure()
        return outcome


async def _await_here(
    loop: Loop, begin: Callable[[], Awaitable[Outcome]], attempt: _Attempt
) -> Outcome | None:
    if attempt.unstarted and not attempt.unstarted.set_running_or_notify_cancel():
        return None
    attempt.began_at = time.monotonic()
    context = attempt.context
    unlimited = Deadline(inf, lambda: 0)
    if loop == "asyncio":
        return await unlimited.under_asyncio(begin())
    attach(context, scope=unlimited.trio_scope())
    return await unlimited.under_trio(begin(), context)


def _to_report(attempt: _Attempt, outcome: Outcome | None) -> Outcome | None:
    if isinstance(outcome, Failed):
        if isinstance(outcome.cause, BdbQuit):
            log.warning("the debugger has quit, so %s will run again", attempt)
            return Postponed(QUIT_DELAY_MS)
        if attempt.context.delivery.logs_failure(attempt.context.attempt):
            log_failure(attempt.context, outcome)
    try:
        pack(outcome_to_wire(outcome))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        return Failed(error_text(f"the effects cannot be sent: {error}"))
    return outcome
