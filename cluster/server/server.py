"""The client port of a node: listens, keeps count of what is under way, and answers.

It is given a node (node.py) and a network, and adds itself to the node's `on_flush` and
`on_applied`.

May not: outlive `run`, or let one client take what belongs to all.
"""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, Any

import trio

from cluster.callback_result import Done
from cluster.errors import ActionFault, LimitExceeded, NodeFault, Overloaded, TremulaError, sole
from cluster.net import descriptors
from cluster.net.network import Listener, Network, Session
from cluster.node.startup_errors import named_by
from cluster.protocol import RESPONSE_BYTES_MAX, SERIES_NAMES
from cluster.requests import REQUESTS, Kind
from cluster.server import dispatch as server_dispatch
from cluster.server.admission import Admission, Rights
from cluster.server.caller import Caller, Read
from cluster.server.connection import Connection
from cluster.server.faults import is_storage_failure
from cluster.server.fetching import Fetches
from cluster.server.large_writes import Turns
from cluster.server.limits import ServerLimits
from cluster.server.node import ServedNode
from cluster.server.replies import Replies
from cluster.server.streams import Streams
from cluster.vetoes.gate import Gate, OwnRules

if TYPE_CHECKING:
    from cluster.access.jwt_tokens import Provider

LAST_ANSWERS_S = 0.5
LIMIT = "limit_"  # how the counters of refusals for a limit's sake begin


class Server:
    """Serves clients of one node."""

    def __init__(
        self,
        node: ServedNode,
        *,
        limits: ServerLimits | None = None,
        certificate_required: bool = False,
        provider: Provider | None = None,
        own_rules: OwnRules | None = None,
    ) -> None:
        server_dispatch.load_functions()
        self.node = node
        self.limits = limits or ServerLimits()
        self.admission = Admission(
            node, certificate_required=certificate_required, provider=provider
        )
        self.stopping = False
        self.inflight_bytes = 0
        self.unflushed: list[Connection] = []
        self.streams = Streams(node, self.limits, self.flush, self.contain)
        self.fetches = Fetches(node, self.flush, self.contain)
        self.replies = Replies(node)
        self.turns = Turns(self.limits.large_bytes_max)
        self.gate = Gate(node, own_rules or OwnRules(), self.begin_task, self.flush, self.contain)
        self.connections: dict[Connection, None] = {}  # that are open
        # By name: stranger_*, violations, timeouts, stalls, faults, reads_*, limit_*
        self.counts: dict[str, int] = {}
        self._listener: Listener | None = None
        self._next_deadline = inf
        self._timer: trio.CancelScope | None = None
        self._reads: deque[tuple[Caller, Read]] = deque()
        self._reads_wait = trio.Event()
        self._parked: dict[Caller, list[Read]] = {}
        self._idle: trio.Event | None = None
        self._nursery: trio.Nursery | None = None

    async def run(
        self,
        network: Network,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        task_status: trio.TaskStatus[Listener] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; raises OSError at once if the address cannot be bound."""
        node = self.node
        node.on_flush.append(self.flush)
        node.on_applied.append(self._admit_anew)  # first: a revoked token gets no more events
        node.on_applied.append(self.streams.applied)
        node.on_applied.append(self.fetches.applied)
        node.on_applied.append(self.replies.applied)
        node.on_applied.append(self.gate.look)
        self.gate.look()
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                with named_by("listen", "client"):
                    self._listener = await network.serve(
                        host,
                        port,
                        tls,
                        self.attend,
                        nursery,
                        self.limits.connections_max,
                        kept_files=descriptors.KEPT_FROM_CLIENTS,
                        turn_away=self.turn_away,
                    )
                nursery.start_soon(self.streams.run)
                nursery.start_soon(self.fetches.run)
                nursery.start_soon(self._answer_overdue)
                nursery.start_soon(self._run_reads)
                task_status.started(self._listener)
        finally:
            node.on_flush.remove(self.flush)
            node.on_applied.remove(self.streams.applied)
            node.on_applied.remove(self.fetches.applied)
            node.on_applied.remove(self.replies.applied)
            node.on_applied.remove(self._admit_anew)
            node.on_applied.remove(self.gate.look)

    async def attend(self, session: Session) -> None:
        """Serve one connection until it ends."""
        connection = Connection(self, session)
        self.connections[connection] = None
        try:
            await connection.run()
        finally:
            del self.connections[connection]

    async def turn_away(self, session: Session) -> None:
        """Tell a client for whom there is no place that it has to come again, or go elsewhere."""
        if len(self.connections) >= self.limits.connections_max:
            reason = Overloaded("the node's list of clients", self.limits.connections_max)
        else:
            reason = Overloaded("the node's table of open files", descriptors.limit())
        await Connection(self, session).refuse(reason)

    async def drain(self, grace_s: float) -> None:
        """Accept nothing new, and wait until all that is under way was answered and sent."""
        self.stopping = True
        if self._listener is not None:
            self._listener.close()
        self.streams.stop()
        self.fetches.stop()
        self._idle = trio.Event()
        self.flush()
        with trio.move_on_after(grace_s):
            await self._idle.wait()
            for connection in list(self.connections):
                await connection.session.drain()
        for connection in list(self.connections):
            connection.session.close("the node is shutting down")

    def flush(self) -> None:
        """Send all collected answers: one write per connection. HOT."""
        if self.unflushed:
            for connection in self.unflushed:
                connection.flush()
            self.unflushed.clear()
        if self._idle is not None and all(item.is_idle for item in self.connections):
            self._idle.set()

    def count(self, name: str, amount: int = 1) -> None:
        """Add to one of `counts`."""
        self.counts[name] = self.counts.get(name, 0) + amount

    def count_limit(self, error: TremulaError, name: str = "") -> None:
        """Count a refusal for a limit's sake, by the limit; those of the state have no name of
        their own, and are counted by that of the mutation."""
        if isinstance(error, LimitExceeded):
            self.count(LIMIT + error.limit)
        elif isinstance(error, Overloaded):
            self.count(LIMIT + error.queue)
        elif error.code == "limit_exceeded":
            self.count(LIMIT + name)

    def contain(self, name: str, raised: Exception) -> TremulaError:
        """Return the error to send for what the code of a request raised. A bug is logged and
        counted; only a failure of the storage is raised again, and stops the node."""
        error = sole(raised)
        if isinstance(error, TremulaError):
            return error
        if is_storage_failure(error):
            raise raised
        self.count("faults")
        self.node.tell_fault(name, error if isinstance(error, Exception) else raised)
        row = REQUESTS.get(name)
        return ActionFault(name) if row is not None and row.changes_state else NodeFault(name)

    def way_of(self, rights: Rights) -> Callable[[bytes, Done], None]:
        """By which way the operations of a client go to the cluster."""
        if not self.gate.is_on:
            return self.node.submit
        return self.gate.submit_exempt if rights.is_of_hooks else self.gate.submit

    def facts(self) -> dict[str, object]:
        """What the greeting tells a client."""
        return {
            "node": self.node.name,
            "cluster_id": self.node.cluster_id,
            "leader": self.node.leader,
            "request_bytes_max": self.limits.request_bytes_max,
            "pipelined_requests_max": self.limits.pipelined_requests_max,
            "response_bytes_max": RESPONSE_BYTES_MAX,
            "series": SERIES_NAMES,
            "watches_prefixes": True,
            "request_values_max": self.limits.request_values_max,
        }

    def rows(self, limit: int | None) -> int:
        """How many rows a page has if so many are wanted."""
        return min(limit or self.limits.page_rows_max, self.limits.page_rows_max)

    def begin_task(self, function: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Answer a request from a task of its own."""
        assert self._nursery is not None, "requests come while it runs"
        self._nursery.start_soon(function, *args)

    def run_read(self, caller: Caller, read: Read) -> None:
        """Answer a read from the applied state: a short one now, a long one in its turn.

        A client that does not take its answers gets no more of them until it has.
        """
        if read.row.kind is not Kind.READ or caller.is_slow:
            self._reads.append((caller, read))
            self._reads_wait.set()
        else:
            self._answer_read(caller, read)

    def watch_deadline(self, deadline: float) -> None:
        """Somebody has to be answered by then."""
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            if self._timer is not None:
                self._timer.deadline = deadline

    def _admit_anew(self) -> None:
        for connection in self.admission.changed(self.connections):
            if not connection.is_leaving:
                connection.leave()
                self.begin_task(self._let_go, connection)

    async def _let_go(self, connection: Connection) -> None:
        """Close a connection whose rights have changed. What it asked before is answered, if that
        is soon: whoever makes the first token would not get it otherwise."""
        with trio.move_on_after(LAST_ANSWERS_S):
            while not connection.is_idle:  # noqa: ASYNC110 - an event would cost each request
                await trio.sleep(LAST_ANSWERS_S / 100)
            await connection.session.drain()
        connection.session.close("what this client may do has changed")

    def _answer_read(self, caller: Caller, read: Read) -> None:
        try:
            result = read.run()
        except Exception as error:
            result = self.contain(read.row.name, error)
        caller.answer(read.request_id, result)

    async def _run_reads(self) -> None:
        """One page at a time, and the loop is free between two: heartbeats come first."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._reads_wait.wait()
                self._reads_wait = trio.Event()
                while self._reads:
                    caller, read = self._reads.popleft()
                    if not caller.is_slow and read.row.kind is Kind.SEARCH:
                        nursery.start_soon(self._search, caller, read)
                    elif not caller.is_slow:
                        self._answer_read(caller, read)
                        self.flush()
                    elif caller in self._parked:
                        self._parked[caller].append(read)
                    else:
                        self._parked[caller] = [read]
                        nursery.start_soon(self._unpark_when_drained, caller)
                    await trio.lowlevel.checkpoint()

    async def _search(self, caller: Caller, read: Read) -> None:
        """What is proportional to the store is read in a thread, of the state as it is now."""
        self.node.machine.commit()  # here: in a thread it could tear the entry being applied

        def run() -> object:
            with closing(self.node.open_reader()) as reader:
                return read.run(reader)

        try:
            result = await self.node.blocking(run)
        except Exception as error:
            result = self.contain(read.row.name, error)
        caller.answer(read.request_id, result)
        self.flush()

    async def _unpark_when_drained(self, caller: Caller) -> None:
        await caller.drain()
        self._reads.extend((caller, read) for read in self._parked.pop(caller))
        self._reads_wait.set()

    async def _answer_overdue(self) -> None:
        """One timer for all requests: it sleeps until the earliest deadline that it knows."""
        while True:
            with trio.CancelScope(deadline=self._next_deadline) as self._timer:
                await trio.sleep_forever()
            self._timer = None
            now = trio.current_time()
            self._next_deadline = min((item.expire(now) for item in self.connections), default=inf)
            self.flush()
