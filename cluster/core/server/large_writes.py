"""Limit the large mutations in flight, so that small ones do not wait behind them.

The log is sequential: whatever is replicated delays what follows, and a value of 1 MiB takes as
long as thousands of small ones. So only a few bytes of large mutations are proposed at a time. The
others wait here, in order for each client and round robin between clients, while small ones pass.

This module refuses nothing, and does not know what an operation means.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from cluster.core.server.caller import Caller
from tremula.runtime.tasks.callback_result import Done

LARGE_BYTES: Final = 64 * 1024
"""A larger operation gets a log entry of its own (`Bounds` in cluster/core/raft/core.py)."""


Submit = Callable[[bytes, Done], None]


class _Waiting(NamedTuple):
    request_id: int
    operation: bytes
    done: Done
    submit: Submit


class LargeWriteQueue:
    """Submits large operations: up to `bytes_max` at a time, or a single larger one."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._inflight_bytes = 0
        self._waiting: dict[Caller, deque[_Waiting]] = {}  # the next client first
        self._submitting = False

    def submit(
        self, client: Caller, request_id: int, operation: bytes, done: Done, submit: Submit
    ) -> None:
        """Queue an operation, and pass it to `submit` when it is the client's turn."""
        waiting = _Waiting(request_id, operation, done, submit)
        self._waiting.setdefault(client, deque()).append(waiting)
        self._submit_next()

    def _submit_next(self) -> None:
        if self._submitting:
            return  # called by an immediate result: the loop below continues
        self._submitting = True
        while self._waiting:
            client, queue = next(iter(self._waiting.items()))
            request_id, operation, done, submit = queue[0]
            size = len(operation)
            if self._inflight_bytes and self._inflight_bytes + size > self._bytes_max:
                break
            queue.popleft()
            del self._waiting[client]
            if queue:
                self._waiting[client] = queue
            if client.is_pending(request_id):
                self._inflight_bytes += size
                submit(operation, partial(self._done, size, done))
            else:
                done(None)  # the request has timed out, and was never proposed
        self._submitting = False

    def _done(self, size: int, done: Done, result: object) -> None:
        self._inflight_bytes -= size
        done(result)
        self._submit_next()
