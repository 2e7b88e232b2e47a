"""The requests with which workers run hooks, and the sessions of all workers of a node.

A *worker* is a user's process that runs hooks. `hooks.attach` opens its session
(worker_session.py). To *drain* a session is to let its running attempts finish, and then to end it
with an error that makes the worker connect to another node.
"""

from collections import deque
from typing import Any, Final

import trio

from cluster.core.node.node import Node
from cluster.core.server import Server
from cluster.core.server.arguments import check_structure
from cluster.core.server.caller import Caller
from cluster.features.handlers.timers import MissedCancel
from cluster.features.handlers.worker_port import OwnerEvaluator
from cluster.features.handlers.worker_session import WorkerSession
from hooks.limits import OWNER_HOOKS_MAX
from hooks.replicated import registrations, worker_hooks
from tremula.errors import LimitExceeded, Overloaded, Stopping
from tremula.protocol import NO_REQUEST, SLOW

SLOW_NOTICE_EVERY_S: Final = 5.0  # more often would keep a client from noticing a silent node


class WorkerSessions:
    """Admits workers, and drains them when the node stops or is slow."""

    def __init__(self, node: Node, server: Server) -> None:
        self._node = node
        self._server = server
        self._sessions: list[WorkerSession] = []  # also those that wait for the end of a lease
        self._deployed: set[str] = set()
        self._redirected: deque[tuple[str, str]] = deque(
            maxlen=node.config.limits.hooks.workers_max
        )

    def attach(
        self,
        caller: Caller,
        request_id: int,
        worker: str,
        hooks: list[dict[str, Any]],
        is_resumed: bool | None,
        resumption: list[Any] | None,
    ) -> None:
        """Serve `hooks.attach`: check the limits on workers, and start the session's task."""
        node, limits = self._node, self._node.config.limits.hooks
        own = [each for each in self._sessions if each.principal == caller.principal]
        if node.replica.is_stopping:
            raise Stopping
        if len(hooks) > OWNER_HOOKS_MAX:
            raise LimitExceeded("owner_hooks_max", len(hooks), OWNER_HOOKS_MAX)
        if len(own) >= limits.owner_workers_max:
            raise Overloaded("the list of this caller's hook workers", limits.owner_workers_max)
        if len(self._sessions) >= limits.workers_max:
            raise Overloaded("the node's list of hook workers", limits.workers_max)
        # The workers of one principal share a turn for evaluating costly filters.
        evaluator = own[0].port.evaluator if own else OwnerEvaluator(node.hooks.evaluator)
        session = WorkerSession(node, caller, request_id, worker, evaluator)
        if resumption is not None:
            session.resume(resumption)
        self._sessions.append(session)
        caller.detach(request_id)
        caller.streams[request_id] = session
        self._server.start_task(self._serve, session, hooks, bool(is_resumed))

    def redirect_if_slow(self) -> None:
        """If this node is slow, send each worker to another node once, and notify other clients.

        A worker that comes back may be unable to reach any other node, so it may stay.
        """
        if self._node.name not in self._node.hooks.slow_nodes():
            self._redirected.clear()
            return
        for session in self._sessions:
            identity = session.principal, session.worker
            if identity not in self._redirected:
                self._redirected.append(identity)
                session.send_away(Overloaded("the node's queue of entries to apply"))
        now = trio.current_time()
        for caller in self._server.connections:
            # A worker would lose its running attempts with its connection.
            is_worker = any(isinstance(each, WorkerSession) for each in caller.streams.values())
            if now >= caller.slow_notice_at and not is_worker:
                caller.slow_notice_at = now + SLOW_NOTICE_EVERY_S
                caller.send(NO_REQUEST, SLOW, None)
        self._server.callers.flush()

    def warn_of_miss(self, miss: MissedCancel) -> None:
        for session in self._sessions:
            session.warn_of_miss(miss)

    async def stop(self) -> None:
        """Let the workers finish their attempts, and then send them to other nodes."""
        for session in self._sessions:
            session.drain(Stopping())
        while self._sessions:
            await self._sessions[0].ended.wait()

    async def _serve(
        self, session: WorkerSession, hooks: list[dict[str, Any]], is_resumed: bool
    ) -> None:
        try:
            self._prune_history()
            await session.run(hooks, is_resumed)
            self._prune_history()
        except Exception as error:  # whatever a worker sends, it ends only its own session
            session.close(self._server.contain_fault("hooks.attach", error))
        finally:
            self._sessions.remove(session)
            session.ended.set()

    def _prune_history(self) -> None:
        """Drop the attempts and counters of handlers that were forgotten."""
        connection, service = self._node.machine.connection, self._node.hooks.runtime.service
        before, self._deployed = self._deployed, set(worker_hooks.owners(connection))
        for name in before - self._deployed:
            if service is not None and registrations.find(connection, name) is None:
                service.history.forget(name)


def report(caller: Caller, request_id: int, messages: list[Any]) -> None:
    """Serve `hooks.report`: pass a worker's messages to its session, if that is still open."""
    if isinstance(session := caller.streams.get(request_id), WorkerSession):
        check_structure(messages)
        session.receive(messages)
