"""One session with a node's hook service: run the attempts that it sends, within its lease.

The session is a streaming request, `hooks.attach`, on one connection (a link). The node reads the
events, and sends RUN and STOP. The worker passes those to its executor, and reports each outcome
with DONE. The node responds to heartbeats by extending the *lease*: the time until which no other
worker gets these events.

A RUN may hold a *series*, which is several events to run one after another. NEXT reports the
successes of a series, and CUT gives back the events that have not started.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple

import trio

from tremula.client.api.hook_worker.calls import HookCall, HookCalls
from tremula.client.connection.connector import Affinity
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.errors import (
    Closed,
    ConnectionLost,
    LimitExceeded,
    NoLeader,
    Overloaded,
    Stopping,
    Timeout,
    TremulaError,
    from_wire,
)
from tremula.groups import worker_session
from tremula.groups.worker_session import HookRefusal
from tremula.runtime.api.key_reader import OnValues
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, outcome_to_wire
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import AttemptRequest

REPORT_MESSAGES_MAX: Final = 500  # in one request

Message = tuple[Any, ...]

_LOST_NODE: Final = (ConnectionLost, NoLeader, Overloaded, Stopping, Timeout)
_FATES = {
    worker_session.DEAD: "is a dead letter",
    worker_session.SKIPPED: "was skipped",
    worker_session.KEY_RETRIED: "has failed, and its key is retried",
}


class WorkerIdentity(NamedTuple):
    """What tells a node which sessions a new one continues."""

    name: str
    secret: bytes
    session_number: int


class HookSession:
    """Lasts for at most one link. Implements `Resumable` and `Sink`."""

    def __init__(
        self,
        worker: WorkerIdentity,
        calls: HookCalls,
        hooks: Sequence[dict[str, object]],
        on_attach: Callable[[list[HookRefusal]], None],
        is_resumed: bool,
    ) -> None:
        self.attached = trio.Event()
        self.ready = trio.Event()  # the node has joined the hooks' groups
        self.is_over = False
        self.error: TremulaError | None = None  # why it is over, unless it has drained
        self.is_only_for_survivors = False  # it has begun to drain before the node has adopted them
        self.lease_until = -inf
        self.link: Link | None = None
        self.hazards = HazardReporter(partial(self.send, worker_session.HAZARD))
        self._worker = worker
        self._calls = calls
        self._on_attach = on_attach
        self._hooks = hooks
        self._is_resumed = is_resumed
        self._affinity = Affinity()  # of its client, once it runs
        self._stream_id = 0
        self._opened_at = -inf
        self._heartbeat_s = inf
        self._has_begun = False
        self._has_survivors = calls.has_survivors  # of an earlier session
        self._stalled: list[str] = []
        self._read_ids = count(1)
        self._reads: dict[int, OnValues] = {}
        self._outbox: list[Message] = []
        self._changed = trio.Event()

    async def run(self, dispatcher: Dispatcher) -> None:
        """Return when the session ends. Its attempts continue only if another can adopt them."""
        self._affinity = dispatcher.connector.affinity
        dispatcher.subscribe(self)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_heartbeats)
            try:
                while not self.is_over:
                    await self._flush_after_change()
            finally:
                self.end()  # even if it is cancelled, no attempt may keep waiting for a read
            dispatcher.unsubscribe(self)
            is_continued = self._lets_attempts_survive()
            if not is_continued:
                nursery.start_soon(self._keep_flushing)
                await self._calls.stop_all()
            nursery.cancel_scope.cancel()
        if self.link is not None and not is_continued:
            self._flush()
            self.link.close_sink(self._stream_id)  # the partitions need not wait for the lease
            self.link.flush()

    def drain(self) -> None:
        """Let the node end the session when it has committed the running attempts."""
        self._has_survivors &= self._calls.has_survivors  # their outcomes may have grown old
        self.is_only_for_survivors |= self._has_survivors and not self.ready.is_set()
        if self.attached.is_set() or self._has_survivors:
            self.send(worker_session.DRAIN)
        else:
            self.end()

    def report_stalls(self) -> None:
        """Tell the node when the hooks change whose code cannot run."""
        names = (str(each["name"]) for each in self._hooks)
        stalled = list(filter(self._calls.executor.is_stalled, names))
        if stalled != self._stalled:
            self._stalled = stalled
            self.send(worker_session.STALLED, stalled)

    def end(self, error: TremulaError | None = None) -> None:
        """Start no more attempts."""
        if not self.is_over:
            self.is_over = True
            self.error = error
            self._changed.set()
            while self._reads:
                self._reads.popitem()[1](None)

    # --- Resumable and Sink ---

    def link_up(self, link: Link) -> None:
        """Send `hooks.attach` with the hooks' declarations, once there is a connection."""
        if not (self.is_over or link.session.closed):
            self.link = link
            self._calls.note_endpoint(self._affinity.endpoint)
            self._opened_at = trio.current_time()
            self._stream_id = link.open_sink(self, self._attach_arguments(), "hooks.attach")

    def _attach_arguments(self) -> list[object]:
        name, secret, number = self._worker
        resumption = [secret, number, self._calls.pass_to(self)]
        return [name, self._hooks, self._is_resumed, resumption]

    def _lets_attempts_survive(self) -> bool:
        return self.link is not None and isinstance(self.error, _LOST_NODE)

    def link_lost(self) -> None:
        if self.link is not None:
            self.end(ConnectionLost(self.link.session.close_reason or ""))

    def client_closed(self) -> None:
        self.end(Closed())

    def take_end(self, error: list[Any] | None) -> None:
        self.end(None if error is None else from_wire(error))

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Handle the node's messages for this session. Hot path."""
        for message in events:
            match message:
                case [protocol.RUN, attempt_id, fields, *_]:
                    self._start_attempt(
                        attempt_id, AttemptRequest(*fields[: len(AttemptRequest._fields)])
                    )
                case [worker_session.VALUES, read_id, values, *more] if read_id in self._reads:
                    # A node of 0.9 does not say which keys expire, so the client must read them.
                    is_served = values is not None and more
                    self._reads.pop(read_id)((values, more[0]) if is_served else None)
                case [protocol.STOP, attempt_id, *_]:
                    self._calls.stop(partial(HookCall.has_id, attempt_id=attempt_id))
                case [worker_session.LEASE, stamp, lease_ms, *_]:
                    sent_at = self._opened_at if stamp is None else stamp
                    self.lease_until = max(self.lease_until, sent_at + lease_ms / 1000)
                case [worker_session.ATTACHED, heartbeat_ms, refusals, *_]:
                    self._heartbeat_s = heartbeat_ms / 1000
                    self._on_attach(
                        [HookRefusal(*each[: len(HookRefusal._fields)]) for each in refusals]
                    )
                    self.attached.set()
                    self._changed.set()
                case [worker_session.ADOPTED, name, *_] if self.lease_until > trio.current_time():
                    self._calls.adopt(self, name)
                case [worker_session.WAITS, name, revision, token, attempt, reason, delay_ms, *_]:
                    self._calls.record_wait((name, revision, token, attempt), reason, delay_ms)
                case [worker_session.RECALL, name, *_]:
                    self._calls.executor.recall(name)
                case [worker_session.READY, *_]:
                    self._calls.stop(lambda call: call.leased_by is not self)
                    self.ready.set()
                case [worker_session.STANDBY, name, reason, *_]:
                    self._on_standby(name, reason)
                case [worker_session.WARNING, name, text, *_]:
                    self._on_warning(name, text)
                case [worker_session.GAVE_UP, name, revision, error, fate, *_]:
                    verdict = _FATES.get(fate, "has failed")
                    log.error('event %d of the hook "%s" %s: %s', revision, name, verdict, error)

    def _on_standby(self, hook: str, reason: str | None) -> None:
        if reason is None:
            log.info('the hook "%s" gets events again', hook)
        else:
            log.warning('the hook "%s" gets no events in this worker: %s', hook, reason)

    def _on_warning(self, hook: str, text: str) -> None:
        log.warning('the hook "%s": %s', hook, text)

    def take_bookmark(self, revision: int) -> None:
        """Do nothing: the node keeps the hooks' positions in the log."""

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Do nothing: the node keeps the hooks' partitions."""

    # --- attempts ---

    def _start_attempt(self, attempt_id: int, request: AttemptRequest) -> None:
        """Start an attempt, unless the session is over. Hot path."""
        self.check_lease()
        if not self.is_over:
            request = request._replace(route=(None, request.handler), move=self._calls.move)
            self._calls.start(self, attempt_id, request)

    def read_keys(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        """A `KeyReader`. The reads of all attempts travel together with the outcomes. Hot path."""
        if self.is_over or not self.attached.is_set():
            return done(None)
        read_id = next(self._read_ids)
        self._reads[read_id] = done
        self.send(worker_session.READ, read_id, keys, is_local)

    def check_lease(self) -> None:
        if trio.current_time() >= self.lease_until:
            self.end(ConnectionLost("the lease has expired"))

    # --- reports ---

    def report_begin(self) -> None:
        """Report the first call immediately, because it may kill this process. Hot path."""
        if not self._has_begun:
            assert self.link is not None, "it is attached"
            self._has_begun = True
            self._report([(worker_session.BEGUN,)])
            self.link.flush()

    async def _send_heartbeats(self) -> None:
        await self.attached.wait()
        while True:
            self._calls.forget_old_outcomes()
            awaits_shutdown = getattr(self._calls.executor, "awaits_shutdown", False)  # of a pool
            self.send(worker_session.HEARTBEAT, trio.current_time(), awaits_shutdown)
            await trio.sleep(self._heartbeat_s)

    def send(self, *message: object) -> None:
        self._outbox.append(message)
        self._changed.set()

    async def _flush_after_change(self) -> None:
        await self._changed.wait()
        self._changed = trio.Event()
        self._flush()

    async def _keep_flushing(self) -> None:
        while True:
            await self._flush_after_change()

    def _flush(self) -> None:
        if not self.attached.is_set():
            return
        for first in range(0, len(self._outbox), REPORT_MESSAGES_MAX):
            self._report(self._outbox[first : first + REPORT_MESSAGES_MAX])
        self._outbox.clear()

    def _report(self, messages: list[Message]) -> None:
        assert self.link is not None, "it is attached"
        try:
            self.link.send_to_stream(self._stream_id, "hooks.report", messages)
        except LimitExceeded as error:
            if len(messages) == 1 and messages[0][0] == worker_session.READ:
                return self._reads.pop(messages[0][1], _ignore)(None)
            for message in messages if len(messages) > 1 else _smaller(messages[0], error):
                self._report([message])


def _ignore(values: object) -> None:
    pass


def _smaller(message: Message, error: LimitExceeded) -> list[Message]:
    """Split a report that is too large for the node, or else fail its attempt."""
    kind, attempt_id, outcomes, output = message
    if kind == protocol.NEXT and len(outcomes) > 1:
        return [(kind, attempt_id, outcomes[:1], output), (kind, attempt_id, outcomes[1:], "")]
    failed = outcome_to_wire(Failed(f"the effects cannot be sent: {error}"))
    return [(kind, attempt_id, [failed] if kind == protocol.NEXT else failed, "")]
