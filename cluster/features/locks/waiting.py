"""Serve `lock.wait`: respond to a contender in the step that changes its state.

A *contender* is a client that holds a lock or waits for it, identified by its fencing token. It
sends the state that it knows, and the response is delayed until that state changes or the wait
times out.

Apply lists the contenders that it changed, so a handover wakes only those, and other entries cost
the waiters nothing. If that list has overflowed, all waiters are checked.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from cluster.core.server.caller import Caller
from cluster.core.server.node import ServedNode
from cluster.core.server.request_reply import LEADERLESS_MS
from cluster.features.locks import queue
from cluster.features.locks.queue import LockChanges
from tremula.errors import NoLeader

WAIT_MS: Final = 10_000


class _Wait(NamedTuple):
    caller: Caller
    request_id: int
    key: str
    token: int
    known_state: str


class LockWaiters:
    """The clients of one node that wait to acquire a lock, or watch for its loss."""

    def __init__(
        self, node: ServedNode, start_task: Callable[..., None], flush: Callable[[], None]
    ) -> None:
        self._node = node
        self._start_task = start_task
        self._flush = flush
        self._waits: dict[int, dict[_Wait, trio.CancelScope]] = {}  # by token
        self._changed: object = None  # the list of changes, which a snapshot replaces

    def start(self, wait: _Wait, timeout_ms: int) -> None:
        """Respond now if the state is not the known one, and otherwise when it changes."""
        if self._respond_if_changed(wait):
            return
        # A node without a leader may never see the change, so the client has to try another one.
        if self._node.leader is None:
            timeout_ms = min(timeout_ms, LEADERLESS_MS)
        scope = trio.CancelScope(deadline=trio.current_time() + timeout_ms * 0.001)
        self._waits.setdefault(wait.token, {})[wait] = scope
        self._start_task(self._time_out, wait, scope)

    def applied(self) -> None:
        """Respond to the contenders that have changed, ahead of all other clients. Hot path."""
        if not self._waits:
            return
        changed = self._node.machine.states[LockChanges].contenders
        is_complete = changed is self._changed and len(changed) != changed.maxlen
        tokens = list(changed if is_complete else self._waits)
        self._changed = changed
        changed.clear()
        for token in reversed(tokens):  # a new holder before the one that it replaces
            for wait in list(self._waits.get(token, ())):
                if self._respond_if_changed(wait):
                    wait.caller.flush()
                    self._remove(wait)

    def _respond_if_changed(self, wait: _Wait) -> bool:
        machine = self._node.machine
        if wait.token > machine.revision:
            return False  # It joined through another node, and this one lags.
        state = queue.state_of(machine.connection, wait.key, wait.token)
        # A node that lags may show a holder as waiting.
        if state in (wait.known_state, queue.WAITING):
            return False
        wait.caller.respond(wait.request_id, state)
        return True

    async def _time_out(self, wait: _Wait, scope: trio.CancelScope) -> None:
        with scope:
            await trio.sleep_forever()
        if wait in self._waits.get(wait.token, ()):
            self._remove(wait)
            wait.caller.respond(wait.request_id, NoLeader() if self._node.leader is None else None)
            self._flush()

    def _remove(self, wait: _Wait) -> None:
        waits = self._waits[wait.token]
        waits.pop(wait).cancel()
        if not waits:
            del self._waits[wait.token]


def wait(
    waiters: LockWaiters,
    caller: Caller,
    request_id: int,
    key: str,
    token: int,
    known_state: str,
    timeout_ms: int | None,
) -> None:
    """`lock.wait [key, token, state, timeout_ms]` -> the new state, or nil."""
    timeout_ms = min(timeout_ms or WAIT_MS, WAIT_MS)
    waiters.start(_Wait(caller, request_id, key, token, known_state), timeout_ms)
