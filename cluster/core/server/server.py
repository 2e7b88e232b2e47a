"""The client port of a node: creates its components, accepts connections, and shuts down."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Container
from typing import TYPE_CHECKING, Any, Final

import trio

from cluster.core.config.server_limits import ServerLimits
from cluster.core.config.startup_errors import attribute_errors_to
from cluster.core.net import descriptors
from cluster.core.net.network import Listener, Network
from cluster.core.server.admission import Admission
from cluster.core.server.caller import Caller, Callers
from cluster.core.server.connection import Connection
from cluster.core.server.context import ReadContext
from cluster.core.server.counters import Counters
from cluster.core.server.dispatch import RequestDispatcher
from cluster.core.server.extensions import Components, WriteGate
from cluster.core.server.faults import is_storage_failure
from cluster.core.server.fetching import Fetches
from cluster.core.server.handshake import Handshake
from cluster.core.server.node import ServedNode
from cluster.core.server.proposer import Proposer, Responder
from cluster.core.server.reads import ReadScheduler
from cluster.core.server.request_reply import ReplyWaiters
from cluster.core.server.request_tasks import RequestTasks
from cluster.core.server.streams import Streams
from cluster.core.server.subscribing import SubscriptionStarter
from cluster.core.server.ticket_streams import TicketStreams
from cluster.core.server.write_delays import WriteDelays
from tremula.errors import ActionFault, NodeFault, Overloaded, TremulaError, unwrap_single
from tremula.net.dialer import Session
from tremula.requests import REQUESTS
from tremula.requests.features import load_plugins

if TYPE_CHECKING:
    from cluster.core.access.identity_provider import IdentityProvider

LAST_RESPONSES_S: Final = 0.5  # how long a client whose rights changed may still get responses


class Server:
    """Serves the clients of one node. Nothing that it starts outlives `run`."""

    def __init__(
        self,
        node: ServedNode,
        *,
        limits: ServerLimits | None = None,
        certificate_required: bool = False,
        provider: IdentityProvider | None = None,
    ) -> None:
        self.node = node
        self.limits = limits = limits or ServerLimits()
        self.counts = Counters()
        self.callers = Callers(limits, self.counts, self.contain_fault)
        self.connections = self.callers.connected
        self._provider = provider
        self.admission = Admission(
            node, certificate_required=certificate_required, provider=provider
        )
        flush, contain, start_task = self.callers.flush, self.contain_fault, self.start_task
        self.streams = Streams(node, limits, flush, contain)
        self.fetches = Fetches(node, self.streams.idle_groups, flush, contain)
        self.replies = ReplyWaiters(node, start_task, flush, contain)
        self.delays = WriteDelays(node, self.callers, start_task)
        context = ReadContext(node, limits)
        tasks = RequestTasks(self.callers)
        self._reads = ReadScheduler(context, tasks, flush, contain)
        self.dispatcher = RequestDispatcher(
            context,
            self.callers,
            reads=self._reads,
            tasks=tasks,
            streams=self.streams,
            fetches=self.fetches,
            start_task=start_task,
        )
        self.dispatcher.waiters["reply.wait"] = self.replies
        self.ticket_streams = TicketStreams(self.streams, limits)
        self.streams.on_review = self.ticket_streams.review
        starter = SubscriptionStarter(self.streams, self.ticket_streams, self.callers, start_task)
        self.dispatcher.waiters["subscribe"] = starter
        # These run first, so that a revoked token gets no more events.
        self.on_metadata: list[Callable[[], None]] = [self._review_rights, self.delays.refresh]
        self.on_applied: list[Callable[[], None]] = [
            flush,
            self.streams.idle_groups.applied,  # it wakes streams and fetches
            self.streams.applied,
            self.fetches.applied,
            self.replies.applied,
        ]
        self.on_start: list[Callable[[], None]] = []  # before the port opens
        self.gate = WriteGate()
        self.responders: dict[str, Responder] = {}  # by request
        self.components = Components()
        for plugin in load_plugins("node_plugin"):
            plugin.extend_server(self)
        self._proposer = Proposer(
            node, self.callers, self.gate, self.fetches, self.delays, start_task, self.responders
        )
        self._handshake = Handshake(node, self.admission, limits, self.counts, contain)
        self._listener: Listener | None = None
        self._nursery: trio.Nursery | None = None

    async def run(
        self,
        network: Network,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        task_status: trio.TaskStatus[Listener] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled. Fail at once if the address cannot be bound."""
        node = self.node
        node.on_flush.append(self.callers.flush)
        node.on_metadata += self.on_metadata
        node.on_applied[:0] = self.on_applied  # clients go before background work
        for start in self.on_start:
            start()
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                with attribute_errors_to("listen", "client"):
                    self._listener = await network.serve(
                        host,
                        port,
                        tls,
                        self.serve_connection,
                        nursery,
                        self.limits.connections_max,
                        kept_files=descriptors.RESERVED_FROM_CLIENTS,
                        turn_away=self._refuse_connection,
                    )
                nursery.start_soon(self.streams.run)
                nursery.start_soon(self.streams.idle_groups.run)
                nursery.start_soon(self.fetches.run)
                nursery.start_soon(self.callers.run_timer)
                nursery.start_soon(self._reads.run)
                if self._provider is not None:
                    nursery.start_soon(self._provider.run)
                task_status.started(self._listener)
        finally:
            node.on_flush.remove(self.callers.flush)
            for callback in self.on_metadata:
                node.on_metadata.remove(callback)
            for callback in self.on_applied:
                node.on_applied.remove(callback)

    async def serve_connection(self, session: Session) -> None:
        """Serve one connection until it ends."""
        caller = Caller(self.callers, session)
        connection = Connection(
            caller, self.callers, self.node, self.dispatcher, self._proposer, self._reads
        )
        self.connections[caller] = None
        try:
            await connection.run(self._handshake)
        finally:
            del self.connections[caller]

    async def drain(self, grace_s: float) -> None:
        """Stop accepting requests, wait until all responses are sent, and close the connections."""
        self.dispatcher.is_stopping = True
        if self._listener is not None:
            self._listener.close()
        self.streams.stop()
        self.fetches.stop()
        with trio.move_on_after(grace_s):
            await self.callers.wait_idle()
            for caller in list(self.connections):
                await caller.session.drain()
        for caller in list(self.connections):
            caller.session.close("the node is shutting down")

    def contain_fault(self, name: str, raised: Exception) -> TremulaError:
        """Return the error to send for what the code of a request raised. A bug is logged and
        counted. Only a storage failure may be raised again, and stops the node."""
        error = unwrap_single(raised)
        if isinstance(error, TremulaError):
            return error
        if not is_storage_failure(error):
            self.counts.add("faults")
            self.node.report_fault(name, error if isinstance(error, Exception) else raised)
        elif not self.node.survive_damage(error):
            raise raised
        row = REQUESTS.get(name)
        return ActionFault(name) if row is not None and row.changes_state else NodeFault(name)

    def start_task(self, function: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Run a function in a task that ends with the server."""
        assert self._nursery is not None, "requests arrive only while the server runs"
        self._nursery.start_soon(function, *args)

    async def _refuse_connection(self, session: Session) -> None:
        """Refuse a client for which there is no slot, so that it retries or tries another node."""
        if len(self.connections) >= self.limits.connections_max:
            reason = Overloaded("the node's list of clients", self.limits.connections_max)
        else:
            reason = Overloaded("the node's table of open files", descriptors.limit())
        await self._handshake.refuse(session, reason)

    def _review_rights(self) -> None:
        """Disconnect the clients whose rights were changed by the entries just applied."""
        for caller in self.admission.clients_with_changed_rights(self.connections):
            self._dismiss(caller)

    def disconnect_clients_of(self, authorities: Container[str]) -> None:
        """Disconnect the clients whose certificates are from the CAs with these key ids."""
        for caller in self.connections:
            if (subject := caller.session.peer.subject) and subject.authority in authorities:
                self._dismiss(caller)

    def _dismiss(self, caller: Caller) -> None:
        if not caller.is_leaving:
            caller.leave()
            self.start_task(_disconnect, caller)


async def _disconnect(caller: Caller) -> None:
    """Close a connection after a short wait for its pending responses. Without the wait, the client
    that creates the first token would never receive it."""
    with trio.move_on_after(LAST_RESPONSES_S):
        while caller.pending:  # noqa: ASYNC110 - an event would slow down every request
            await trio.sleep(LAST_RESPONSES_S / 100)
        await caller.session.drain()
    caller.session.close("the permissions of this client have changed")
