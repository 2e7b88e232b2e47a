"""Whoever waits on this node for a reply is told as soon as the reply is applied here.

A waiter costs nothing while entries are applied that do not concern it: one look at an index finds
the new replies, and a heap those whose time is over.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final

import trio

from cluster.errors import NoLeader
from cluster.server.caller import Caller
from cluster.server.faults import Contain
from cluster.server.node import ServedNode
from pubsub.publishing import replies

WAIT_MS: Final = 10_000
LOOK_EVERY_S: Final = 0.005  # for a request that another node has applied and this one has not
LEADERLESS_MS: Final = 100
OVER: Final[list[Any]] = []
"""Nobody answered in time, and nobody can any more."""


class Replies:
    """The waiters of one node."""

    def __init__(
        self,
        node: ServedNode,
        start_task: Callable[..., None],
        flush: Callable[[], None],
        contain: Contain,
    ) -> None:
        self._node = node
        self._start_task = start_task
        self._flush = flush
        self._contain = contain
        self._waiting: dict[int, dict[trio.Event, None]] = {}
        self._dues: list[tuple[int, int]] = []  # a heap, also of those that wait no more
        self._seen = 0  # the log was looked through up to this index

    def start(self, caller: Caller, request_id: int, identity: int, timeout_ms: int) -> None:
        """Serve a client's `reply.wait` from a task of its own."""
        self._start_task(self._serve, caller, request_id, identity, timeout_ms)

    async def _serve(self, caller: Caller, request_id: int, identity: int, timeout_ms: int) -> None:
        # A node without a leader may never see the reply, so the client has to try another one.
        if self._node.leader is None:
            timeout_ms = min(timeout_ms, LEADERLESS_MS)
        found: object
        try:
            found = await self.wait(identity, caller.principal, timeout_ms)
        except Exception as error:
            found = self._contain("reply.wait", error)
        is_lost = found is None and self._node.leader is None
        caller.respond(request_id, NoLeader() if is_lost else found)
        self._flush()

    async def wait(self, identity: int, asker: str | None, timeout_ms: int) -> list[Any] | None:
        """The reply to a request: `[payload, content type, headers, by whom, wall_ms]`, or `OVER`.
        None: neither is known yet."""
        with trio.move_on_after(timeout_ms * 0.001):
            while True:
                machine = self._node.machine
                found = replies.find(machine.connection, identity)
                if found is None and identity > machine.revision:
                    await trio.sleep(LOOK_EVERY_S)
                    continue
                if found is None or found.asker != asker:
                    return OVER
                if found.reply is not None:
                    return found.reply
                if found.due_ms < machine.steady_ms:
                    return OVER
                await self._news(identity, found.due_ms)
        return None

    async def _news(self, identity: int, due_ms: int) -> None:
        if not self._waiting:
            self._seen = self._node.machine.applied_index
            self._dues.clear()
        event = trio.Event()
        if identity not in self._waiting:
            heappush(self._dues, (due_ms, identity))
        others = self._waiting.setdefault(identity, {})
        others[event] = None
        try:
            await event.wait()
        finally:
            others.pop(event, None)
            if not others and self._waiting.get(identity) is others:
                del self._waiting[identity]

    def applied(self) -> None:
        """Entries were applied."""
        if not self._waiting:
            return
        machine = self._node.machine
        for identity in replies.answered_after(machine.connection, self._seen):
            self._wake(identity)
        self._seen = machine.applied_index
        while self._dues and self._dues[0][0] < machine.steady_ms:
            self._wake(heappop(self._dues)[1])

    def _wake(self, identity: int) -> None:
        for event in self._waiting.pop(identity, ()):
            event.set()


def wait(
    waiters: Replies, caller: Caller, request_id: int, identity: int, timeout_ms: int | None
) -> None:
    """`reply.wait [id, timeout_ms]` -> the reply, an empty list when it is over, nil before."""
    waiters.start(caller, request_id, identity, min(timeout_ms or WAIT_MS, WAIT_MS))
