"""Start the requests that are not plain mutations, each as its row in the request table says.

This module knows the kinds of requests, but not what any one request means.

A row (tremula/requests/) names the request's function and its `Kind`. The kind decides how the
function runs: at once, as a scheduled read, as a stream, or in a task of its own. An *action* is a
request whose task submits operations to the log, such as creating a token.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from pkgutil import resolve_name
from typing import Any, NamedTuple

from cluster.core.server.arguments import checked, is_linearizable
from cluster.core.server.caller import Caller, Callers
from cluster.core.server.context import ReadContext
from cluster.core.server.extensions import NameResolver
from cluster.core.server.fetching import RESPONSE_MARGIN_MS, Fetches
from cluster.core.server.reads import Read, ReadScheduler
from cluster.core.server.request_tasks import RequestTasks
from cluster.core.server.streams import Streams
from tremula.errors import Malformed, UnknownRequest
from tremula.events.topics import closest
from tremula.limits.events import NAME_BYTES_MAX
from tremula.protocol import Meta
from tremula.requests import REQUESTS, Growth, Kind, Request

Check = Callable[[], Any]
"""Returns the meta of an operation, or raises the error with which its caller is refused."""
check_step: ContextVar[Check | None] = ContextVar("check_step", default=None)
"""Set in the task of a client's action, which may wait for long before it submits an operation."""


class _DispatchedRequest(NamedTuple):
    """A request on the way to its function."""

    caller: Caller
    id: int
    row: Request
    args: list[Any]
    meta: Meta

    def checked(self) -> list[Any]:
        """Return the arguments, validated against the row."""
        return checked(self.row.arguments, self.args)


class RequestDispatcher:
    """Calls the function of a request with the arguments that its kind gets (`Kind`)."""

    def __init__(
        self,
        context: ReadContext,
        callers: Callers,
        *,
        reads: ReadScheduler,
        tasks: RequestTasks,
        streams: Streams,
        fetches: Fetches,
        start_task: Callable[..., None],
    ) -> None:
        self.is_starting = False  # the state cannot be served yet: only diagnoses are answered
        self.is_stopping = False  # the node shuts down: connections start no more requests
        self.resolvers: dict[str, NameResolver] = {}  # by request
        # By the name of a request, the object that its function gets first. Every AWAITED request
        # has one, and a STREAM gets `streams` by default.
        self.waiters: dict[str, object] = {}
        self._context = context
        self._node = context.node
        self._callers = callers
        self._reads = reads
        self._tasks = tasks
        self._fetches = fetches
        self._start_task = start_task
        self._starters: dict[Kind, Callable[[_DispatchedRequest], Read | None]] = {
            Kind.PARKED: self._start_fetch,
            Kind.NODE_INFO: self._serve_node_info,
            Kind.CALLER_INFO: self._serve_caller_info,
            Kind.READ: self._start_read,
            Kind.PAGE: self._start_read,
            Kind.SEARCH: self._start_read,
            Kind.STREAM: lambda call: _delegate(self.waiters.get(call.row.name, streams), call),
            Kind.AWAITED: lambda call: _delegate(self.waiters[call.row.name], call),
            Kind.QUERY: self._start_in_task,
            Kind.ACTION: self._start_in_task,
        }
        for row in REQUESTS.values():
            function_of(row)  # import it now: a node that is out of file descriptors cannot

    def start(
        self, caller: Caller, request_id: int, name: str, args: list[Any], meta: Meta
    ) -> Read | None:
        """Start a request, or raise a DefiniteError. A linearizable read is returned instead, to be
        started after a read barrier."""
        row = REQUESTS.get(name)
        starter = None if row is None else self._starters.get(row.kind)
        if row is None or starter is None:
            raise UnknownRequest(
                name[:NAME_BYTES_MAX], closest(name[:NAME_BYTES_MAX], client_request_names())
            )
        return starter(_DispatchedRequest(caller, request_id, row, args, meta))

    def _serve_node_info(self, call: _DispatchedRequest) -> None:
        call.caller.respond(call.id, function_of(call.row)(self._node, *call.checked()))

    def _serve_caller_info(self, call: _DispatchedRequest) -> None:
        call.caller.respond(call.id, function_of(call.row)(call.caller, *call.checked()))

    def _start_read(self, call: _DispatchedRequest) -> Read | None:
        row = call.row
        args = [each for at, each in enumerate(call.checked()) if at != row.level_position]
        if row.gets_caller:
            args.insert(0, call.caller)
        read = Read(call.id, partial(function_of(row), self._context, *args), row)
        if is_linearizable(call.args, row.level_position):
            self._callers.counters.add("reads_linearizable")
            return read
        self._callers.counters.add("reads_local")
        self._reads.start(call.caller, read)
        return None

    def _start_fetch(self, call: _DispatchedRequest) -> None:
        client_id, seq, _, trace = call.meta
        *args, wait_ms, reports_lease, packed, _ = call.checked()
        _, timeout_ms = call.caller.pending[call.id]
        # The empty response must arrive before the timeout.
        wait_ms = max(0, min(wait_ms or 0, timeout_ms * 9 // 10, timeout_ms - RESPONSE_MARGIN_MS))
        meta = call.caller.authorizer.meta_of(trace)
        self._fetches.start(
            call.caller, call.id, [*args, wait_ms, reports_lease, packed], (client_id, seq), meta
        )

    def _start_in_task(self, call: _DispatchedRequest) -> None:
        args = call.checked()
        if call.row.kind is Kind.ACTION:
            caller = call.caller
            args.insert(0, caller.authorizer if call.row.gets_authorizer else caller.principal)
        elif call.row.gets_caller:
            args.insert(0, call.caller)
        if call.row.growth is Growth.GROWS and (refusal := self._node.disk_refusal()):
            raise refusal
        run = partial(self._call_function, call, args)
        self._start_task(self._tasks.serve, call.caller, call.id, call.row, run)

    async def _call_function(self, call: _DispatchedRequest, args: list[Any]) -> object:
        if call.row.kind is Kind.ACTION:
            authorizer = call.caller.authorizer
            check_step.set(partial(authorizer.check_step, call.row.name, call.args))
            if call.row.also or call.row.for_owner:
                # Authorize in the turn of the event loop in which the function reads the state.
                authorizer.check(call.row.name, call.args)
        return await function_of(call.row)(self._node, *args)


def _delegate(owner: object, call: _DispatchedRequest) -> None:
    """Start a request whose function arranges the responses itself."""
    function_of(call.row)(owner, call.caller, call.id, *call.checked())


def serve_one_way(caller: Caller, name: str, args: list[Any]) -> None:
    """Handle a message that has no request id and gets no response."""
    row = REQUESTS.get(name)
    if row is None or row.kind is not Kind.ONE_WAY:
        raise Malformed("id 0 is for credit and cancel only")
    function_of(row)(caller, *checked(row.arguments, args))


def client_request_names() -> list[str]:
    """Return the names of all requests that a client may send."""
    return [name for name, row in REQUESTS.items() if row.kind not in (Kind.INTERNAL, Kind.ONE_WAY)]


@cache
def function_of(row: Request) -> Callable[..., Any]:
    """Import the function that a row names."""
    function: Callable[..., Any] = resolve_name(row.function)
    return function
