"""The client port's state for each client: pending requests, deadlines and unsent responses.

Responses are collected and sent in one write per client: after a step of the Raft engine or, for
requests that are served immediately, after the received chunk. This module is on the hot path.

A request is *pending* from its arrival until its response or its timeout. One that is not served at
once may also be *held*: its arguments are kept, so that its result can be authorized and redacted
under the rights that the caller has by then.
"""

from math import inf
from typing import Any, Final, Protocol

import msgpack
import trio

from cluster.core.access.redaction import without_foreign_hint
from cluster.core.config.server_limits import ServerLimits
from cluster.core.server.admission import Credentials, Rights
from cluster.core.server.authorizer import Authorizer
from cluster.core.server.counters import LIMIT, Counters
from cluster.core.server.faults import ContainFault
from cluster.core.server.key_rows import without_leases
from cluster.core.server.series import RequestSeries
from tremula.errors import Overloaded, Rejected, Timeout, TremulaError
from tremula.net.dialer import Session
from tremula.protocol import ERROR, OK, RESULTS, EncodedList
from tremula.requests import REQUESTS, Kind
from tremula.values.rejection import Rejection

LARGE_MESSAGE_BYTES: Final = 4_096
ACTIVE_S: Final = 0.05  # for this long after a request, another one is expected
ROWS_PER_STEP: Final = 100  # of a long list: a few milliseconds
REFUSAL_SHARE: Final = 0.1
"""The share of a node's time for refusing writes. Beyond it, their connections are read later."""
REFUSAL_PERIOD_S: Final = 3.0  # over which that is averaged
REFUSAL_PAUSE_S_MAX: Final = 0.5

pack = msgpack.Packer(autoreset=True).pack


class OpenStream(Protocol):
    """A stream of responses to one request, as its caller controls it."""

    def grant(self, credits: int) -> None: ...
    def finish(self, error: TremulaError | None) -> None: ...
    def end(self) -> None: ...


class Caller:
    """One connected client."""

    __slots__ = (
        "_accounted_bytes",
        "_callers",
        "_capacity",
        "_held",
        "_next_deadline",
        "_scopes",
        "authorizer",
        "credentials",
        "draining",
        "early_credits",
        "expiry",
        "heard_at",
        "is_leaving",
        "pending",
        "pending_bytes",
        "principal",
        "reads_leases",
        "responses",
        "rights",
        "session",
        "slow_notice_at",
        "splits_outcomes",
        "streams",
    )

    def __init__(self, callers: Callers, session: Session) -> None:
        self.session = session
        self.credentials = Credentials(session.peer.name)
        self.rights: Rights | None = None  # set by `admit`
        self.authorizer: Authorizer  # set by `admit`
        self.principal = ""
        self.expiry = trio.CancelScope(deadline=-inf)  # ends the connection with its credentials
        self.splits_outcomes = False  # its greeting says that it handles `too_costly`
        self.reads_leases = False  # its greeting says that it accepts key rows with a lease
        self.slow_notice_at = inf  # when it may next be told that this node is slow
        self.heard_at = -inf  # when its last request or ping arrived
        self.is_leaving = False  # no new requests are started
        self.streams: dict[int, OpenStream] = {}
        self.early_credits: dict[int, int] = {}  # by request id, of streams that have not begun
        self.draining = False  # a task waits for the session to send its buffer
        self.pending: dict[int, tuple[float, int]] = {}  # request id -> (deadline, timeout_ms)
        self.pending_bytes = 0  # of mutations, and of large held requests
        self.responses: list[bytes] = []  # not flushed yet
        self._callers = callers
        self._accounted_bytes = 0  # the part of `pending_bytes` that `inflight_bytes` includes
        self._next_deadline = inf  # no pending request expires before this
        self._held: dict[int, tuple[str, list[Any], int]] = {}  # id -> (name, args, bytes counted)
        self._scopes: dict[int, trio.CancelScope] = {}  # of the held requests that run in a task
        self._capacity: trio.Event | None = None  # exists while `wait_capacity` waits

    def admit(self, authorizer: Authorizer) -> None:
        """Record the result of the handshake."""
        self.authorizer = authorizer
        self.credentials, self.rights = authorizer.credentials, authorizer.admitted
        self.principal = self.rights.principal

    def expire_at(self, until_s: float, wall_ms: int) -> None:
        """Keep the connection open until a Unix time, or a later one that was given before."""
        deadline = trio.current_time() + until_s - wall_ms / 1000
        self.expiry.deadline = max(self.expiry.deadline, deadline)

    def leave(self) -> None:
        """End all streams and start no more requests, so that the client has to reconnect."""
        self.is_leaving = True
        self._end_streams()

    def close(self) -> None:
        """Release everything after the connection has ended. Later results are discarded."""
        self._callers.active.pop(self, None)
        self.pending.clear()
        for request_id in list(self._held):
            self._release(request_id, None)
        self.update_inflight_bytes()
        self._end_streams()

    def _end_streams(self) -> None:
        for stream in list(self.streams.values()):
            stream.end()

    # --- responses ---

    def respond(self, request_id: int, result: object, name: str = "") -> None:
        """Queue a result, a Rejection or a TremulaError as the response to a request, unless the
        request has timed out. `name` is given for mutations."""
        if request_id in self._held:
            result = self._release(request_id, result)
        if self.pending.pop(request_id, None) is None:
            self.update_inflight_bytes()  # The client may be gone, and then there is no flush.
            self._signal_capacity()
            return
        status = OK
        if isinstance(result, (Rejection, TremulaError)):
            status = ERROR
            error = Rejected.of(result) if isinstance(result, Rejection) else result
            self._callers.counters.add_limit_hit(error, name)
            result = without_foreign_hint(error, self.authorizer.admitted.grants).to_wire()
        responses = self.responses
        if not responses:
            self._callers.unflushed.append(self)
        try:
            if type(result) is EncodedList:
                responses.append(result.response(request_id))
            else:
                responses.append(pack((request_id, status, result)))
        except Exception as raised:
            fault = self._callers.contain_fault(name or "a response", raised)
            responses.append(pack((request_id, ERROR, fault.to_wire())))
        if self._capacity is not None:
            self._signal_capacity()

    async def encode_in_steps(self, request_id: int, result: object) -> object:
        """Redact and encode a long list for `respond`, and let other tasks run meanwhile."""
        if type(result) is not list or len(result) <= ROWS_PER_STEP or request_id not in self._held:
            return result
        name, args, _ = self._held[request_id]
        row, encoded = REQUESTS[name], EncodedList()
        if row.redact and not row.redact.startswith("["):
            return result  # it cannot be redacted row by row
        for first in range(0, len(result), ROWS_PER_STEP):
            rows = self.authorizer.redacted(row, args, result[first : first + ROWS_PER_STEP])
            if not isinstance(rows, list):
                return rows
            encoded += map(pack, rows)
            await trio.lowlevel.checkpoint()
        return encoded

    def respond_to_mutation(self, request_id: int, size: int, name: str, result: object) -> None:
        """Respond, and stop counting the `size` bytes of the operation as pending."""
        self.pending_bytes -= size
        if not self.reads_leases:
            result = without_leases(name, result)
        self.respond(request_id, result, name)

    def respond_to_series(self, series: RequestSeries, results: list[Any]) -> None:
        """Respond to requests that were logged as one operation, in one message if possible."""
        pending = self.pending
        is_plain = series.is_whole and set(map(type, results)) == {int}
        if is_plain and pending.keys() >= set(series.ids):
            for request_id in series.ids:
                del pending[request_id]
            self.send(series.ids[0], RESULTS, results)
            if self._capacity is not None:
                self._signal_capacity()
            return
        for request_id, result in zip(series.ids, results, strict=True):
            self.respond(request_id, result, series.name)

    def refuse(self, request_ids: range, error: Overloaded) -> None:
        """Respond to requests that were not started, at little cost for each."""
        self._callers.counters.add(LIMIT + error.queue, len(request_ids))
        encoded = error.to_wire()
        for request_id in request_ids:
            self.send(request_id, ERROR, encoded)

    def send(self, request_id: int, status: int, value: object) -> None:
        """Queue a message, such as a response of a stream, for the next flush."""
        if not self.responses:
            self._callers.unflushed.append(self)
        self.responses.append(pack((request_id, status, value)))

    def flush(self) -> None:
        """Send the queued responses in one write."""
        responses = self.responses
        if responses:
            self.session.send_nowait(responses[0] if len(responses) == 1 else b"".join(responses))
            responses.clear()
        self.update_inflight_bytes()

    # --- pending requests ---

    def is_pending(self, request_id: int) -> bool:
        return request_id in self.pending

    def detach(self, request_id: int) -> None:
        """Stop treating a request as pending: it continues as a stream, without a deadline."""
        self.pending.pop(request_id, None)
        if request_id in self._held:
            self._release(request_id, None)

    def hold(self, request_id: int, name: str, args: list[Any]) -> None:
        """Keep a request in order to authorize its result, and count a large one as used memory."""
        size = len(pack(args))
        size = size if size > LARGE_MESSAGE_BYTES else 0
        self.pending_bytes += size
        self._held[request_id] = name, args, size

    def while_pending(self, request_id: int) -> trio.CancelScope:
        """Return a scope that is cancelled once a held request has ended in any way."""
        scope = trio.CancelScope()
        if request_id in self.pending:
            self._scopes[request_id] = scope
        else:
            scope.cancel()
        return scope

    def cancel_read(self, request_id: int) -> None:
        """Let a read, or a stream that has not begun, time out now. Other requests continue."""
        if request_id in self._held and request_id in self.pending:
            name, _, _ = self._held[request_id]
            row = REQUESTS.get(name)
            if row is not None and (row.is_cancellable or row.kind is Kind.STREAM):
                _, timeout_ms = self.pending[request_id]
                self.respond(request_id, Timeout(timeout_ms))

    def _release(self, request_id: int, result: object) -> object:
        """Stop holding a request. Return its result, or an error if the caller may no longer see
        it: the state that the result comes from can be newer than the one that admitted it."""
        name, args, size = self._held.pop(request_id)
        self.pending_bytes -= size
        if request_id in self._scopes:
            self._scopes.pop(request_id).cancel()
        row = REQUESTS.get(name)
        if row is None or row.kind is Kind.MUTATION or request_id not in self.pending:
            return result
        if isinstance(result, TremulaError) and not isinstance(result, Rejected):
            return result  # it reveals nothing about the state
        refusal = None if row.kind is Kind.ACTION else self.authorizer.refusal(name, args)
        return refusal or self.authorizer.redacted(row, args, result)

    def deadline(self, now: float, timeout_ms: int | None) -> tuple[float, int]:
        """Return the deadline and the effective timeout of a new request, and arm the timer."""
        limits = self._callers.limits
        if timeout_ms is None:
            timeout_ms = limits.timeout_ms_default
        timeout_ms = min(timeout_ms, limits.timeout_ms_max)
        deadline = now + timeout_ms * 0.001
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._callers.watch_deadline(deadline)
        return deadline, timeout_ms

    def expire(self, now: float) -> float:
        """Fail overdue requests with Timeout, and return the next deadline."""
        if now >= self._next_deadline:
            pending = self.pending
            for request_id in [key for key, (deadline, _) in pending.items() if deadline <= now]:
                self._callers.counters.add("timeouts")
                self.respond(request_id, Timeout(pending[request_id][1]))
            self._next_deadline = min((deadline for deadline, _ in pending.values()), default=inf)
        return self._next_deadline

    # --- backpressure ---

    @property
    def is_slow(self) -> bool:
        """Whether too many bytes wait for the client to read them."""
        return self.session.buffered_bytes > self._callers.limits.unsent_bytes_max

    @property
    def is_alone(self) -> bool:
        """Whether it has one pending request, and no other client has a mutation in flight."""
        return len(self.pending) == 1 and self._callers.inflight_bytes == self._accounted_bytes

    def has_capacity(self) -> bool:
        limits = self._callers.limits
        return (
            len(self.pending) < limits.pipelined_requests_max
            and self.pending_bytes < limits.pipelined_bytes_max
        )

    def capacity(self) -> int:
        """Return how many requests may be started now."""
        limits, session = self._callers.limits, self.session
        room = limits.pipelined_requests_max - len(self.pending)
        if room < 0 or self.pending_bytes >= limits.pipelined_bytes_max:
            return 0
        return (
            0 if session.buffered_bytes > limits.unsent_bytes_max and not session.closed else room
        )

    async def wait_capacity(self) -> None:
        """Wait until more requests may be started."""
        self._callers.counters.add("stalls")
        while self.is_slow and not self.session.closed:
            await self.session.drain()
        while not self.has_capacity():
            self._capacity = trio.Event()
            await self._capacity.wait()
            self._capacity = None

    def _signal_capacity(self) -> None:
        if self._capacity is not None and self.has_capacity():
            self._capacity.set()

    def update_inflight_bytes(self) -> None:
        """Update the node's total of bytes in flight. Called per chunk, not per request."""
        change = self.pending_bytes - self._accounted_bytes
        if change:
            self._callers.inflight_bytes += change
            self._accounted_bytes = self.pending_bytes


class Callers:
    """All connected clients: flushes their responses and times out their requests."""

    def __init__(self, limits: ServerLimits, counters: Counters, contain: ContainFault) -> None:
        self.limits = limits
        self.counters = counters
        self.contain_fault = contain
        self.connected: dict[Caller, None] = {}
        self.active: dict[Caller, float] = {}  # all that may wait, and when each last sent requests
        self.unflushed: list[Caller] = []
        self.inflight_bytes = 0
        self._refusals_paid_at = -inf
        self._next_deadline = inf
        self._timer: trio.CancelScope | None = None
        self._idle: trio.Event | None = None

    def flush(self) -> None:
        """Send all queued responses, with one write per connection."""
        if self.unflushed:
            for caller in self.unflushed:
                caller.flush()
            self.unflushed.clear()
        if self._idle is not None and not any(caller.pending for caller in self.connected):
            self._idle.set()

    def charge_refusals(self, now: float, spent_s: float) -> float:
        """Record time that was spent on refused writes. Return how long their client must pause.

        This is a leaky bucket. Each second of refusing moves `_refusals_paid_at` ahead by 1 /
        REFUSAL_SHARE seconds, and a client pauses for as long as that time is in the future.
        """
        paid_at = max(self._refusals_paid_at, now - REFUSAL_PERIOD_S) + spent_s / REFUSAL_SHARE
        self._refusals_paid_at = min(paid_at, now + REFUSAL_PAUSE_S_MAX)
        return max(0.0, self._refusals_paid_at - now)

    def has_waiters(self) -> bool:
        """Return whether a client has a request or a stream open, or is likely to send one."""
        while self.active:
            caller, sent_at = self.active.popitem()
            if caller.pending or caller.streams or trio.current_time() < sent_at + ACTIVE_S:
                self.active[caller] = sent_at
                return True
        return False

    async def wait_idle(self) -> None:
        """Wait until no request is pending."""
        self._idle = trio.Event()
        self.flush()
        await self._idle.wait()

    def watch_deadline(self, deadline: float) -> None:
        """Make the timer fire no later than `deadline`."""
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            if self._timer is not None:
                self._timer.deadline = deadline

    async def run_timer(self) -> None:
        """Time out requests until cancelled, with one timer for the earliest deadline."""
        while True:
            with trio.CancelScope(deadline=self._next_deadline) as self._timer:
                await trio.sleep_forever()
            self._timer = None
            now = trio.current_time()
            self._next_deadline = min((each.expire(now) for each in self.connected), default=inf)
            self.flush()
