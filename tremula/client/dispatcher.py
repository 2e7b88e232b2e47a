"""Drive each call of a client to its result: queues, retries and deadlines.

All decisions are synchronous. A call is queued, in flight on the link, or backing off. There is no
task per call: one task maintains the link, and one timer sleeps until the next deadline.

A mutation keeps its (client_id, seq) across attempts, so it is applied once however often it is
sent. Its error is definite if no attempt can have been applied, and OutcomeUnknown otherwise.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterator
from math import inf
from typing import Any, Protocol

import trio

from tremula.client import forks
from tremula.client.call import (
    MUTATION,
    OTHER,
    SESSION_CLOSE,
    SESSION_OPEN,
    Call,
    Done,
    NextStep,
    after_error,
)
from tremula.client.connector import Connector
from tremula.client.link import Link
from tremula.client.options import ClientOptions
from tremula.client.window import SequenceWindow
from tremula.errors import (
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
    explain,
    from_wire,
)


class Resumable(Protocol):
    """A subscription that survives reconnects."""

    def link_up(self, link: Link) -> None:
        """Subscribe on this link, from the reader's position."""

    def link_lost(self) -> None:
        """Wait for the next link."""

    def take_end(self, error: list[Any] | None) -> None:
        """See `Sink`."""

    def client_closed(self) -> None:
        """Handle that there will be no further link."""


class Dispatcher:
    """The core of a client. `run` drives it."""

    def __init__(self, connector: Connector, options: ClientOptions) -> None:
        self.options = options
        self.link: Link | None = None
        self.problem = ""  # the error that closed the client
        self.member_suffix = ""  # of generated member names
        self._connector = connector
        self._closed = False
        self._depth = forks.depth()
        self._attempt_timeout_ms = int(options.attempt_timeout_ms)
        self._in_flight_max = options.requests_in_flight_max
        self._large_bytes_max = options.large_bytes_in_flight_max
        # Calls wait for a link. New mutations also wait for a session and a slot in the window.
        # Calls that already have a seq go first, because the window cannot advance without them.
        self._sequenced: deque[Call] = deque()
        self._queued: deque[Call] = deque()
        self._queued_mutations: deque[Call] = deque()
        self._queues = (self._sequenced, self._queued, self._queued_mutations)
        self._backoff_heap: list[
            tuple[float, int, Call]
        ] = []  # a heap by the time of the next attempt
        self._backoff_count = 0  # breaks ties in the heap
        self._window = SequenceWindow(options.mutations_in_flight_max)
        self._session_open_call: Call | None = None
        self._refusal: TremulaError | None = None  # the most recent temporary error
        self._refused_at = -inf
        self._subscriptions: dict[Resumable, None] = {}
        self._next_deadline = inf  # no call times out before this
        self._wake_at = inf
        self._timer: trio.CancelScope | None = None

    def start(
        self,
        name: str,
        args: list[Any],
        done: Done,
        timeout_ms: int | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> None:
        """Start a request. `done(result or TremulaError)` is called exactly once, possibly at once.

        A mutation with its own `identity`, (client_id, seq), takes no slot in the window, so it may
        wait at the node for long. The caller must repeat it after an unknown outcome.

        Hot path: a call that need not wait bypasses the queues.
        """
        if timeout_ms is None:
            timeout_ms = self.options.timeout_ms
        waiting = len(self._sequenced) + len(self._queued) + len(self._queued_mutations)
        if self._closed or forks.depth() != self._depth:
            done(Closed(self.problem if self._closed else forks.FORKED))
        elif waiting >= self.options.requests_waiting_max:
            done(Overloaded("queue of the client", self.options.requests_waiting_max))
        else:
            link = self.link
            # While a chunk is processed, its arrival time is accurate enough and costs nothing.
            now = link.received_at if link is not None and link.corked else trio.current_time()
            deadline = now + timeout_ms * 0.001
            if deadline < self._next_deadline:
                self._next_deadline = deadline
                self._wake(deadline)
            call = Call(name, args, done, timeout_ms, deadline, trace)
            if identity is not None:
                call.kind = OTHER
                call.client_id, call.seq = identity
            if waiting or link is None or not self._send(link, call):
                self._queue_of(call).append(call)
                self._send_queued()

    def subscribe(self, subscription: Resumable) -> None:
        """Keep a subscription open across links."""
        self._subscriptions[subscription] = None
        if self._closed:
            subscription.client_closed()
        elif self.link is not None:
            self._start_silence_timer(self.link)
            subscription.link_up(self.link)

    def unsubscribe(self, subscription: Resumable) -> None:
        """Forget a subscription."""
        self._subscriptions.pop(subscription, None)

    async def run(self) -> None:
        """Run until cancelled, and then fail all unfinished calls."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_timer)
                nursery.start_soon(self._connector.run, self)
        except BaseExceptionGroup as group:  # a bug here or in a callback
            self.problem = explain(group)
            raise
        finally:
            self._close()

    def probe(self, previous_probe_at: float) -> None:
        """Ping the node, or leave it if it has been silent since the previous probe.

        This is for a caller that cannot wait for `silence_s_max`.
        """
        link = self.link
        if len(self._connector.endpoints) == 1:
            return
        if link is None:
            self._connector.abandon_attempt(started_before=previous_probe_at)
        elif not link.pinged:
            link.ping()
        elif link.received_at < previous_probe_at and not link.large_bytes:
            link.session.close("trying another endpoint: the node is silent")

    def close_session_nowait(self) -> None:
        """Close the session without waiting. Otherwise it expires."""
        if self.link is not None and self._window.client_id:
            self.link.send_oneway(SESSION_CLOSE, [self._window.client_id])

    def link_up(self, link: Link) -> None:
        """Resume subscriptions and queued calls on a new link."""
        self.link = link
        for subscription in list(self._subscriptions):
            self._start_silence_timer(link)
            subscription.link_up(link)
        self._send_queued()

    def link_lost(self, link: Link) -> None:
        """Requeue in order the calls that are safe to repeat, and fail the others."""
        self.link = None
        calls = list(link.pending.values())
        link.pending.clear()
        for subscription in list(self._subscriptions):
            subscription.link_lost()
        again = [call for call in calls if call.kind is not OTHER]
        for call in again:
            call.attempts += 1
            call.maybe_happened = True
        self._requeue(again)
        for call in calls:
            if call.kind is OTHER:
                self._finish(call, ConnectionLost(link.session.close_reason or ""))

    def on_unauthorized(self, error: Unauthorized) -> None:
        """Fail all waiting calls and subscriptions, because no link will be granted."""
        waiting = [call for queue in self._queues for call in queue]
        for queue in self._queues:
            queue.clear()
        for call in waiting:
            may_have_changed = call.kind is MUTATION and call.maybe_happened
            self._finish(call, ConnectionLost(str(error)) if may_have_changed else error)
        for subscription in list(self._subscriptions):
            subscription.take_end(error.to_wire())

    def on_result(self, call: Call, value: Any) -> None:
        """Handle a result. Hot path."""
        if call.kind is MUTATION:  # `_finish`, inlined
            self._window.release(call)
        call.done(value)
        if call.attempts and self.link is not None:
            self.link.refusing_since = None
        if self._queued_mutations or self._queued or self._sequenced:
            self._send_queued()

    def on_error(self, call: Call, error: list[Any]) -> None:
        """Handle an error response."""
        self._on_attempt_failed(call, from_wire(error))
        self._send_queued()

    def _finish(self, call: Call, result: Any) -> None:
        if call.kind is MUTATION:
            self._window.release(call)
        call.done(result)

    def _on_attempt_failed(self, call: Call, error: TremulaError) -> None:
        """Finish or retry a call whose attempt failed."""
        then, error = after_error(call, error)
        if then is NextStep.FINISH:
            self._finish(call, error)
        elif then is NextStep.RETRY:
            call.last_error = error
            call.maybe_happened |= isinstance(error, OutcomeUnknown)
            self._schedule_retry(call)
            self._maybe_switch_endpoint(error)
        else:
            if then is NextStep.RENEW_SESSION:
                self._window.forget_session(call.client_id)
            self._window.release(call)
            call.renew()
            self._requeue([call])

    def _schedule_retry(self, call: Call) -> None:
        call.attempts += 1
        at = trio.current_time() + self._connector.backoff_s(call.attempts)
        self._backoff_count += 1
        heapq.heappush(self._backoff_heap, (at, self._backoff_count, call))
        self._wake(at)

    def _maybe_switch_endpoint(self, error: TremulaError) -> None:
        """Switch endpoints if the node is stopping, or has only returned errors for a while."""
        link = self.link
        if link is None:
            return
        now = link.received_at
        if link.refusing_since is None or now > self._refused_at + self.options.silence_s_max:
            link.refusing_since = now
        self._refused_at, self._refusal = now, error
        if len(self._connector.endpoints) > 1:
            refused_s = now - link.refusing_since
            if isinstance(error, Stopping) or refused_s > self.options.refusals_s_max:
                link.session.close(f"trying another endpoint: {error}")

    def _queue_of(self, call: Call) -> deque[Call]:
        if call.kind is not MUTATION:
            return self._queued
        return self._sequenced if call.seq else self._queued_mutations

    def _requeue(self, calls: list[Call]) -> None:
        """Requeue calls ahead of new ones."""
        for call in reversed(calls):
            self._queue_of(call).appendleft(call)

    def _send_queued(self) -> None:
        """Send all calls that can be sent now, each queue in order."""
        link = self.link
        if link is None:
            return
        for queued in self._queues:
            while queued:
                call = queued.popleft()
                if not self._send(link, call):
                    queued.appendleft(call)
                    break
        if self._queued_mutations and not self._window.client_id:
            self._open_session(link)

    def _send(self, link: Link, call: Call) -> bool:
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
        left_ms: float = call.timeout_ms
        if call.attempts:
            left_ms = max(1, (call.deadline - trio.current_time()) * 1000)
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
            timeout_ms = self.options.attempt_timeout_ms
            call = Call(SESSION_OPEN, [], self._session_opened, timeout_ms, inf, None)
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
            waiting = list(self._queued_mutations)
            self._queued_mutations.clear()
            for call in waiting:
                self._finish(call, result)
        if not self._closed:
            self._send_queued()

    def _start_silence_timer(self, link: Link) -> None:
        """Start measuring the node's silence, if the link was idle."""
        if not link.is_active:
            link.received_at = trio.current_time()
            self._wake(link.received_at + self.options.ping_after_s)

    def _wake(self, at: float) -> None:
        if at < self._wake_at:
            self._wake_at = at
            if self._timer is not None:
                self._timer.deadline = at

    async def _run_timer(self) -> None:
        """Run the single timer for deadlines, backoffs and pings."""
        while True:
            with trio.CancelScope(deadline=self._wake_at) as self._timer:
                await trio.sleep_forever()
            self._timer = None
            self._wake_at = inf
            now = trio.current_time()
            if now >= self._next_deadline:
                self._expire_calls(now)
            due_calls: list[Call] = []
            while self._backoff_heap and self._backoff_heap[0][0] <= now:
                due_calls.append(heapq.heappop(self._backoff_heap)[2])
            self._requeue(due_calls)
            self._check_silence(now)
            self._send_queued()
            self._wake(self._next_time())

    def _expire_calls(self, now: float) -> None:
        """Fail every call whose deadline has passed."""
        ended: list[tuple[Call, TremulaError]] = []
        if self.link is not None:
            pending = self.link.pending
            for request_id in [key for key, call in pending.items() if call.deadline <= now]:
                call = pending.pop(request_id)
                self.link.forget(request_id)
                ended.append((call, Timeout(call.timeout_ms)))
        for queue in self._queues:
            ended += [
                (call, self._deadline_error(call, now)) for call in queue if call.deadline <= now
            ]
            kept = [call for call in queue if call.deadline > now]
            queue.clear()
            queue.extend(kept)
        pauses = self._backoff_heap
        ended += [
            (call, self._deadline_error(call, now)) for _, _, call in pauses if call.deadline <= now
        ]
        self._backoff_heap = [pause for pause in pauses if pause[2].deadline > now]
        heapq.heapify(self._backoff_heap)
        self._next_deadline = min((call.deadline for call in self._calls()), default=inf)
        for call, error in ended:  # Last, because a callback may start new calls.
            self._finish(call, error)

    def _deadline_error(self, call: Call, now: float) -> TremulaError:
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
            connector = self._connector
            return connector.overload_error or Unreachable(connector.names, connector.problem)
        nothing_written = written_at < call.deadline - call.timeout_ms * 0.001
        if call.kind is MUTATION and (nothing_written or not self._window.client_id):
            return NoMajority(call.timeout_ms)
        return Overloaded(
            "requests in flight from this client", self.options.mutations_in_flight_max
        )

    def _check_silence(self, now: float) -> None:
        """Ping a silent node, and switch endpoints if it stays silent."""
        link = self.link
        if link is not None and link.is_active:
            heard_at = link.received_at
            # Add, as `_next_time` does. A difference could round down and never reach the limit.
            if now >= heard_at + self._silence_s_max(link):
                link.session.close(f"the node was silent for {now - heard_at:.1f} s")
            elif now >= heard_at + self.options.ping_after_s and not link.pinged:
                link.ping()

    def _silence_s_max(self, link: Link) -> float:
        options = self.options
        return options.silence_s_max + link.large_bytes / options.line_bytes_per_s_min

    def _next_time(self) -> float:
        """Return when the timer must fire next, after all due work is done."""
        times = [self._next_deadline]
        times += [at for at, _, _ in self._backoff_heap[:1]]
        link = self.link
        if link is not None and link.is_active:
            silence_s = self._silence_s_max(link) if link.pinged else self.options.ping_after_s
            times.append(link.received_at + silence_s)
        return min(times)

    def _calls(self) -> Iterator[Call]:
        """Yield every unfinished call."""
        if self.link is not None:
            yield from self.link.pending.values()
        for queue in self._queues:
            yield from queue
        yield from (call for _, _, call in self._backoff_heap)

    def _close(self) -> None:
        """Fail all calls after the link is gone.

        Only those that were sent have an unknown outcome.
        """
        self._closed = True
        calls = list(self._calls())
        for queue in self._queues:
            queue.clear()
        self._backoff_heap.clear()
        for call in calls:
            lost = call.maybe_happened
            self._finish(
                call, ConnectionLost("the client was closed") if lost else Closed(self.problem)
            )
        for subscription in list(self._subscriptions):
            subscription.client_closed()
