"""A hook worker with the production session, whose attempts are tasks instead of processes.

A *hook worker* is a program outside the cluster that attaches to a node and runs hooks for it.
Attaching, reconnecting, draining and all messages are those of `HookAttachment` and `HookSession`.
Only the executor is simulated. Like the real ones, it gives up an attempt at the end of the
*lease*, which is the time until which no other worker gets its event. It enforces no timeouts.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from math import inf
from typing import Any

import trio

from tremula.client import TrioClient
from tremula.client.api.hook_worker.attachment import HookAttachment
from tremula.client.api.hook_worker.session import HookSession, Message
from tremula.errors import TremulaError
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.earlier import SeriesState
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Outcome, Succeeded, outcome_to_wire
from tremula.runtime.calls.series import SERIES_MS_MAX
from tremula.runtime.loading.plans import FunctionPlan
from tremula.runtime.project import BY_DEFAULT
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.runtime.supervisor.call import SupervisedCall

Handle = Callable[[AttemptRequest, Delivery], Awaitable[Outcome]]
CURRENT_CALL: ContextVar[SupervisedCall] = ContextVar("current_call")  # for a `Handle`
_STARTED_WORKERS = trio.lowlevel.RunVar[int]("started_workers", 0)

log.addHandler(logging.NullHandler())  # lost nodes are expected, and the trace has the faults


class _TaskExecutor:
    """Implements `CallExecutor`."""

    can_start = True

    def __init__(self, handle: Handle, ignores_stop: bool) -> None:
        self.nursery: trio.Nursery | None = None  # while its worker runs
        self.blocked_until = -inf  # no attempt begins before this time
        self._unstarted: dict[SupervisedCall, None] = {}
        self._handle = handle
        self._ignores_stop = ignores_stop
        self._scopes: dict[SupervisedCall, trio.CancelScope] = {}

    def start(self, call: SupervisedCall) -> None:
        assert self.nursery is not None, "its worker runs"
        call.on_begin()
        self._scopes[call] = trio.CancelScope()
        self.nursery.start_soon(self._run, call)

    def stop(self, call: SupervisedCall, kill_after_s: float) -> None:
        call.is_stopped = True
        if not self._ignores_stop:
            self._scopes[call].cancel()

    def is_stalled(self, hook: str) -> bool:
        return trio.current_time() < self.blocked_until

    def recall(self, hook: str) -> None:
        for call in self._unstarted:
            if call.request.handler == hook:
                call.is_stopped = True
                self._scopes[call].cancel()

    async def _run(self, call: SupervisedCall) -> None:
        outcome = None
        CURRENT_CALL.set(call)
        with self._scopes[call]:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._kill_after_lease, call)
                if call.request.following:
                    nursery.start_soon(_cut_slow_series, call)
                if self.is_stalled(call.request.handler):
                    self._unstarted[call] = None
                    await trio.sleep_until(self.blocked_until)
                    del self._unstarted[call]
                outcome = await self._run_series(call)
                nursery.cancel_scope.cancel()
        del self._scopes[call]
        self._unstarted.pop(call, None)
        call.on_end(outcome)

    async def _run_series(self, call: SupervisedCall) -> Outcome | None:
        """Run the call's events until one fails, and return the last outcome."""
        state = SeriesState(call.request.earlier)
        while _may_start(call):
            earlier = state.current
            request = call.request._replace(follows=earlier.follows, values=earlier.values)
            delivery = Delivery.from_wire(request.deliveries[-1])
            outcome = await self._handle(request, delivery)
            if call.is_stopped:
                break
            if not (call.request.following and isinstance(outcome, Succeeded)):
                return outcome
            call.advance([outcome_to_wire(outcome)])
            state.advance(delivery.revision, outcome.effects, call.request.follows)
        return None

    async def _kill_after_lease(self, call: SupervisedCall) -> None:
        while trio.current_time() < call.safe_until():  # noqa: ASYNC110
            await trio.sleep_until(call.safe_until())  # it may be renewed meanwhile
        self._scopes[call].cancel()


def _may_start(call: SupervisedCall) -> bool:
    return not call.is_stopped and trio.current_time() < call.safe_until()


async def _cut_slow_series(call: SupervisedCall) -> None:
    await trio.sleep(SERIES_MS_MAX / 1000)
    call.cut()


class _ObservedSession(HookSession):
    """Keeps the notices that production only logs, and can lose its reports."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.standby: dict[str, str | None] = {}
        self.warnings: list[str] = []
        self.is_silent = False

    def _on_standby(self, hook: str, reason: str | None) -> None:
        self.standby[hook] = reason

    def _on_warning(self, hook: str, text: str) -> None:
        self.warnings.append(f"{hook}: {text}")

    def _report(self, messages: list[Message]) -> None:
        if not self.is_silent:
            super()._report(messages)


class HookWorker(HookAttachment):
    """Calls `handle` for each attempt. Its properties describe its latest session."""

    _session_type = _ObservedSession
    _session: _ObservedSession | None
    _executor: _TaskExecutor

    def __init__(
        self,
        hooks: Sequence[dict[str, Any]],
        handle: Handle,
        *,
        name: str = "sim",
        ignores_stop: bool = False,
    ) -> None:
        """With `ignores_stop`, an attempt runs on within its lease, as a sync function may."""
        by_name = {each["name"]: each for each in hooks}
        executor = _TaskExecutor(handle, ignores_stop)
        super().__init__(by_name, _plan_of, executor, keeps_trying=True, name=name)
        self.has_ended = False
        _STARTED_WORKERS.set(_STARTED_WORKERS.get() + 1)
        self.secret = b"%d" % _STARTED_WORKERS.get()  # a seed must send the same bytes again

    async def serve(self, client: TrioClient) -> None:
        """Work through one node after another, until it has drained."""
        async with trio.open_nursery() as self._executor.nursery:
            await self.keep_attached(client.dispatcher)
        self.has_ended = True

    async def run(self, client: TrioClient, *, is_resumed: bool = False) -> None:
        """Run a single session, for a test of how that ends."""
        self._has_deployed = is_resumed
        async with trio.open_nursery() as self._executor.nursery:
            await self._run_session(client.dispatcher)
            await self._calls.stop_all()
        self.has_ended = True

    @property
    def is_ready(self) -> bool:
        session = self._session
        return session is not None and session.ready.is_set() and not session.is_over

    @property
    def error(self) -> TremulaError | None:
        return self._session.error if self._session else None

    @property
    def standby(self) -> dict[str, str | None]:
        """Why a hook gets no events, by name."""
        return self._session.standby if self._session else {}

    @property
    def warnings(self) -> list[str]:
        return self._session.warnings if self._session else []

    def drain(self, stop_at: float = inf) -> None:
        super().drain(stop_at)

    def send(self, *message: object) -> None:
        assert self._session is not None, "it runs"
        self._session.send(*message)

    def block(self, seconds: float) -> None:
        """Begin no attempt for a while, like a program whose event loop is blocked."""
        self._executor.blocked_until = trio.current_time() + seconds

    def fall_silent(self) -> None:
        """Lose all further reports of this session, although its connection works."""
        if self._session is not None:
            self._session.is_silent = True

    def disconnect(self) -> None:
        if self._session is not None and self._session.link is not None:
            self._session.link.session.close()


class _PlainSession(_ObservedSession):
    def _attach_arguments(self) -> list[object]:
        hooks = [{**each, "overlap": None} for each in self._hooks]
        return [self._worker.name, hooks, self._is_resumed]

    def _lets_attempts_survive(self) -> bool:
        return False

    def report_stalls(self) -> None:
        pass


class PlainHookWorker(HookWorker):
    """Uses no optional part of the protocol: it resumes no attempts, and reports no stalls."""

    _session_type = _PlainSession


def _plan_of(name: str) -> FunctionPlan:
    return FunctionPlan(name, (None, name), "async", BY_DEFAULT, "asyncio", BY_DEFAULT)
