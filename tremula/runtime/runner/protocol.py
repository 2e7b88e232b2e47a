"""The messages between the processes of a worker.

The template sends one frame, [[route, ...], whether it has starters, [source folder, ...],
[temporary folder, ...]], and then forks a child for each three descriptors that it receives: the
keeper's socket, the runner's socket and the `Board`.

From the supervisor to a runner:

    [RUN, route key, event, attempt, token, cluster id, ancestors, monotonic time to start by]
    [CANCEL, job id]        set `job.cancelled`
    [STOP, job id]          cancel an async function; STOP_SIGNAL interrupts a sync one
    [START_RUNS]            run the `on=` starters of the workflows
    [EXIT, seconds, last]   run the shut-down callbacks, wait this long for threads, and exit;
                            `last` says that the whole worker is stopping

From a runner to the supervisor:

    [READY, [route, ...]]   the start-up callbacks have succeeded
    [SET_POLICY, job id, policy]
    [REPORT, job id, text, percent or nil]
    [DONE, job id, outcome or nil, traceparent, peak memory, whether it has left code running]
"""

from __future__ import annotations

import mmap
import signal
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

ROLE_VARIABLE: Final = "_TREMULA_WORKER_ROLE"
"""Tells the worker's command to be another process than the supervisor: a role and descriptors."""
TEMPLATE: Final = "template"
RUNNER: Final = "runner"
FORK: Final = b"."
FORK_SAVED: Final = b"s"  # a runner that imports the code must use `saved_code`
STOP_SIGNAL: Final = signal.SIGUSR1
SUPERVISORS_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""The other processes ignore these, which service managers and `pkill` send to all of them."""
FRAME_BYTES_MAX: Final = 16 * 1024 * 1024  # more than any payload or effects that a cluster takes
READ_BYTES: Final = 64 * 1024

RUN, CANCEL, STOP, START_RUNS, EXIT, READY, REPORT, DONE, SET_POLICY = range(9)


RouteKey = tuple[str | None, str | None]
"""A queue and the names of its jobs, or None and the id of a hook's function."""


class Request(NamedTuple):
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


class Board:
    """Job ids in shared memory, for what cannot wait until a busy runner uses its socket."""

    SIZE_BYTES: Final = 16

    def __init__(self, descriptor: int) -> None:
        self._ids = memoryview(mmap.mmap(descriptor, self.SIZE_BYTES)).cast("q")

    @property
    def cancelled(self) -> int:
        """The job that was cancelled last."""
        return self._ids[0]

    @cancelled.setter
    def cancelled(self, job_id: int) -> None:
        self._ids[0] = job_id

    @property
    def on_loop(self) -> int:
        """The async job that occupies its event loop at this moment, or 0."""
        return self._ids[1]

    @on_loop.setter
    def on_loop(self, job_id: int) -> None:
        self._ids[1] = job_id
