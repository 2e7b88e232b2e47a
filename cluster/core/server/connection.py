"""Read the requests of one client and start them.

This is the hot path: one task per connection, and no task or await per request. The task decodes
all requests that a received chunk completes and starts them. It stops reading while the client has
too many pending requests. It does not know what a request means and decides nothing about the data.

`_start` takes each request down one of these paths:

- A write goes to the `Proposer`. A *series* is several writes of one kind in one message.
- A linearizable read waits for a *read barrier*, after which this node has applied all that was
  committed. The requests of one chunk share a barrier.
- A request is *deferred* until after the barrier if stale state could decide it wrongly, as when a
  grant seems to be missing.
- Any other request goes to the `RequestDispatcher`.
"""

from functools import partial
from typing import Any

import trio

from cluster.core.machine.idempotency import OperationKey, recall, waiting_call
from cluster.core.machine.registry import allows_each
from cluster.core.machine.sessions import NEW
from cluster.core.net.socket_callbacks import receive_while
from cluster.core.server.arguments import SCALARS, check_structure, is_linearizable
from cluster.core.server.caller import Caller, Callers, pack
from cluster.core.server.cost import check_counts
from cluster.core.server.dispatch import RequestDispatcher, serve_one_way
from cluster.core.server.handshake import Handshake, send_and_linger
from cluster.core.server.idempotency import unwrap, with_call_forms
from cluster.core.server.node import ServedNode
from cluster.core.server.proposer import Proposer
from cluster.core.server.reads import GET, Read, ReadScheduler
from cluster.core.server.series import RequestSeries
from tremula import protocol
from tremula.errors import WRITE_QUEUE, Malformed, NoLeader, Overloaded, Stopping, TremulaError
from tremula.protocol import (
    ERROR,
    IDEMPOTENT,
    NO_REQUEST,
    SERIES,
    Meta,
    ProtocolViolation,
    Reader,
    decode_meta,
)
from tremula.requests import ACTIONS, PROPOSED

_DIAGNOSES = ("ping", "status", "doctor.node")
Deferred = tuple[int, str, list[Any], Meta, OperationKey | None]


class Connection:
    """The receiving side of a client's connection. Its `Caller` is the responding side."""

    def __init__(
        self,
        caller: Caller,
        callers: Callers,
        node: ServedNode,
        dispatcher: RequestDispatcher,
        proposer: Proposer,
        scheduler: ReadScheduler,
    ) -> None:
        self._caller = caller
        self._callers = callers
        self._contain_fault = callers.contain_fault
        self._node = node
        self._dispatcher = dispatcher
        self._resolvers = dispatcher.resolvers
        self._proposer = proposer
        self._scheduler = scheduler
        self._last_id = 0
        self._refused = 0  # writes of the current chunk
        self._pause_s = 0.0  # before the next chunk, for a client that does not back off
        self._left: list[Any] = []  # decoded, and waiting for capacity
        # The requests of the current chunk that share one read barrier:
        self._reads: list[Read] = []
        self._gets: list[tuple[int, str]] = []  # (request id, key), to save an object for each
        self._deferred: list[Deferred] = []  # these are authorized after the barrier

    async def run(self, handshake: Handshake) -> None:
        """Authenticate the client, then serve it until either side closes the connection."""
        caller, counters = self._caller, self._callers.counters
        try:
            reader = protocol.greeting_reader()
            try:
                authorizer = await handshake.greet(caller, reader)
            except Exception as raised:
                # A variable for the error would form a cycle with its traceback, and keep the
                # session's buffers until the next garbage collection.
                refusal = protocol.server_refusal(self._contain_fault("greeting", raised))
                await send_and_linger(caller.session, refusal)
                return
            caller.admit(authorizer)
            with caller.expiry:
                await self._serve(reader.rest())
        except ProtocolViolation as violation:
            counters.add("violations")
            counters.add_limit_hit(violation.error)
            caller.flush()
            error: list[Any] = violation.error.to_wire()
            # The id of the bad request may be unreadable. The last good id identifies it, and
            # tells the client that no later request was started.
            error[3]["last_id"] = self._last_id
            await send_and_linger(caller.session, pack((NO_REQUEST, ERROR, error)))
        except Exception as error:  # a bug outside of any request closes only this connection
            self._contain_fault("a connection", error)
        finally:
            caller.close()

    async def _serve(self, chunk: bytes) -> None:
        """Serve requests, beginning with `chunk`, which arrived together with the greeting."""
        caller, limits = self._caller, self._callers.limits
        bounds = limits.request_bytes_max, protocol.REQUEST_ITEMS_MAX, limits.request_values_max
        feed = partial(self._feed, Reader(*bounds))
        while not feed(chunk) or await receive_while(caller.session, feed):
            chunk = b""
            if self._pause_s:
                await trio.sleep(self._pause_s)
                self._pause_s = 0.0
            await caller.wait_capacity()

    def _feed(self, reader: Reader, chunk: bytes) -> bool:
        """Start the requests that are complete. Return False if the client has to wait."""
        caller, callers, node = self._caller, self._callers, self._node
        now = trio.current_time()
        reader.feed(chunk)
        while capacity := caller.capacity():
            requests = self._left or reader.take(capacity)
            if not requests:
                return True
            callers.active[caller] = caller.heard_at = now
            node.begin_requests()
            try:
                self._left = self._start(requests, now)
            finally:
                self._request_barrier()
                node.start_requests(caller.is_alone)
            callers.flush()
            if self._refused:
                spent_s = (trio.current_time() - now) * self._refused / len(requests)
                self._refused = 0
                self._pause_s = callers.charge_refusals(now, spent_s)
                if self._pause_s:
                    break
        return False

    # A request is deferred if a name is unknown here, its permission check needs a current state,
    # or its idempotency key is not new.
    def _start(self, requests: list[Any], now: float) -> list[Any]:
        """Start requests. Return those that have to wait because series used up the capacity."""
        caller, propose = self._caller, self._proposer.propose
        pending, authorizer = caller.pending, caller.authorizer
        submit = self._proposer.submit_for(authorizer.admitted)
        is_limited = authorizer.admitted.grants is not None
        is_stopping = self._dispatcher.is_stopping or caller.is_leaving
        untraced = authorizer.meta_of(None)  # logged with each write that has no trace
        has_backlog = self._proposer.has_backlog
        timeout_ms: int | None = None
        due = caller.deadline(now, None)
        following = iter(requests)
        for request in following:
            try:
                request_id, name, args, raw_meta = request
            except TypeError, ValueError:
                raise ProtocolViolation(Malformed("a request is [id, name, args, meta]")) from None
            if type(request_id) is not int or type(name) is not str or type(args) is not list:
                raise ProtocolViolation(Malformed("a request is [integer, string, array, meta]"))
            if request_id <= self._last_id:
                self._serve_one_way(request_id, name, args)
                continue
            if name == SERIES:
                if not caller.has_capacity():
                    caller.update_inflight_bytes()
                    return [request, *following]
                self._start_series(request_id, args, raw_meta, now)
                continue
            self._last_id = request_id
            pending[request_id] = due
            try:
                client_id, seq, wanted_ms, trace = meta = decode_meta(raw_meta)
                if wanted_ms != timeout_ms:  # Consecutive requests usually have the same timeout.
                    timeout_ms, due = wanted_ms, caller.deadline(now, wanted_ms)
                    pending[request_id] = due
                if is_stopping:
                    raise Stopping
                if self._dispatcher.is_starting and name not in _DIAGNOSES:
                    raise NoLeader
                key = None
                if name == IDEMPOTENT:
                    key, name, args = self._unwrap(args)
                if has_backlog and self._must_refuse(name, now):
                    raise Overloaded(WRITE_QUEUE)
                is_get = name == GET and args and type(args[0]) is str
                if not is_get and not SCALARS.issuperset(map(type, args)):
                    check_counts(name, args, self._callers.limits.batch_operations_max)
                    check_structure(args)
                if (
                    (name in self._resolvers and not self._resolve_name(name, args))
                    or (is_limited and not authorizer.may_start(name, args))
                    or (key is not None and self._recall(key, name) is not NEW)
                ):
                    self._defer(request_id, name, args, meta, key)
                elif is_get and is_linearizable(args, 1):
                    self._gets.append((request_id, args[0]))
                elif name in PROPOSED:
                    logged = untraced if trace is None else authorizer.meta_of(trace)
                    number: Any = seq if key is None else (seq, key)
                    propose(caller, request_id, name, args, client_id, number, logged, submit)
                elif is_get:
                    self._start_local_get(request_id, args[0])
                elif name in ACTIONS:
                    self._defer(request_id, name, args, meta)
                else:
                    caller.hold(request_id, name, args)
                    self._dispatch(request_id, name, args, meta)
            except Exception as error:
                caller.respond(request_id, self._contain_fault(name, error))
        caller.update_inflight_bytes()
        return []

    def _must_refuse(self, name: str, now: float) -> bool:
        """Return whether this is a write for which the queue is full, and count it if so."""
        is_full = name in PROPOSED and self._proposer.is_full(self._caller, name, now)
        self._refused += is_full
        return is_full

    def _resolve_name(self, name: str, args: list[Any]) -> bool:
        """Let a feature rewrite the names in `args`. Return False if one is unknown here."""
        grants = self._caller.authorizer.admitted.grants
        return self._resolvers[name](self._node.machine.connection, name, args, grants)

    def _unwrap(self, wrapped: list[Any]) -> tuple[OperationKey, str, list[Any]]:
        key, name, args = unwrap(self._caller, self._callers.limits, wrapped)
        return with_call_forms(key, name, args, self._resolve_name), name, args

    def _recall(self, key: OperationKey, name: str) -> Any:
        """Return NEW, or the response that this node's state has for an idempotency key.

        A repetition needs no log entry, so veto rules and full disks do not affect it.
        """
        machine = self._node.machine
        known = recall(machine.connection, key, name)
        # A waiting call may still fail and free its key. The session must then know the repetition.
        is_waiting = known is not NEW and waiting_call(machine.connection, key) is not None
        return NEW if is_waiting else known

    def _start_local_get(self, request_id: int, key: str) -> None:
        self._callers.counters.add("reads_local")
        self._scheduler.start_get(self._caller, request_id, key)

    def _dispatch(self, request_id: int, name: str, args: list[Any], meta: Meta) -> None:
        if (read := self._dispatcher.start(self._caller, request_id, name, args, meta)) is not None:
            self._reads.append(read)

    def _serve_one_way(self, request_id: int, name: str, args: list[Any]) -> None:
        if request_id != NO_REQUEST:
            raise ProtocolViolation(Malformed("request ids must increase"))
        try:
            serve_one_way(self._caller, name, args)
        except Exception as error:  # There is no id to respond to.
            raise ProtocolViolation(self._contain_fault(name, error)) from None

    def _start_series(self, first_id: int, args: list[Any], raw_meta: Any, now: float) -> None:
        """Start requests that were sent as one message, as one operation if possible."""
        try:
            series = RequestSeries.of(first_id, args, raw_meta)
        except Malformed as error:  # The number of ids that it uses is unknown.
            raise ProtocolViolation(error) from None
        caller = self._caller
        if self._proposer.has_backlog and self._must_refuse(series.name, now):
            self._last_id = series.ids[-1]
            caller.refuse(series.ids, Overloaded(WRITE_QUEUE))
            return
        if (
            self._proposer.is_overloaded
            or self._dispatcher.is_starting
            or self._dispatcher.is_stopping
            or caller.is_leaving
            or not allows_each(series.name, self._node.machine.entry_version)
            or not self._may_start_all(series)
        ):
            self._start(series.requests(), now)  # each request gets its own response
            return
        self._last_id = series.ids[-1]
        caller.pending.update(dict.fromkeys(series.ids, caller.deadline(now, series.timeout_ms)))
        self._proposer.propose_series(caller, series)

    def _may_start_all(self, series: RequestSeries) -> bool:
        authorizer = self._caller.authorizer
        try:
            check_structure(series.calls)
            resolve = partial(self._resolve_name, series.name)
            if series.name in self._resolvers and not all(map(resolve, series.calls)):
                return False
            return authorizer.admitted.grants is None or all(
                authorizer.may_start(series.name, call) for call in series.calls
            )
        except Exception:  # raised again, and reported, when each request is started separately
            return False

    # --- the read barrier ---

    def _defer(
        self,
        request_id: int,
        name: str,
        args: list[Any],
        meta: Meta,
        key: OperationKey | None = None,
    ) -> None:
        """Start or refuse a request after a read barrier, by the caller's rights at that time."""
        self._caller.hold(request_id, name, args)
        self._deferred.append((request_id, name, args, meta, key))

    def _request_barrier(self) -> None:
        """Request one read barrier for all the requests that were collected since the last one."""
        reads, gets, deferred = self._reads, self._gets, self._deferred
        if reads or gets or deferred:
            self._reads, self._gets, self._deferred = [], [], []
            self._callers.counters.add("reads_linearizable", len(gets))
            self._node.read_index(partial(self._after_barrier, reads, gets, deferred))

    def _after_barrier(
        self,
        reads: list[Read],
        gets: list[tuple[int, str]],
        deferred: list[Deferred],
        error: TremulaError | None,
    ) -> None:
        caller = self._caller
        if error is not None:
            for waiting in (reads, gets, deferred):
                for request in waiting:
                    caller.respond(request[0], error)
            return
        self._scheduler.serve_gets(caller, gets)
        if deferred:
            for request in deferred:
                self._start_deferred(*request)
            caller.update_inflight_bytes()
            self._request_barrier()
        if reads:
            self._scheduler.start_all(caller, reads)

    def _start_deferred(
        self, request_id: int, name: str, args: list[Any], meta: Meta, key: OperationKey | None
    ) -> None:
        caller, proposer = self._caller, self._proposer
        if request_id not in caller.pending:
            return
        try:
            if name in self._resolvers:
                self._resolve_name(name, args)
            rights = caller.authorizer.check(name, args)
            if self._dispatcher.is_stopping or rights is not caller.rights:
                raise Stopping  # the connection is about to close, and the client reconnects
            if key is not None and (known := self._recall(key, name)) is not NEW:
                caller.respond(request_id, known, name)
            elif name in PROPOSED:
                client_id, seq, _, trace = meta
                logged, submit = caller.authorizer.meta_of(trace), proposer.submit_for(rights)
                number: Any = seq if key is None else (seq, key)
                proposer.propose(caller, request_id, name, args, client_id, number, logged, submit)
            else:
                self._dispatch(request_id, name, args, meta)
        except Exception as error:
            caller.respond(request_id, self._contain_fault(name, error))
