"""Run the hooks of one version of the code, through whichever node is available.

Nothing that happens to the hooks stops a worker's jobs, because their module may also have hooks
that are meant for the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

import trio

from tremula.client import open_trio_client
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.environment import ConnectionSettings
from tremula.errors import (
    ConnectionLost,
    Forbidden,
    LimitExceeded,
    Malformed,
    Unauthorized,
    UnknownRequest,
)
from tremula.groups.worker_session import Refusal
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.supervisor.hook_pool import HookPool
from tremula.runtime.supervisor.template import Template
from tremula.worker.hook_session import HookSession

RETRY_S_FIRST: Final = 0.1  # between two sessions; it doubles until one becomes ready
RETRY_S_MAX: Final = 5.0
WATCH_INTERVAL_S: Final = 0.1
_REFUSING_ERRORS: Final = (Forbidden, LimitExceeded, Malformed, Unauthorized)
_TOO_OLD: Final = "the cluster cannot run hooks in workers: upgrade all of its nodes"


class HookWorker:
    """Its owner closes `pool` and `template`."""

    def __init__(self, template: Template, pool: HookPool) -> None:
        self.template = template
        self.pool = pool
        self.accepted: list[str] = []
        self.refusals: dict[str, Refusal] = {}  # by name
        self.decided = trio.Event()  # each hook is in one of these two
        self.started = trio.Event()  # the accepted hooks get events, or it has ended
        self.ended = trio.Event()
        self._declarations = [each for each in template.hooks.values() if isinstance(each, dict)]
        self._session: HookSession | None = None
        self._has_deployed = False
        self._is_cluster_too_old = False
        self._is_draining = False
        self._stop_at = inf
        self._backoff = trio.CancelScope()

    async def run(self, connection: ConnectionSettings) -> None:
        """Work until drained. Raises WorkerError if a worker without jobs loses all its hooks."""
        endpoints, tls, options = connection
        try:
            if self._declarations:
                async with open_trio_client(endpoints, tls=tls, options=options) as client:
                    await self._keep_attached(client.dispatcher)
            else:
                self._decide([])
        finally:
            self.started.set()
            self.ended.set()
        if self._has_deployed and not self._is_draining:
            raise WorkerError("the cluster no longer accepts this worker's hooks; see above")

    def drain(self, stop_at: float) -> None:
        """Take no more events, and stop the attempts that still run at this time."""
        self._stop_at = min(self._stop_at, stop_at)
        self._is_draining = True
        self._backoff.cancel()
        if self._session is not None:
            self._session.drain()

    def problem(self) -> str | None:
        """Return why this worker should not replace another one, or None."""
        has_jobs = bool(self.template.routes)
        if self._is_cluster_too_old:
            return None if has_jobs else _TOO_OLD
        for name, reason, _ in self.refusals.values():
            if reason == "conflict" or (reason != "on_nodes" and not has_jobs):
                return f'the hook "{name}" was refused'
        if self.ended.is_set():
            return None
        if not self.pool.can_start:
            return "a process did not start"
        if self._session is None or self._session.is_over or not self._session.ready.is_set():
            return "no contact with the cluster"
        return None

    async def _keep_attached(self, dispatcher: Dispatcher) -> None:
        retry_s = RETRY_S_FIRST
        while not self._is_draining:
            if self.pool.can_start:
                session = await self._run_session(dispatcher)
                if session.ready.is_set():
                    retry_s = RETRY_S_FIRST
            keeps_trying = self._has_deployed and self.template.routes
            if self._is_draining or (self.decided.is_set() and not (self.accepted or keeps_trying)):
                return
            with trio.CancelScope() as self._backoff:
                await trio.sleep(retry_s)
            retry_s = min(2 * retry_s, RETRY_S_MAX)

    async def _run_session(self, dispatcher: Dispatcher) -> HookSession:
        hooks = []
        for each in self._declarations:
            plan = self.template.plan_by_route[None, each["name"]]
            hooks.append({**each, "runs_on": [plan.loop, plan.loop_reason]})
        session = HookSession(self.pool, hooks, self._decide, self._has_deployed)
        self._session = session
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._announce, session)
            nursery.start_soon(self._watch, session)
            await session.run(dispatcher)
            nursery.cancel_scope.cancel()
        error = session.error
        names = [each["name"] for each in self._declarations]
        if isinstance(error, UnknownRequest):
            if not self._is_cluster_too_old:
                log.error("this worker does not run the hooks %s: %s", ", ".join(names), _TOO_OLD)
            self._is_cluster_too_old = True
        elif isinstance(error, _REFUSING_ERRORS) and not session.attached.is_set():
            self._decide(Refusal(name, "invalid", str(error)) for name in names)
        elif error is not None:
            reason = error.detail if isinstance(error, ConnectionLost) else error
            log.warning("the hooks have lost their node: %s", reason)
        if error is not None and session.link is not None:
            session.link.session.close(f"trying another endpoint: {error}")
        return session

    def _decide(self, by_cluster: Iterable[Refusal]) -> None:
        refusals = {each.name: each for each in by_cluster}
        for name, declaration in self.template.hooks.items():
            if isinstance(declaration, str):
                refusals[name] = Refusal(name, "invalid", declaration)
        for name, refusal in refusals.items():
            if refusal != self.refusals.get(name):
                write = log.warning if refusal.reason == "on_nodes" else log.error
                write('this worker does not run the hook "%s": %s', name, refusal.text)
        self.refusals = refusals
        self.accepted = [name for name in self.template.hooks if name not in refusals]
        self._has_deployed |= bool(self.accepted)
        if self.accepted and self.pool.template is None:
            self.pool.use(self.template)
            self.pool.start_process()
        self._is_cluster_too_old = False
        self.decided.set()

    async def _announce(self, session: HookSession) -> None:
        await session.ready.wait()
        assert session.link is not None, "it is attached"
        node = session.link.node_info.get("node")
        log.info("running hooks through the node %s: %s", node, ", ".join(self.accepted))
        self.started.set()

    async def _watch(self, session: HookSession) -> None:
        """Leave the events to other workers after the drain, or while no process starts."""
        while self.pool.can_start and trio.current_time() < self._stop_at:  # noqa: ASYNC110
            await trio.sleep(WATCH_INTERVAL_S)
        session.end()
