"""Run the attempts of hooks in the threads and event loops of this process (docs/adr/0103).

This serves `client.hook_worker`, where hooks run inside the user's own program, perhaps under a
debugger. Nothing can be killed there, so:

- A sync function is never interrupted. After its timeout, its key waits for it.
- An async function's timeout is counted in short ticks, and each tick waits for its loop to
  respond. A pause at a breakpoint thus uses only one tick.
- An attempt that outlasts the session's lease is *abandoned*: it is reported as stopped, and later
  attempts for its key wait until its code has ended.
"""

from __future__ import annotations

from bdb import BdbQuit
from collections.abc import Awaitable, Callable, Sequence
from contextvars import copy_context
from functools import partial
from math import ceil, inf
from typing import Final

import msgpack
import trio

from tremula.client.api.jobs.work.hook_loops import HookLoops
from tremula.client.api.jobs.work.job_thread import JobThread
from tremula.events.ancestry import ClusterId
from tremula.runtime.api.context import Clients, HookContext
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.earlier import Earlier
from tremula.runtime.calls.attempt import Function, call_async, call_sync, log_failure
from tremula.runtime.calls.context import attach
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.logs import WorkerLog, log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, outcome_to_wire
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.program import Handler
from tremula.runtime.processes.frames import pack
from tremula.runtime.project import Loop
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.supervisor.call import SupervisedCall
from tremula.runtime.tasks.callables import is_async
from tremula.values.encoding import keep_tail
from tremula.values.traceparent import normalized

TICK_MS_MAX: Final = 50  # how much of a timeout one pause of an event loop can use up
QUIT_DELAY_MS: Final = 5_000  # time to stop the program after its debugger


class _Attempt:
    """Implements `JobChannel`."""

    def __init__(self, call: SupervisedCall, clients: Clients) -> None:
        request = call.request
        assert request.timeout_ms is not None, "every hook has one"
        self.call = call
        self.timeout_ms = request.timeout_ms
        self.stopping = trio.CancelScope()  # around the wait for an async function
        self.ended = trio.Event()  # its code no longer runs
        # A link decodes arrays as lists, but an event's data consists of tuples.
        wire = msgpack.unpackb(pack(*request.deliveries), use_list=False, strict_map_key=False)
        deliveries = tuple(map(Delivery.from_wire, wire))
        self.keys = {(request.handler, each.event.key or each.revision) for each in deliveries}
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
            is_batch=request.is_batch,
            earlier=Earlier(request.follows, request.values),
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


class HookExecutor:
    """Implements `CallExecutor`. No function runs on its own loop, which renews the lease."""

    can_start = True

    def __init__(
        self, handlers: Sequence[Handler], loops: HookLoops, clients: Clients, nursery: trio.Nursery
    ) -> None:
        self._functions = {(each.queue, each.names): each.function for each in handlers}
        self._dispatch = Dispatch((each.names, each.in_group) for each in handlers)
        self._loops = loops
        self._clients = clients
        self._nursery = nursery
        self._unreported: dict[SupervisedCall, _Attempt] = {}
        self._abandoned: set[_Attempt] = set()  # their code has outlasted the lease
        self._threads: set[JobThread] = set()
        self._idle: list[JobThread] = []

    def start(self, call: SupervisedCall) -> None:
        call.on_begin()
        self._unreported[call] = _Attempt(call, self._clients)
        self._nursery.start_soon(self._run, self._unreported[call])

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        """Cancel an async function. Nothing can be killed here."""
        call.is_stopped = True
        self._unreported[call].stopping.cancel()
        self._nursery.start_soon(self._abandon_after_lease, self._unreported[call])

    def close(self) -> None:
        for thread in self._threads:
            thread.end()
        for attempt in self._unreported.values():
            log.warning("%s still runs after its worker has stopped, and will run again", attempt)

    async def _abandon_after_lease(self, attempt: _Attempt) -> None:
        """Let the session end, so that the next one can run the other keys."""
        call = attempt.call
        while call in self._unreported and trio.current_time() < call.safe_until():  # noqa: ASYNC110
            await trio.sleep_until(call.safe_until())  # it may be renewed meanwhile
        if self._unreported.pop(call, None):
            log.warning("%s still runs after its lease has ended, and will run again", attempt)
            self._abandoned.add(attempt)
            call.on_end(None)

    async def _run(self, attempt: _Attempt) -> None:
        call = attempt.call
        for earlier in [each for each in self._abandoned if each.keys & attempt.keys]:
            await earlier.ended.wait()
        outcome = None
        try:
            if not call.is_stopped:
                outcome = await self._call(attempt)
        except Exception as error:  # its thread or its task could not start
            outcome = failure_of(error)
        attempt.ended.set()
        self._abandoned.discard(attempt)
        if self._unreported.pop(call, None):
            call.on_end(None if call.is_stopped else _to_report(attempt, outcome))

    async def _call(self, attempt: _Attempt) -> Outcome:
        context = attempt.context
        route = self._dispatch.route_of(attempt.call.request.route, context.topic)
        function = self._functions.get(route)
        if function is None:
            return Failed(f'"{context.handler}" has no function for {context.topic} here')
        if is_async(function):
            begin = partial(call_async, function, context, attempt.is_overdue)
            return await self._await(attempt, function, begin)
        returned = await self._call_in_thread(attempt, function)
        if isinstance(returned, Outcome):
            return returned
        return await self._await(attempt, function, lambda: returned)

    async def _call_in_thread(
        self, attempt: _Attempt, function: Function
    ) -> Outcome | Awaitable[Outcome]:
        """Never interrupt the function, which may hold half a transaction of the program."""

        def run() -> Outcome | Awaitable[Outcome]:
            try:
                return call_sync(function, attempt.context, attempt.is_overdue)
            except BaseException as error:
                return failure_of(error)

        thread = self._idle.pop() if self._idle else JobThread()
        self._threads.add(thread)
        thread.start(partial(copy_context().run, run))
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
        task = self._loops.start(loop, partial(_await_here, loop, begin, attempt.context))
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
    loop: Loop, begin: Callable[[], Awaitable[Outcome]], context: HookContext
) -> Outcome:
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
