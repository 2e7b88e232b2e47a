"""The messages between a supervisor and its processes.

The supervisor is a worker or a node. Its *template* process forks *runners*, which execute the
user's code. Each runner has a small parent, its *keeper*, which can kill it. A *series* is several
attempts of one hook that are sent in one request, and run one after another.

From the process that imports the code, which is each runner, or else a preloading template:

    [LOADING, name]         it is about to import this
    [REFUSED, text]
    [LOADED, [handler, ...], [plan, ...], the site's details, [source file, ...]]

A template forks a child for each three descriptors that it receives: the keeper's socket, the
runner's socket and the `Board`. To a runner:

    [START]                 run the start-up callbacks; a spare exits if its socket closes instead
    [RUN, id, request, whether it is alone, monotonic time to start by]
    [CANCEL, id, whether to cancel an async function]       set `job.cancelled`
    [STOP, id, whether it is overdue]       interrupt it; if it is alone, STOP_SIGNAL does that
    [RECALL, hook]          end its attempts that wait for an event loop, without an outcome
    [VALUES, read id, [value or nil, ...] or nil]      nil declines the read
    [START_RUNS]            run the `on=` starters of the workflows
    [EXIT, seconds]         run the shut-down callbacks, wait this long for threads, and exit

From a runner:

    [LOADING, name]         a start-up callback with its own time limit begins
    [READY, {start-up callback: error}, [shut-down callback without overlap, ...]]
                            again after each retry of a start-up callback
    [SET_POLICY, id, policy]
    [REPORT, id, text, percent or nil]
    [LOG, id or 0, level, message, fields]
    [HAZARD, id, hazard]
    [READ, id, read id, [key, ...], whether it may be local]        from a hook's store
    [SPAN, span]            it has ended, and the supervisor exports it
    [NEXT, id, [outcome, ...]]      attempts of a series have succeeded, and the next one is current
    [CUT, id]               no more attempts of the series will start
    [STUCK, id]             all that is left of it is a thread that it cannot stop; if that ends
                            in time, its outcome is `Postponed`
    [ONCE, id]              its job or one of its steps begins, and has only one attempt
    [DONE, id, outcome or nil, traceparent, peak memory, whether it has left code running,
     whether its sync code was interrupted]     nil means that it was stopped, or has not begun
"""

import ctypes
import mmap
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tremula.runtime.api.earlier import Earlier

ROLE_VARIABLE: Final = "_TREMULA_WORKER_ROLE"
"""Says what a supervisor has started this process for: a role and its descriptors."""
PRELOADER: Final = "preloader"
TEMPLATE: Final = "template"
RUNNER: Final = "runner"
FORK: Final = b"."
PRELOAD_ADVICE: Final = (
    "Each process imports the code. If the import opens a port, or does anything else that only one"
    " process can, declare preload = true (TREMULA_PRELOAD=true)"
)
FRAME_BYTES_MAX: Final = 16 * 1024 * 1024  # more than any payload or effects that a cluster takes
REQUEST_BYTES_MAX: Final = 64 * 1024 * 1024  # a batch of events for one attempt
QUICK_S: Final = 0.001
READ_BYTES: Final = 64 * 1024

RUN, CANCEL, STOP, START_RUNS, EXIT, READY, REPORT, DONE, SET_POLICY = range(9)
START, LOADING, LOADED, REFUSED, LOG, NEXT, CUT, STUCK, ONCE, HAZARD, RECALL, SPAN = range(9, 21)
READ, VALUES = range(21, 23)


RouteKey = tuple[str | None, str | None]
"""A queue and the names of its jobs, or None and the id of a hook's function."""
Follower = tuple[Sequence[Any], int, bool, int]
"""The delivery and token of a further attempt, whether NEXT must be sent before it starts, and the
event that it follows."""


class AttemptRequest(NamedTuple):
    """All that a runner needs for one attempt, as msgpack values."""

    route: RouteKey
    handler: str  # the name that the context shows
    deliveries: Sequence[Sequence[Any]]  # from `Delivery.to_wire`
    attempt: int
    token: int
    cluster: tuple[str, Sequence[Any]]  # its id and its ancestors
    timeout_ms: int | None  # None if the caller stops it in time
    coalesced: int = 0
    traceparent: str | None = None
    queue: str | None = None  # if it runs a job
    settings: Mapping[str, Any] | None = None  # of a node's built-in handler
    is_batch: bool = False  # the handler takes batches, even if this one has a single event
    following: Sequence[Follower] = ()  # a series: each runs if the one before it has succeeded
    follows: int = 0  # see `Earlier`
    values: Mapping[str, bytes | None] | None = None
    runs_once: bool = False  # a job with one attempt: send ONCE when it begins
    is_leased: bool = True  # after a stop, another node may run it
    move: Sequence[Any] | None = None  # the endpoints that its worker has last left and reached
    relays_spans: bool = False  # a job whose trace its supervisor exports: send SPAN
    expiring: Collection[str] | None = None  # see `Earlier`

    @property
    def earlier(self) -> Earlier:
        """A node of 0.9 does not say which keys expire, so the store must read them itself."""
        if self.expiring is None:
            return Earlier(self.follows)
        return Earlier(self.follows, self.values, self.expiring)


class LoopActivity(ctypes.Structure):
    """The part of the `Board` that shows whether one event loop is blocked."""

    _fields_ = (
        ("steps", ctypes.c_int64),  # how often an attempt has got the loop
        ("is_occupied", ctypes.c_int64),  # by such a step
        ("is_awaited", ctypes.c_int64),  # by an attempt that has yet to begin
    )


class Board(ctypes.Structure):
    """Numbers in shared memory, for what cannot wait until a busy runner uses its socket."""

    _fields_ = (
        ("cancelled", ctypes.c_int64),  # the id of the last CANCEL
        ("stopped", ctypes.c_int64),  # that of the last STOP_SIGNAL
        ("overdue", ctypes.c_int64),  # the same, if it was for a timeout
        ("on_loop", ctypes.c_int64),  # the attempt that occupies its event loop now, or 0
        ("asyncio", LoopActivity),
        ("trio", LoopActivity),
        ("begun", ctypes.c_int64),  # the last attempt that was about to begin
        ("was_quick", ctypes.c_int64),  # whether the last job was sync, and ended within QUICK_S
        ("stops_read", ctypes.c_int64),  # how many STOP messages the runner has read
        ("is_tainted", ctypes.c_int64),  # nothing begins then; see `TaintedProcesses`
    )

    def activity_of(self, loop: str) -> LoopActivity:
        activity: LoopActivity = self.trio if loop == "trio" else self.asyncio
        return activity

    @classmethod
    def open(cls, descriptor: int) -> Board:
        return cls.from_buffer(mmap.mmap(descriptor, ctypes.sizeof(cls)))
