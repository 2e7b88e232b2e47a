"""Turn the mutations of clients into operations and propose them to the cluster.

Most mutations are not inspected here: the state machine validates them. This module is on the hot
path.

`propose` refuses what this node must not log, packs the operation, and puts it into a `WriteQueue`,
which limits the bytes in flight. A write to a key that a transaction has reserved first waits in
`WriteDelays`. From the queue it goes to Raft, through the *write gate* if there are veto rules. The
result comes back through the callback `done`, which is wrapped for redaction, tracing and
splitting. A *series* is several requests of one kind that are logged as one operation.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import apsw
import msgpack

from cluster.core.access.targets import targeted
from cluster.core.machine.compared_values import with_digests
from cluster.core.machine.operations import EACH
from cluster.core.machine.operations import pack as pack_operation
from cluster.core.server.admission import Rights
from cluster.core.server.authorizer import LoggedMeta
from cluster.core.server.caller import Caller, Callers
from cluster.core.server.cost import check_replaced_bytes
from cluster.core.server.extensions import WriteGate
from cluster.core.server.fetching import FetchCaller, Fetches
from cluster.core.server.node import ServedNode
from cluster.core.server.series import RequestSeries
from cluster.core.server.splitting import SplitRequest
from cluster.core.server.write_delays import WriteDelays
from cluster.core.server.write_queue import Submit, WriteQueue
from cluster.core.server.write_window import AdaptiveWindow, WriteWindow
from hooks.configuration.definition import GROUP_PREFIX
from pubsub.consumer_groups import membership
from tremula.errors import Overloaded, Rejected, TremulaError
from tremula.limits.events import EFFECT_HOPS_MAX, RENEWED_MEMBERS_MAX
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.protocol import META_HOPS, META_TRACE, META_TRACEPARENT
from tremula.requests import GUARDED, REQUESTS, URGENT
from tremula.runtime.tasks.callback_result import Done
from tremula.runtime.tasks.tracing import Span
from tremula.values.rejection import Rejection
from tremula.values.traceparent import normalized

LARGE_BYTES: Final = 64 * 1024
"""A larger operation gets a log entry of its own (`Bounds` in cluster/core/raft/core.py), and takes
as long as hundreds of small ones. It has a separate queue, so that those can pass."""
_TRACEPARENT: Final = META_TRACEPARENT - META_TRACE

Responder = Callable[[Caller, Done, object], None]
"""Gets the result of a mutation, and passes the response to `Done`, at once or later."""


class Proposer:
    """Proposes mutations, through the write gate if it is on, and responds with the result."""

    def __init__(
        self,
        node: ServedNode,
        callers: Callers,
        gate: WriteGate,
        fetches: Fetches,
        delays: WriteDelays,
        start_task: Callable[..., None],
        responders: Mapping[str, Responder],
    ) -> None:
        self._responders = responders
        self._delays = delays
        self._fetches = fetches
        self._node = node
        self._callers = callers
        self._gate = gate
        self._targeted = targeted()
        self._inflight_bytes_max = callers.limits.inflight_bytes_max
        large_window = WriteWindow(callers.limits.large_bytes_max)
        self._large = WriteQueue(large_window, self._resume, start_task, callers.flush)
        small_window = AdaptiveWindow(node.commit_fsync_s)
        self._small = WriteQueue(small_window, self._resume, start_task, callers.flush)
        fetches.submit = self._submit_fetch

    @property
    def has_backlog(self) -> bool:
        return bool(self._small.flows or self._large.flows)

    def is_full(self, caller: Caller, name: str, now: float) -> bool:
        """Return whether to refuse a write, before any time is spent on it."""
        is_urgent = name in URGENT
        return any(queue.is_full(caller, is_urgent, now) for queue in (self._small, self._large))

    @property
    def is_overloaded(self) -> bool:
        return self._callers.inflight_bytes > self._inflight_bytes_max

    def submit_for(self, rights: Rights) -> Submit:
        """Return the function that submits the operations of a client with these rights."""
        if self._gate.is_on:
            return self._gate.submit_for_handler if rights.is_handler else self._gate.submit
        return partial(self._node.submit, is_own=True) if rights.is_handler else self._node.submit

    def propose(
        self,
        caller: Caller,
        request_id: int,
        name: str,
        args: list[Any],
        client_id: int,
        seq: int,
        meta: LoggedMeta,
        submit: Submit,
    ) -> None:
        """Propose one mutation. Raise a DefiniteError if this node refuses it."""
        if self._callers.inflight_bytes > self._inflight_bytes_max:
            raise Overloaded("bytes of requests in flight", self._inflight_bytes_max)
        row = REQUESTS[name]
        if row.is_idempotent and self._node.was_paused():
            # A renewal that waited in the socket would extend the lease of a client that has died
            # meanwhile. A live client sends it again.
            raise Overloaded("the backlog of a node that was paused")
        if name in GUARDED:
            _guard(self._node.machine.connection, name, args)
        hops = meta[META_HOPS - META_TRACE] if type(meta) is list else None
        if type(hops) is int and hops > EFFECT_HOPS_MAX:  # with a source, apply knows the limit
            detail = f"a chain of more than {EFFECT_HOPS_MAX} effects: check for a loop of handlers"
            if name in ("put", "delete") and args and isinstance(args[0], str):
                detail += f' on key "{args[0][:KEY_BYTES_MAX]}"'
            raise Rejected("hops_exceeded", detail)
        span = None
        if type(meta) is list and (parent := normalized(meta[_TRACEPARENT])):
            span = Span(name, "SERVER", [parent], {"tremula.request": name})
            if span.traceparent != parent:
                meta = [*meta[:_TRACEPARENT], span.traceparent, *meta[_TRACEPARENT + 1 :]]
        if name in self._targeted:
            meta = caller.authorizer.with_preconditions(meta, name, args)
            caller.authorizer.limit_reservations(name, args)
        must_wait = self._delays.is_on and self._delays.must_wait(caller, name, args)
        args = with_digests(name, args)
        operation = pack_operation(client_id, seq, name, args, caller.principal, meta)
        size = len(operation)
        caller.pending_bytes += size
        done: Done = partial(caller.respond_to_mutation, request_id, size, name)
        if name in self._responders:
            done = partial(self._responders[name], caller, done)
        if (
            name in self._gate.redacted_requests
            and (grants := caller.authorizer.restricted_grants) is not None
        ):
            done = partial(self._gate.redact, name, args, grants, done)
        if span is not None:
            done = partial(_end_span, span, done)
        # If apply rejects it as too costly, propose it in halves, unless the client does that
        # itself.
        if row.halve and not (row.nests and caller.splits_outcomes):
            propose_part = partial(self._propose_part, caller, request_id, name, meta)
            done = SplitRequest(row, args, propose_part, done).on_result
        if must_wait:
            resume = partial(self._propose_later, caller, request_id, name, operation, done)
            self._delays.delay(caller, request_id, name, args, resume)
            return
        queue = self._large if size > LARGE_BYTES else self._small
        has_started = queue.submit(caller, request_id, operation, done, submit, name in URGENT)
        # Let a waiting worker's fetch share the job's commit, unless veto rules may delay the job.
        if name == "job.submit" and has_started and not self._gate.is_on:
            self._fetches.follow_submission(args)

    def _submit_fetch(
        self, caller: FetchCaller, request_id: int, operation: bytes, done: Done
    ) -> None:
        """Submit a fetch that fetching.py has decided to propose. It counts as an urgent write."""
        if isinstance(caller, Caller):
            self._small.submit(
                caller, request_id, operation, done, self._node.submit, is_urgent=True
            )
        else:  # the node's own worker
            self._node.submit(operation, done)

    def _resume(self, caller: Caller, operation: bytes, done: Done) -> None:
        """Submit an operation that waited. The write gate may have been switched on meanwhile."""
        try:
            self.submit_for(caller.authorizer.admitted)(operation, done)
        except Exception as error:
            _, _, name, args, *_ = msgpack.unpackb(operation, strict_map_key=False)
            done(self._callers.contain_fault(args[0] if name == EACH else name, error))

    def _propose_later(
        self, caller: Caller, request_id: int, name: str, operation: bytes, done: Done
    ) -> None:
        """Propose an operation, unless its request has timed out or its client has left."""
        if not caller.is_pending(request_id):
            done(None)
            return
        queue = self._large if len(operation) > LARGE_BYTES else self._small
        submit = partial(self._resume, caller)
        queue.submit(caller, request_id, operation, done, submit, name in URGENT)

    def _propose_part(
        self,
        caller: Caller,
        request_id: int,
        name: str,
        meta: LoggedMeta,
        args: list[Any],
        done: Done,
    ) -> None:
        """Propose one part of a `SplitRequest`."""
        operation = pack_operation(0, 0, name, args, caller.principal, meta)
        self._propose_later(caller, request_id, name, operation, done)

    def propose_series(self, caller: Caller, series: RequestSeries) -> None:
        """Propose a series of mutations in as few operations as the write gate allows."""
        authorizer = caller.authorizer
        submit, meta = self.submit_for(authorizer.admitted), authorizer.meta_of(series.trace)
        must_wait = self._delays.is_on and any(
            self._delays.must_wait(caller, series.name, call) for call in series.calls
        )
        if must_wait:
            self._propose_separately(caller, series, meta)
            return
        for part in series.parts(self._gate.calls_max):
            operation = part.operation(caller.principal, meta)
            size = len(operation)
            caller.pending_bytes += size
            done = partial(self._finish_series, caller, part, size, meta)
            try:
                self._small.submit(caller, part.ids[0], operation, done, submit, is_urgent=False)
            except Exception as error:
                done(self._callers.contain_fault(series.name, error))

    def _finish_series(
        self, caller: Caller, series: RequestSeries, size: int, meta: LoggedMeta, results: object
    ) -> None:
        """Handle the outcome of a series: one result per request, or one error for all."""
        caller.pending_bytes -= size
        if isinstance(results, list) and (responder := self._responders.get(series.name)):
            for request_id, result in zip(series.ids, results, strict=True):
                responder(caller, partial(caller.respond, request_id, name=series.name), result)
        elif isinstance(results, list):
            caller.respond_to_series(series, results)
        elif isinstance(results, Rejection):
            # Nothing was applied, so propose each request separately. Either the write gate refuses
            # one of them or did not see them, or the caller's rights have changed.
            self._propose_separately(caller, series, meta)
        else:
            for request_id in series.ids:
                caller.respond(request_id, results)

    def _propose_separately(self, caller: Caller, series: RequestSeries, meta: LoggedMeta) -> None:
        submit = self.submit_for(caller.authorizer.admitted)
        for request_id, name, call, (client_id, seq, *_) in series.requests():
            try:
                self.propose(caller, request_id, name, call, client_id, seq, meta, submit)
            except Exception as error:
                caller.respond(request_id, self._callers.contain_fault(name, error))


def _end_span(span: Span, done: Done, result: object) -> None:
    span.end(result.code if isinstance(result, Rejection | TremulaError) else None)
    done(result)


def _guard(connection: apsw.Connection, name: str, args: list[Any]) -> None:
    """Refuse a mutation that costs too much to apply, or that would take events from a handler.

    A handler's consumer group and its members are managed by the nodes. Operators can still control
    its position (pause, seek, skip and so on).
    """
    row = REQUESTS[name]
    if row.nests:
        check_replaced_bytes(connection, name, args)
    if row.guard and args:
        named = args[0][:RENEWED_MEMBERS_MAX] if type(args[0]) is list else args[:1]
        groups = [name for name in named if type(name) is str]
        if row.guard == "member":
            groups = [
                each.name for name in groups for each in membership.groups_of(connection, name)
            ]
        for group in groups:
            if group.startswith(GROUP_PREFIX):
                detail = (
                    f'"{group}" belongs to a handler: use `cluster hook` to change or forget it'
                )
                raise Rejected("reserved_group", detail)
