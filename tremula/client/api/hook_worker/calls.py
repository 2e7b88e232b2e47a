"""The attempts of a hook worker, which outlast the session that has started them.

A worker that loses its node lists its *survivors* when it attaches again: the attempts that still
run, those that have ended too recently to be committed for sure, and those that follow a snooze or
a backoff (docs/adr/0109-handovers.md). It reports each of their events under a negative id.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from math import ceil
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

import trio

from tremula.client.connection.connector import Endpoint
from tremula.runtime.api.key_reader import OnValues
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed, outcome_to_wire
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.runtime.supervisor.call import CLEANUP_S, SupervisedCall
from tremula.values.hazards import Hazard

OUTCOMES_KEPT_MAX: Final = 1_024  # twice what a node leaves uncommitted for one hook
OUTCOME_KEPT_S: Final = 5.0  # twice the time in which a worker leaves a silent node
WAITS_KEPT_MAX: Final = 8_192  # they must fit into one request

Started = tuple[str, int, int, int]
"""The hook, the revision, the fencing token and the number of an attempt."""


class _Wait(NamedTuple):
    began: float
    next_attempt: Started
    reason: str
    until: float


class CallExecutor(Protocol):
    """Runs attempts: in a `HookPool`, or in this process."""

    @property
    def can_start(self) -> bool: ...
    def start(self, call: SupervisedCall) -> None: ...
    def stop(self, call: SupervisedCall, kill_after_s: float, /) -> None: ...

    def is_stalled(self, hook: str, /) -> bool:
        """Return whether the code of a further attempt could not begin now."""

    def recall(self, hook: str, /) -> None:
        """End the attempts whose code has not begun, without an outcome."""


class Session(Protocol):
    """What a call needs of a `HookSession`."""

    is_over: bool
    lease_until: float
    hazards: HazardReporter

    def send(self, *message: object) -> None: ...
    def report_begin(self) -> None: ...
    def check_lease(self) -> None: ...
    def read_keys(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None: ...


class HookCall(SupervisedCall):
    """One RUN, as the executor gets it. It reports its outcomes to the node."""

    def __init__(
        self, calls: HookCalls, session: Session, attempt_id: int, request: AttemptRequest
    ) -> None:
        super().__init__(request, self._end)
        self.session = session
        self.leased_by = session  # an earlier one, until the node has adopted a survivor
        self.attempt_id = attempt_id  # as a survivor: that of its current event
        events: list[Sequence[Any]] = [(request.deliveries[-1], request.token), *request.following]
        self.unfinished = [
            (request.handler, _revision_of(each[0]), each[1], request.attempt) for each in events
        ]
        self._calls = calls
        self._successes: list[object] = []  # of its series, and not yet sent
        self._first_output = ""

    def safe_until(self) -> float:
        return self.leased_by.lease_until

    def has_id(self, attempt_id: int) -> bool:
        count = len(self.unfinished) if self.attempt_id < 0 else 1
        return 0 <= self.attempt_id - attempt_id < count

    def survive(self, session: Session, first_id: int) -> None:
        self._send_successes()
        self.session = session
        self.attempt_id = first_id

    def on_begin(self) -> None:
        self.session.report_begin()

    def on_advance(self, successes: Sequence[Any]) -> None:
        """Collect successes for one NEXT, which has room for the output of only its first."""
        self._record(successes)
        if self.attempt_id < 0:
            for success in successes:
                self.session.send(protocol.DONE, self.attempt_id, success, "")
                self.attempt_id -= 1
            return
        if self.output:
            self._send_successes()
            self._first_output = self.output
        self._successes += successes
        if not self.request.following:
            self._send_successes()

    def on_cut(self) -> None:
        self._end_series()
        self.session.send(protocol.CUT, self.attempt_id)

    def read_keys(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        """Only the node that has sent an attempt is known to have the state at its event."""
        self.session.read_keys(keys, is_local and self.attempt_id >= 0, done)

    def on_hazard(self, hazard: Hazard) -> None:
        self.session.hazards.add(hazard)

    def _end(self, outcome: Outcome | None) -> None:
        """Report the outcome of its last attempt. Hot path."""
        self._end_series()
        if isinstance(outcome, Failed) and outcome.kind is not FailureKind.ERROR:
            log.error('the hook "%s" failed: %s', self.request.handler, outcome.error)
        wire = outcome_to_wire(outcome)
        self._record([wire])
        self._calls.remove(self)
        self.session.send(protocol.DONE, self.attempt_id, wire, self.output)
        if outcome is None:  # perhaps the keeper has killed it
            self.leased_by.check_lease()

    def _record(self, outcomes: Sequence[Any]) -> None:
        times = [trio.current_time()] * len(outcomes)
        self._calls.ended.extend(zip(times, self.unfinished, outcomes, strict=False))
        del self.unfinished[: len(outcomes)]

    def _end_series(self) -> None:
        self._send_successes()
        if self.attempt_id < 0:
            for offset in range(1, len(self.unfinished)):
                self.session.send(protocol.DONE, self.attempt_id - offset, None, "")
        del self.unfinished[1:]

    def _send_successes(self) -> None:
        if self._successes:
            self.session.send(protocol.NEXT, self.attempt_id, self._successes, self._first_output)
            self._successes = []
            self._first_output = ""


class HookCalls:
    """The running attempts and the recent outcomes of all sessions of one worker."""

    def __init__(self, executor: CallExecutor) -> None:
        self.executor = executor
        self.running: dict[HookCall, None] = {}
        self.ended: deque[tuple[float, Started, Any]] = deque(maxlen=OUTCOMES_KEPT_MAX)
        self._waits: OrderedDict[tuple[str, int], _Wait] = OrderedDict()  # by hook and revision
        self._idle = trio.Event()
        self._endpoint: Endpoint | None = None
        self.move: tuple[Endpoint, Endpoint] | None = None  # see `AttemptRequest`

    @property
    def has_survivors(self) -> bool:
        """Whether a next session would have attempts or recent outcomes to commit."""
        oldest = trio.current_time() - OUTCOME_KEPT_S
        return bool(self.running or (self.ended and self.ended[-1][0] >= oldest))

    def note_endpoint(self, endpoint: Endpoint | None) -> None:
        """Record where a new session is attached."""
        if self._endpoint and endpoint and endpoint != self._endpoint:
            self.move = self._endpoint, endpoint
        self._endpoint = endpoint

    def start(self, session: Session, attempt_id: int, request: AttemptRequest) -> None:
        call = HookCall(self, session, attempt_id, request)
        self.running[call] = None
        if self._waits:
            self._waits.pop(call.unfinished[0][:2], None)
        self.executor.start(call)

    def record_wait(self, next_attempt: Started, reason: str, delay_ms: int) -> None:
        now = trio.current_time()
        self._waits[next_attempt[:2]] = _Wait(now, next_attempt, reason, now + delay_ms / 1000)
        if len(self._waits) > WAITS_KEPT_MAX:
            self._waits.popitem(last=False)

    def remove(self, call: HookCall) -> None:
        del self.running[call]
        if not self.running:
            self._idle.set()

    def pass_to(self, session: Session) -> list[list[object]]:
        """Let all attempts report to a new session, and return them as its survivors."""
        survivors: list[list[object]] = []
        past = [(at, started, "ended", outcome) for at, started, outcome in self.ended]
        for began, started, reason, until in self._waits.values():
            rest = Postponed(max(0, ceil(1000 * (until - trio.current_time()))))
            past.append((began, started, reason, outcome_to_wire(rest)))
        for _, started, state, outcome in sorted(past, key=itemgetter(0)):
            survivors.append([*started, state])
            session.send(protocol.DONE, -len(survivors), outcome, "")
        for call in self.running:
            call.survive(session, -1 - len(survivors))
            survivors += [[*started, "running"] for started in call.unfinished]
        return survivors

    def adopt(self, session: Session, hook: str) -> None:
        """Let the survivors of a hook run under the lease of their new session."""
        for call in self.running:
            if call.request.handler == hook and not call.is_stopped:
                call.leased_by = session

    def stop(self, is_chosen: Callable[[HookCall], bool]) -> None:
        for call in list(self.running):
            if call in self.running and is_chosen(call):
                self.executor.stop(call, CLEANUP_S)

    def stop_expiring(self) -> None:
        """Stop the survivors whose lease is about to end."""
        until = trio.current_time() + CLEANUP_S
        self.stop(lambda c: c.leased_by.is_over and c.safe_until() <= until and not c.is_stopped)

    async def stop_all(self) -> None:
        """Return when no attempt runs."""
        self._idle = trio.Event()
        self.stop(lambda call: True)
        if self.running:
            await self._idle.wait()
        self.ended.clear()
        self._waits.clear()

    def forget_old_outcomes(self) -> None:
        oldest = trio.current_time() - OUTCOME_KEPT_S
        while self.ended and self.ended[0][0] < oldest:
            self.ended.popleft()


def _revision_of(wire: Sequence[Any]) -> int:
    """Return `Delivery.revision` without decoding the delivery. Hot path."""
    revision: int = wire[3] or wire[0][0]
    return revision
