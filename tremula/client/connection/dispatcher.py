"""Drive each call of a client to its result: queues, retries and deadlines.

A call is queued, in flight on the link, or backing off. This code does no I/O and never waits. A
driver (drivers/) opens the links, feeds them what it receives, and calls `on_timer` at `wake_at`.

A mutation keeps its (client_id, seq) across attempts, so it is applied once however often it is
sent. Its error is definite if no attempt can have been applied, and OutcomeUnknown otherwise.

A *link* is a connection to a node. The client_id names a *session*, which outlasts links, and the
*window* limits how many seqs are in use. *New work* is any mutation that is not urgent; only that
is slowed down by `Congestion` when the node is overloaded. `after_error` has the retry rules.
"""

from bisect import insort
from collections.abc import Callable, Iterator
from math import inf
from operator import attrgetter
from typing import Any, Final, Protocol

from tremula.client.connection import forks
from tremula.client.connection.call import (
    MUTATION,
    OTHER,
    READ,
    SESSION_CLOSE,
    SESSION_OPEN,
    ClientCall,
    Done,
    NextStep,
    after_error,
)
from tremula.client.connection.call_queues import CallQueues
from tremula.client.connection.congestion import Congestion
from tremula.client.connection.connector import Connector
from tremula.client.connection.link import Link
from tremula.client.connection.options import ClientOptions
from tremula.client.connection.silence import LONG_TIMEOUT_FACTOR, SilenceMonitor, SlowEndpoints
from tremula.client.connection.window import SequenceWindow
from tremula.errors import (
    CLIENT_BACKLOG,
    WRITE_QUEUE,
    Closed,
    ConnectionLost,
    DefiniteError,
    LimitExceeded,
    Malformed,
    NoMajority,
    OutcomeUnknown,
    Overloaded,
    Stopping,
    Timeout,
    TremulaError,
    Unauthorized,
    Unreachable,
    from_wire,
)
from tremula.requests import URGENT

IDLE_S: Final = 30.0
"""A link that was unused for this long must answer a ping before it carries a request.

A firewall may have dropped it. A request that is lost there has an unknown outcome, which even a
mutation cannot resolve if its session has expired in the meantime.
"""

WAIT_STEP_MS: Final = 50
"""The time that a call has waited is rounded down to this, so that calls still form a series."""
EXPIRY_S_PER_1000_CALLS: Final = 0.005
"""Finding the expired calls takes a pass over all of them, so with many it is done less often."""


class Resumable(Protocol):
    """A subscription that survives reconnects."""

    def link_up(self, link: Link) -> None:
        """Subscribe on this link, from the reader's position."""

    def link_lost(self) -> None:
        """Wait for the next link."""

    def take_end(self, error: list[Any] | None) -> None:
        """End the subscription, with an error in its wire form or None."""

    def client_closed(self) -> None:
        """Handle that there will be no further link."""


class Dispatcher:
    """The core of a client."""

    def __init__(
        self,
        connector: Connector,
        options: ClientOptions,
        now: Callable[[], float],
        wake_earlier: Callable[[float], None] = lambda at: None,
        abandon_attempt: Callable[[], None] = lambda: None,
    ) -> None:
        """The functions are the driver's. `wake_earlier` reports a new value of `wake_at`."""
        self.options = options
        self.now = now
        self.link: Link | None = None
        self.problem = ""  # the error that closed the client
        self.member_suffix = ""  # of generated member names
        self.connector = connector
        self.is_closed = False
        self._depth = forks.depth()
        self._attempt_timeout_ms = int(options.attempt_timeout_ms)
        self._in_flight_max = options.requests_in_flight_max
        self._large_bytes_max = options.large_bytes_in_flight_max
        self._queues = CallQueues(lambda: self.link is not None and bool(self._window.client_id))
        self._congestion = Congestion(options.mutations_in_flight_max)
        self._window = SequenceWindow(options.mutations_in_flight_max)
        self._cluster_id: str | None = None  # of the session
        self._session_open_call: ClientCall | None = None
        self._refusal: TremulaError | None = None  # the most recent temporary error
        self._refused_at = -inf
        self._subscriptions: dict[Resumable, None] = {}
        self._next_deadline = inf  # no call times out before this
        self.wake_at = inf
        self._wake_earlier = wake_earlier
        self._abandon_attempt = abandon_attempt
        self._is_checking_link = False
        self._silence = SilenceMonitor()
        self._slow_endpoints = SlowEndpoints(connector, options)

    def start(
        self,
        name: str,
        args: list[Any],
        done: Done,
        timeout_ms: int | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> ClientCall:
        """Start a request. `done(result or TremulaError)` is called exactly once, possibly at once.

        A mutation with its own `identity`, (client_id, seq), takes no slot in the window, so it may
        wait at the node for long. The caller must repeat it after an unknown outcome.

        Hot path: a call that need not wait bypasses the queues.
        """
        if timeout_ms is None:
            timeout_ms = self.options.timeout_ms
        link = self.link
        call = ClientCall(name, args, done, timeout_ms, inf, trace)
        queues = self._queues.in_order
        waiting = sum(map(len, queues)) if any(queues) else 0
        if self.is_closed or forks.depth() != self._depth:
            done(Closed(self.problem if self.is_closed else forks.FORKED))
        elif waiting >= self.options.requests_waiting_max * (2 if name in URGENT else 1):
            done(Overloaded("queue of the client", self.options.requests_waiting_max))
        else:
            # While a chunk is processed, its arrival time is accurate enough and costs nothing.
            now = link.received_at if link is not None and link.corked else self.now()
            call.deadline = deadline = now + timeout_ms * 0.001
            if deadline < self._next_deadline:
                self._next_deadline = deadline
                self._wake(deadline)
            if identity is not None:
                call.kind = OTHER
                call.client_id, call.seq = identity
            if link is not None and now - link.received_at > IDLE_S:
                self.check_link()
            if (
                waiting
                or link is None
                or self._congestion.limit < inf
                or not self._send(link, call)
            ):
                self._queues.add(call)
                self._send_queued()
        return call

    def abandon(self, calls: list[ClientCall]) -> None:
        """End calls whose caller has left, so that they are not sent later."""
        for call in calls:
            call.give_up()
        self._expire_calls(self.now())
        self._send_queued()

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request if there is a link, and ignore its response."""
        if self.link is not None:
            self.link.send_oneway(name, args)

    def check_link(self) -> None:
        """Hold back further requests until a node has answered a ping. See `IDLE_S`."""
        if not self._is_checking_link and self.link is not None and not self.link.pending:
            self._is_checking_link = True
            self._in_flight_max = 1
            ping = ClientCall("ping", [], self._end_check, self._attempt_timeout_ms, inf, None)
            self._queues.requeue([ping])
            self._send_queued()

    def _end_check(self, result: object = None) -> None:
        self._is_checking_link = False
        self._in_flight_max = self.options.requests_in_flight_max

    def follow(self) -> None:
        """Move to the node of the client's other connections, unless calls are in flight."""
        if self.connector.should_follow and self.link is not None:
            if self.link.pending:
                self.connector.report_missed_redirection()
            else:
                self.link.session.close("the client has moved to another endpoint")

    def follow_redirection(self) -> None:
        """Move to the cluster of a test, unless calls or subscriptions depend on this link."""
        link = self.link
        if link is None or not self.connector.should_follow:
            return
        if link.pending or self._subscriptions:
            self.connector.report_missed_redirection()
        else:
            self.link = None  # New calls wait for the next link, and for its session.
            link.session.close("the client has moved to the cluster of a test")

    def subscribe(self, subscription: Resumable) -> None:
        """Keep a subscription open across links."""
        self._subscriptions[subscription] = None
        if self.is_closed:
            subscription.client_closed()
        elif self.link is not None:
            self.follow()
            self._start_silence_timer(self.link)
            subscription.link_up(self.link)

    def unsubscribe(self, subscription: Resumable) -> None:
        """Forget a subscription."""
        self._subscriptions.pop(subscription, None)

    def probe(self, previous_probe_at: float) -> None:
        """Ping the node, or leave it if it has been silent since the previous probe.

        This is for a caller that cannot wait for `silence_s_max`.
        """
        link = self.link
        if len(self.connector.endpoints) == 1:
            return
        if link is None:
            if self.connector.attempt_started_at < previous_probe_at:
                self._abandon_attempt()
        elif not link.pinged:
            self._start_silence_timer(link)
            link.ping()
        elif link.received_at < previous_probe_at and not link.large_bytes:
            link.session.close("trying another endpoint: the node is silent")

    def close_session_nowait(self) -> None:
        """Close the session without waiting. Otherwise it expires."""
        if self._window.client_id:
            self.send_oneway(SESSION_CLOSE, [self._window.client_id])

    def link_up(self, link: Link) -> None:
        """Resume subscriptions and queued calls on a new link."""
        self.link = link
        self.connector.link_up()
        self._slow_endpoints.link_up(link)
        self._congestion = Congestion(self.options.mutations_in_flight_max)
        if link.cluster_id not in (None, self._cluster_id):
            # In a new cluster at the same address, the session's number may be another client's.
            if self._cluster_id is not None:
                self._window.forget_session(self._window.client_id)
            self._cluster_id = link.cluster_id
        for subscription in list(self._subscriptions):
            self._start_silence_timer(link)
            subscription.link_up(link)
        self._send_queued()

    def link_lost(self, link: Link) -> None:
        """Requeue in order the calls that are safe to repeat, and fail the others."""
        self.link = None
        self.connector.link_lost(self.now())
        calls = list(link.pending.values())
        link.pending.clear()
        for subscription in list(self._subscriptions):
            subscription.link_lost()
        self._repeat(calls, link.session.close_reason or "")

    def restart(self, calls: list[ClientCall]) -> None:
        """Drop the link and the queues, and continue with these unfinished calls.

        This repairs the state after an exception at an arbitrary line, such as KeyboardInterrupt.
        """
        self.link = None
        self._queues.take()
        self._session_open_call = None
        self._end_check()
        self._next_deadline = self.wake_at = -inf
        self._window.restore([call for call in calls if call.kind is MUTATION and call.seq])
        self._queues.requeue([call for call in calls if call.kind is MUTATION and not call.seq])
        maybe_sent = [call for call in calls if call.kind is not MUTATION or call.seq]
        self._repeat(maybe_sent, "another call was interrupted")

    def _repeat(self, calls: list[ClientCall], reason: str) -> None:
        """Requeue the calls that may have been sent, or fail those that are unsafe to repeat."""
        again = [call for call in calls if call.kind is not OTHER]
        for call in again:
            call.attempts += 1
            call.maybe_happened = True
            call.extend()
        self._queues.requeue(again)
        for call in calls:
            if call.kind is OTHER:
                self._finish(call, ConnectionLost(reason))

    def fallback_at(self, number: int) -> float:
        """Return when to dial the nth further endpoint. A new call may make that earlier."""
        return self.connector.fallback_at(number, self._next_deadline)

    def end_attempt(self, problem: object) -> float:
        """Handle a failed or lost connection. Return the seconds to wait before the next one."""
        return self.connector.end_attempt(problem, self.now(), self._on_unauthorized)

    def _on_unauthorized(self, error: Unauthorized) -> None:
        """Fail all waiting calls and subscriptions, because no link will be granted."""
        for call in self._queues.take():
            may_have_changed = call.kind is MUTATION and call.maybe_happened
            self._finish(call, ConnectionLost(str(error)) if may_have_changed else error)
        for subscription in list(self._subscriptions):
            subscription.take_end(error.to_wire())

    def on_result(self, call: ClientCall, value: Any) -> None:
        """Handle a result. Hot path."""
        if call.kind is MUTATION:  # `_finish`, inlined
            self._window.release(call)
            if self._congestion.sent:
                self._congestion.record_result(self.now(), call)
            if self.link is not None and self.link.received_at < self.link.slow_until:
                self._slow_endpoints.on_written(self.link, call)
        call.done(value)
        if call.attempts and self.link is not None:
            self.link.refusing_since = None
        if any(self._queues.in_order):
            self._send_queued()

    def on_error(self, call: ClientCall, error: list[Any]) -> None:
        """Handle an error response."""
        self._on_attempt_failed(call, from_wire(error))
        self._send_queued()

    def _finish(self, call: ClientCall, result: Any) -> None:
        if call.kind is MUTATION:
            self._window.release(call)
            self._congestion.sent.pop(call, None)
        call.done(result)

    def _on_attempt_failed(self, call: ClientCall, error: TremulaError) -> None:
        """Finish or retry a call whose attempt failed."""
        then, error = after_error(call, error)
        self._congestion.sent.pop(call, None)
        if then is NextStep.FINISH:
            self._finish(call, error)
        elif isinstance(error, Overloaded) and error.queue == WRITE_QUEUE and _is_new_work(call):
            self._slow_down(call, error)
        elif then is NextStep.RETRY:
            call.last_error = error
            call.maybe_happened |= isinstance(error, OutcomeUnknown)
            if call.maybe_happened:
                call.extend()
            self._schedule_retry(call)
            self._maybe_switch_endpoint(error)
        else:
            if then is NextStep.RENEW_SESSION:
                self._window.forget_session(call.client_id)
            self._window.release(call)
            call.renew()
            self._queues.requeue([call])

    def _slow_down(self, call: ClientCall, error: Overloaded) -> None:
        """Send fewer writes after the node has refused one, and resend it in its order."""
        link, now = self.link, self.now()
        assert link is not None, "it has just responded"
        call.attempts += 1
        call.last_error = error
        in_flight = filter(_is_new_work, link.pending.values())
        self._congestion.record_refusal(now, self.connector.backoff_s(call.attempts), in_flight)
        if not self._congestion.sent:
            self._wake(self._congestion.resume_at)
        insort(self._queues.sequenced, call, key=attrgetter("seq"))
        if self._congestion.sent or now < link.written_at + self.options.silence_s_max:
            self._refused_at, self._refusal = now, error  # another node has the same leader
        else:
            self._maybe_switch_endpoint(error)

    def _schedule_retry(self, call: ClientCall) -> None:
        call.attempts += 1
        at = self.now() + self.connector.backoff_s(call.attempts)
        self._queues.back_off(call, at)
        self._wake(at)

    def _maybe_switch_endpoint(self, error: TremulaError) -> None:
        """Switch endpoints if the node is stopping or slow, or has long returned only errors."""
        link = self.link
        if link is None:
            return
        if isinstance(error, Timeout):
            self._slow_endpoints.on_timeout(link, error.timeout_ms)
        now = link.received_at
        if link.refusing_since is None or now > self._refused_at + self.options.silence_s_max:
            link.refusing_since = now
        self._refused_at, self._refusal = now, error
        if len(self.connector.endpoints) > 1:
            refused_s = now - link.refusing_since
            if isinstance(error, Stopping) or refused_s > self.options.refusals_s_max:
                link.session.close(f"trying another endpoint: {error}")

    def _send_queued(self) -> None:
        """Send all calls that can be sent now, each queue in order."""
        link = self.link
        if link is None:
            return
        now, congestion = self.now(), self._congestion
        late: list[ClientCall] = []
        for queued in self._queues.in_order:
            is_new_work = queued is self._queues.sequenced or queued is self._queues.mutations
            while queued:
                call = queued.popleft()
                if call.deadline < now or (is_new_work and congestion.should_shed(now, call)):
                    late.append(call)
                elif not self._send_waiting(link, call, now, is_new_work):
                    queued.appendleft(call)
                    break
        if (self._queues.mutations or self._queues.urgent) and not self._window.client_id:
            self._open_session(link)
        for call in late:  # Last, because a callback may start new calls.
            self._finish(call, self._deadline_error(call, now))

    def _send_waiting(self, link: Link, call: ClientCall, now: float, is_new_work: bool) -> bool:
        """Send a call from a queue, with the time that it has left."""
        waited_ms = int(max(0, call.timeout_ms - (call.deadline - now) * 1000))
        waited_ms -= waited_ms % WAIT_STEP_MS
        if not is_new_work:
            return self._send(link, call, waited_ms)
        congestion = self._congestion
        if not congestion.may_send(now):
            return False
        congestion.sent[call] = now  # first, because sending may fail it
        if self._send(link, call, waited_ms):
            return True
        del congestion.sent[call]
        return False

    def _send(self, link: Link, call: ClientCall, waited_ms: int = 0) -> bool:
        """Send one attempt.

        Return False if it must wait for capacity, a session or a link. Hot path.
        """
        pending = link.pending
        if len(pending) >= self._in_flight_max or link.large_bytes >= self._large_bytes_max:
            return False
        if link.session.closed:
            return False
        if call.kind is MUTATION and not call.seq and not self._window.assign_seq(call):
            return False
        if not pending:
            self._start_silence_timer(link)
        timeout_ms = self._attempt_timeout_ms
        if link.received_at < link.slow_until:
            timeout_ms *= LONG_TIMEOUT_FACTOR
        left_ms: float = call.timeout_ms - waited_ms or 1
        if call.attempts:
            left_ms = max(1, (call.deadline - self.now()) * 1000)
        if left_ms < timeout_ms or call.kind is OTHER:
            timeout_ms = int(left_ms)
        try:
            link.send(call, timeout_ms)
        except (Malformed, LimitExceeded) as error:  # This fails only one call.
            self._on_attempt_failed(call, error)
        return True

    def _open_session(self, link: Link) -> None:
        if self._session_open_call is None:
            # The waiting calls have deadlines, so this one needs none.
            timeout_ms = self._attempt_timeout_ms * LONG_TIMEOUT_FACTOR
            call = ClientCall(SESSION_OPEN, [], self._session_opened, timeout_ms, inf, None)
            self._session_open_call = call
            if not self._send(link, call):
                self._session_open_call = None

    def _session_opened(self, result: Any) -> None:
        self._session_open_call = None
        if not isinstance(result, TremulaError):
            self._window.client_id = result
        else:
            # Without a session, none of the waiting mutations was sent, so the error applies as it
            # is.
            for call in self._queues.take(lambda call: call.kind is MUTATION and not call.seq):
                self._finish(call, result)
        if not self.is_closed:
            self._send_queued()

    def _start_silence_timer(self, link: Link) -> None:
        """Start measuring the node's silence, if the link was idle."""
        if not link.is_active:
            link.received_at = self.now()
            self._wake(link.received_at + self.options.ping_after_s)

    def _wake(self, at: float) -> None:
        if at < self.wake_at:
            self.wake_at = at
            self._wake_earlier(at)

    def on_timer(self) -> None:
        """Handle the deadlines, backoffs and pings that are due."""
        self.wake_at = inf
        now = self.now()
        if now >= self._next_deadline:
            self._expire_calls(now)
        self._queues.end_backoffs(now)
        if self.link is not None:
            self._silence.check(self.link, self.options, now)
        self._send_queued()
        check_at = self._silence.next_check(self.link, self.options)
        self._wake(min(self._next_deadline, self._queues.next_backoff_end, check_at))
        if self._congestion.resume_at > now:
            self._wake(self._congestion.resume_at)

    def _expire_calls(self, now: float) -> None:
        """Fail every call whose deadline has passed."""
        ended: list[tuple[ClientCall, TremulaError]] = []
        if self.link is not None:
            pending = self.link.pending
            for request_id in [key for key, call in pending.items() if call.deadline <= now]:
                pending[request_id].extend()
                if pending[request_id].deadline > now:
                    continue
                call = pending.pop(request_id)
                self.link.forget(request_id)
                if call.kind is READ:
                    self.link.cancel(request_id)
                ended.append((call, Timeout(call.timeout_ms)))
            if ended and not self.link.is_active:
                # Otherwise calls with short timeouts would never find out that the link is dead.
                self.link.ping()
        for call in self._queues.take(lambda call: call.deadline <= now):
            ended.append((call, self._deadline_error(call, now)))
        deadlines = [call.deadline for call in self._calls()]
        earliest = now + len(deadlines) // 1000 * EXPIRY_S_PER_1000_CALLS
        self._next_deadline = max(min(deadlines, default=inf), earliest)
        for call, error in ended:  # Last, because a callback may start new calls.
            self._finish(call, error)

    def _deadline_error(self, call: ClientCall, now: float) -> TremulaError:
        """Return the error for a call that is not in flight at its deadline.

        A call that was never sent waited for a session or behind other calls, so their error
        applies to it too.
        """
        if call.maybe_happened:
            return Timeout(call.timeout_ms)
        if call.last_error is not None:
            return call.last_error
        link = self.link
        written_at = -inf if link is None else link.written_at
        recently = max(written_at, now - self.options.silence_s_max)
        if isinstance(self._refusal, DefiniteError) and self._refused_at > recently:
            return self._refusal
        if link is None:
            connector = self.connector
            return connector.overload_error or Unreachable(connector.names, connector.problem)
        if self._is_checking_link:
            return Unreachable(self.connector.names, "no response on a connection that was idle")
        nothing_written = written_at < call.deadline - call.timeout_ms * 0.001
        if call.kind is MUTATION and (nothing_written or not self._window.client_id):
            return NoMajority(call.timeout_ms)
        return Overloaded(CLIENT_BACKLOG, self.options.mutations_in_flight_max)

    def _calls(self) -> Iterator[ClientCall]:
        """Yield every unfinished call."""
        if self.link is not None:
            yield from self.link.pending.values()
        yield from self._queues

    def close(self) -> None:
        """Fail all calls after the link is gone.

        Only those that were sent and may change something have an unknown outcome.
        """
        self.is_closed = True
        calls = list(self._calls())
        self._queues.take()
        for call in calls:
            lost = call.maybe_happened and call.kind is not READ
            self._finish(
                call, ConnectionLost("the client was closed") if lost else Closed(self.problem)
            )
        for subscription in list(self._subscriptions):
            subscription.client_closed()


def _is_new_work(call: ClientCall) -> bool:
    return call.kind is MUTATION and not call.is_urgent
