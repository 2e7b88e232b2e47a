"""An attempt, as a pool of processes sees it.

A worker or a node creates one for each hook or job to run, and passes it to `Pool.start`. The pool
keeps its bookkeeping in the attributes, and reports back through `on_end` and the other `on_`
methods.

A request may hold a *series*: further events of the same hook, which run one after another. The
call then stands for whichever is current. A process is *tainted* once sync code was interrupted in
it, and a call is a *suspect* if a process has died while it ran there with others.
"""

from collections.abc import Callable, Hashable, Sequence
from enum import Enum, auto
from math import inf
from typing import Any, Final

from tremula.jobs.definition import Policy
from tremula.runtime.api.key_reader import OnValues
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.runtime.tasks import span_relay
from tremula.runtime.tasks.cancel_signal import CancelSignal
from tremula.values.hazards import Hazard, log_once

BLOCKED_LOOP_S: Final = 0.5  # after which the hooks on an event loop count as stalled
CLEANUP_S: Final = 0.5
"""Time between interrupting and killing a job that has already had its grace period."""


class Fate(Enum):
    """How a call has left its process. Only the first two come with an outcome."""

    RETURNED = auto()
    AT_FAULT = auto()  # the process has ended because of it
    SUSPECTED = auto()  # because of it, or of another
    INNOCENT = auto()  # because of another call
    EXPIRED = auto()  # because a lease has ended
    NOT_STARTED = auto()  # the process did not start
    TAKEN_BACK = auto()  # before it began


class SupervisedCall:
    """One attempt for a pool to run. Its creator overrides the callbacks that it needs."""

    job_id: int | None = None
    cancel_signal: CancelSignal | None = None  # of its job
    cancels_task = False  # whether a cancelled job's async function is cancelled at once
    placement = "process"  # of a job; see job_pool.py
    has_overlap = False  # whether it is a job that may run beside its next attempt
    output_max = 4096  # characters that `report` keeps
    # The pool sets these:
    id = 0  # new and higher in each process
    output = ""
    deadline = inf  # when it is stopped for the request's timeout
    is_stopped = False
    is_overdue = False  # that was for a timeout
    was_interrupted = False  # in sync code, which has tainted its process
    is_cancelled = False
    must_finish = False  # it has begun a job or a step that has only one attempt
    was_excused = False  # it has failed in a tainted process, and that did not count
    is_suspect = False  # it may have brought down a process, and must be isolated
    group_max = 1  # how many suspects may then run together
    stop_number = 0  # of its STOP, among those to its process
    traceparent: str | None = None  # of the span that its process has started

    def __init__(self, request: AttemptRequest, on_end: Callable[[Outcome | None], None]) -> None:
        """`on_end` is called once, when the code no longer runs. None means that it was stopped."""
        if request.queue is not None and span_relay.is_wanted(request.traceparent):
            request = request._replace(relays_spans=True)
        self.request = request
        self.on_end = on_end

    @property
    def subject(self) -> Hashable:
        """The job or the handler that a pool blames for what this call does to its process."""
        return self.job_id or self.request.handler

    @property
    def is_handed_over(self) -> bool:
        """Whether it was stopped because its event's partition moves."""
        has_partition = self.job_id is None and self.request.is_leased
        return has_partition and self.is_stopped and not self.is_overdue

    @property
    def may_linger(self) -> bool:
        """Whether it was stopped, but may run on for as long as others need its process."""
        return self.has_overlap and self.is_stopped and not (self.is_overdue or self.is_cancelled)

    def safe_until(self) -> float:
        """Return when its lease ends. Its process is killed then, even if this one is paused."""
        return inf

    def on_begin(self) -> None:
        """Note that the call is being sent to a process that is ready."""

    def advance(self, successes: Sequence[Any]) -> None:
        """Make the next event of the series the current one, after these have succeeded."""
        following, count = self.request.following, len(successes)
        delivery, token, _, follows = following[count - 1]
        self.request = self.request._replace(
            deliveries=[delivery],
            token=token,
            following=following[count:],
            follows=follows,
            values=None,
        )
        self.on_advance(successes)
        self.output = ""

    def cut(self) -> None:
        """Keep only the current attempt of its series, if it has one."""
        if self.request.following:
            self.request = self.request._replace(following=())
            self.on_cut()

    def on_advance(self, successes: Sequence[Any]) -> None:
        """Take the outcomes of a series in their wire form. `output` belongs to the first."""
        raise NotImplementedError("a source of series must pass these on")

    def on_cut(self) -> None:
        """Note that the remaining events of the series will not start."""

    def report(self, text: str, percent: int | None) -> None:
        self.output = (self.output + text)[-self.output_max :]

    def read_keys(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        """Serve or decline a read of a hook's store; see `KeyReader`."""
        done(None)

    def on_hazard(self, hazard: Hazard) -> None:
        """Take a hazard of its function, in any thread."""
        log_once(hazard)

    def set_policy(self, policy: Policy) -> None:
        """Take the time limit and the retries that the function has set while it runs."""
