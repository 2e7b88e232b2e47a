"""Keep a session for a worker's hooks, through whichever node is available.

A worker does not read events itself. It *attaches* to a node and declares its hooks; the node
accepts or refuses each one, and then sends the attempts to run. `HookSession` is one such
attachment. This module opens the next one whenever a node is lost, with backoff, and keeps track of
the refusals. To *drain* is to finish the running attempts, and take no more.
"""

import os
import socket
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any, ClassVar, Final

import trio

from tremula.client.api.hook_worker.calls import CallExecutor, HookCalls
from tremula.client.api.hook_worker.session import HookSession, WorkerIdentity
from tremula.client.connection.dispatcher import Dispatcher
from tremula.errors import (
    ConnectionLost,
    Forbidden,
    LimitExceeded,
    Malformed,
    NoLeader,
    Unauthorized,
)
from tremula.groups.worker_session import HookRefusal
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.plans import FunctionPlan

RETRY_S_FIRST: Final = 0.1  # between two sessions; it doubles until one becomes ready
RETRY_S_MAX: Final = 5.0
LEADERLESS_RETRY_S: Final = 0.5
WATCH_INTERVAL_S: Final = 0.1
REPORT_WAIT_S: Final = 2.0  # for a node that commits the last outcomes of a drain; see `_deadline`
_REFUSING_ERRORS: Final = (Forbidden, LimitExceeded, Malformed, Unauthorized)


class HookAttachment:
    """Opens one session after another, until it has drained."""

    _session_type: ClassVar[type[HookSession]] = HookSession

    def __init__(
        self,
        hooks: Mapping[str, Any],
        plan_of: Callable[[str], FunctionPlan],
        executor: CallExecutor,
        *,
        keeps_trying: bool,
        name: str | None = None,
    ) -> None:
        """`hooks` has each one's declaration, or the reason why it cannot run.

        With `keeps_trying`, it goes on after the cluster has ceased to accept any of them. `name`
        identifies the worker, by default with its host and its process id.
        """
        self._name = name or f"{socket.gethostname()[:48]}-{os.getpid()}"
        self.secret = os.urandom(16)
        self._sessions = 0
        self._calls = HookCalls(executor)
        self._hooks = hooks
        self._plan_of = plan_of
        self._executor = executor
        self._keeps_trying = keeps_trying
        self.accepted: list[str] = []
        self.refusals: dict[str, HookRefusal] = {}  # by name
        self.decided = trio.Event()  # each hook is in one of these two
        self.started = trio.Event()  # the accepted hooks get events, or it has ended
        self._declarations = [each for each in hooks.values() if isinstance(each, dict)]
        self._session: HookSession | None = None
        self._has_deployed = False  # the cluster has accepted a hook at some time
        self._is_draining = False
        self._stop_at = inf
        self._report_by = inf
        self._backoff = trio.CancelScope()

    def drain(self, stop_at: float) -> None:
        """Take no more events, and stop the attempts that still run at this time."""
        self._stop_at = min(self._stop_at, stop_at)
        self._report_by = min(self._report_by, trio.current_time() + REPORT_WAIT_S)
        self._is_draining = True
        self._backoff.cancel()
        if self._session is not None:
            self._session.drain()

    async def keep_attached(self, dispatcher: Dispatcher) -> None:
        """Return after the drain, or when no hook is accepted."""
        retry_s = RETRY_S_FIRST
        while not self._has_drained():
            if self._executor.can_start:
                session = await self._run_session(dispatcher)
                if session.ready.is_set():
                    retry_s = RETRY_S_FIRST
                elif isinstance(session.error, NoLeader):
                    retry_s = min(retry_s, LEADERLESS_RETRY_S)
            if self._has_drained() or self._gives_up():
                break
            self._limit_attempts()
            is_urgent = self._calls.running or self._is_draining
            with trio.CancelScope() as self._backoff:
                await trio.sleep(RETRY_S_FIRST if is_urgent else retry_s)
            retry_s = min(2 * retry_s, RETRY_S_MAX)
        await self._calls.stop_all()

    def _has_drained(self) -> bool:
        is_late = trio.current_time() >= self._report_by
        return self._is_draining and (is_late or not self._calls.has_survivors)

    def _gives_up(self) -> bool:
        keeps_trying = self._has_deployed and self._keeps_trying
        return self.decided.is_set() and not (self.accepted or keeps_trying)

    async def _run_session(self, dispatcher: Dispatcher) -> HookSession:
        hooks = []
        for each in self._declarations:
            plan = self._plan_of(each["name"])
            hooks.append({**each, "runs_on": [plan.loop, plan.loop_reason]})
        self._sessions += 1
        identity = WorkerIdentity(self._name, self.secret, self._sessions)
        session = self._session_type(identity, self._calls, hooks, self._decide, self._has_deployed)
        self._session = session
        if self._is_draining:
            session.drain()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._announce, session)
            nursery.start_soon(self._watch, session)
            await session.run(dispatcher)
            nursery.cancel_scope.cancel()
        error = session.error
        names = [each["name"] for each in self._declarations]
        if isinstance(error, _REFUSING_ERRORS) and not session.attached.is_set():
            self._decide(HookRefusal(name, "invalid", str(error)) for name in names)
        elif error is not None:
            reason = error.detail if isinstance(error, ConnectionLost) else error
            log.warning("the hooks have lost their node: %s", reason)
        if error is not None and session.link is not None:
            session.link.session.close(f"trying another endpoint: {error}")
        return session

    def _decide(self, by_cluster: Iterable[HookRefusal]) -> None:
        refusals = {each.name: each for each in by_cluster}
        for name, declaration in self._hooks.items():
            if isinstance(declaration, str):
                refusals[name] = HookRefusal(name, "invalid", declaration)
        for name, refusal in refusals.items():
            if refusal != self.refusals.get(name):
                write = log.warning if refusal.reason == "on_nodes" else log.error
                write('this worker does not run the hook "%s": %s', name, refusal.text)
        self.refusals = refusals
        self.accepted = [name for name in self._hooks if name not in refusals]
        self._has_deployed |= bool(self.accepted)
        self.decided.set()

    async def _announce(self, session: HookSession) -> None:
        await session.ready.wait()
        assert session.link is not None, "it is attached"
        node = session.link.node_info.get("node")
        log.info("running hooks through the node %s: %s", node, ", ".join(self.accepted))
        self.started.set()

    async def _watch(self, session: HookSession) -> None:
        """Leave the events to other workers after the drain, or while no process starts."""
        while self._executor.can_start and trio.current_time() < self._deadline(session):
            self._limit_attempts()
            session.report_stalls()
            await trio.sleep(WATCH_INTERVAL_S)
        session.end()

    def _deadline(self, session: HookSession) -> float:
        """A drain between sessions needs a new one, or finished attempts would be repeated."""
        if not session.is_only_for_survivors:
            return self._stop_at
        return max(self._stop_at, self._report_by) if session.ready.is_set() else self._report_by

    def _limit_attempts(self) -> None:
        """Stop the attempts whose lease or grace ends. A drain waits for the others' commits."""
        self._calls.stop_expiring()
        now, session = trio.current_time(), self._session
        is_served = session is not None and session.ready.is_set() and not session.is_over
        if now >= self._stop_at:
            self._calls.stop(lambda call: not call.is_stopped)
        elif self._is_draining and (self._calls.running or is_served):
            self._report_by = now + REPORT_WAIT_S
