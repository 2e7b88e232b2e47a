"""Wait for the reply to a request, and return it as soon as this node has applied it.

A request is a published event that a subscriber answers, and is identified by its revision. The
reply is stored in the replicated state, so the requester can wait for it on any node.

Waiters cost nothing while unrelated entries are applied: one index lookup finds the new replies,
and a heap finds the requests that have expired.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

import trio

from cluster.core.server.caller import Caller
from cluster.core.server.faults import ContainFault
from cluster.core.server.node import ServedNode
from pubsub.publishing import replies
from tremula.errors import NoLeader

WAIT_MS: Final = 10_000
POLL_INTERVAL_S: Final = 0.005  # for a request that this node has not applied yet
LEADERLESS_MS: Final = 100
EXPIRED: Final[list[Any]] = []
"""The request has expired without a reply."""


class ReplyWaiters:
    """The clients of one node that wait for replies."""

    def __init__(
        self,
        node: ServedNode,
        start_task: Callable[..., None],
        flush: Callable[[], None],
        contain: ContainFault,
    ) -> None:
        self._node = node
        self._start_task = start_task
        self._flush = flush
        self._contain_fault = contain
        self._waiting: dict[int, dict[trio.Event, None]] = {}
        self._deadlines: list[tuple[int, int]] = []  # a heap of deadlines, including stale ones
        self._seen = 0  # replies up to this log index have been seen

    def start(
        self, caller: Caller, request_id: int, request_revision: int, timeout_ms: int | None
    ) -> None:
        """Serve a client's `reply.wait` from a task of its own. It responds like `wait`."""
        timeout_ms = min(timeout_ms or WAIT_MS, WAIT_MS)
        self._start_task(self._serve, caller, request_id, request_revision, timeout_ms)

    async def _serve(
        self, caller: Caller, request_id: int, request_revision: int, timeout_ms: int
    ) -> None:
        # A node without a leader may never see the reply, so the client has to try another one.
        if self._node.leader is None:
            timeout_ms = min(timeout_ms, LEADERLESS_MS)
        found: object
        try:
            found = await self.wait(request_revision, caller.principal, timeout_ms)
        except Exception as error:
            found = self._contain_fault("reply.wait", error)
        is_lost = found is None and self._node.leader is None
        caller.respond(request_id, NoLeader() if is_lost else found)
        self._flush()

    async def wait(
        self, request_revision: int, requester: str | None, timeout_ms: int
    ) -> list[Any] | None:
        """Return the reply as `[payload, content type, headers, responder, wall_ms]`, `EXPIRED` if
        the request has expired, or None if neither is known within the timeout."""
        with trio.move_on_after(timeout_ms * 0.001):
            while True:
                machine = self._node.machine
                found = replies.find(machine.connection, request_revision)
                if found is None and request_revision > machine.revision:
                    await trio.sleep(POLL_INTERVAL_S)
                    continue
                if found is None or found.requester != requester:
                    return EXPIRED
                if found.reply is not None:
                    return found.reply
                if found.due_ms < machine.steady_ms:
                    return EXPIRED
                await self._wait_for_change(request_revision, found.due_ms)
        return None

    async def _wait_for_change(self, request_revision: int, due_ms: int) -> None:
        if not self._waiting:
            self._seen = self._node.machine.applied_index
            self._deadlines.clear()
        event = trio.Event()
        if request_revision not in self._waiting:
            heappush(self._deadlines, (due_ms, request_revision))
        others = self._waiting.setdefault(request_revision, {})
        others[event] = None
        try:
            await event.wait()
        finally:
            others.pop(event, None)
            if not others and self._waiting.get(request_revision) is others:
                del self._waiting[request_revision]

    def applied(self) -> None:
        """Wake the waiters whose request has got a reply or has expired."""
        if not self._waiting:
            return
        machine = self._node.machine
        for request_revision in replies.replied_after(machine.connection, self._seen):
            self._wake(request_revision)
        self._seen = machine.applied_index
        while self._deadlines and self._deadlines[0][0] < machine.steady_ms:
            self._wake(heappop(self._deadlines)[1])

    def _wake(self, request_revision: int) -> None:
        for event in self._waiting.pop(request_revision, ()):
            event.set()
