"""Large mutations take turns, so that small ones need not wait behind them.

The log is one line: whatever is replicated delays what comes after it, and a value of 1 MiB takes
as long as thousands of small ones. So few bytes of large mutations are with the cluster at a time;
the others wait here, each client's in their order and the clients in turn, and small ones pass by.

May not: refuse anything (the connection does, before) or know what an operation means.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from cluster.callback_result import Done
from cluster.server.caller import Caller

LARGE_BYTES: Final = 64 * 1024
"""What is larger shares no entry of the log with others (`Bounds` in cluster/raft/core.py)."""


Submit = Callable[[bytes, Done], None]


class _Waiting(NamedTuple):
    request_id: int
    operation: bytes
    done: Done
    submit: Submit


class Turns:
    """Hands large operations to the cluster, `bytes_max` at a time or one that is larger."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._under_way_bytes = 0
        self._waiting: dict[Caller, deque[_Waiting]] = {}  # the next client first
        self._submitting = False

    def submit(
        self, client: Caller, request_id: int, operation: bytes, done: Done, submit: Submit
    ) -> None:
        """Replicate an operation by `submit` when its turn has come."""
        waiting = _Waiting(request_id, operation, done, submit)
        self._waiting.setdefault(client, deque()).append(waiting)
        self._go_on()

    def _go_on(self) -> None:
        if self._submitting:
            return  # an answer that came at once: the loop below goes on
        self._submitting = True
        while self._waiting:
            client, queue = next(iter(self._waiting.items()))
            request_id, operation, done, submit = queue[0]
            size = len(operation)
            if self._under_way_bytes and self._under_way_bytes + size > self._bytes_max:
                break
            queue.popleft()
            del self._waiting[client]
            if queue:
                self._waiting[client] = queue
            if client.is_pending(request_id):
                self._under_way_bytes += size
                submit(operation, partial(self._done, size, done))
            else:
                done(None)  # given up in the meantime: nobody hears it, and nothing happened
        self._submitting = False

    def _done(self, size: int, done: Done, result: object) -> None:
        self._under_way_bytes -= size
        done(result)
        self._go_on()
