"""A hook worker without processes, written from docs/reference/protocol.md.

A *hook worker* is a program outside the cluster that attaches to a node and runs hooks for it. The
node sends it messages on a stream: run an attempt, stop one, or extend the *lease*, which is the
time until which attempts may run. The worker sends heartbeats and outcomes with `hooks.report`. The
client's connection calls the `take_` methods with what arrives on the stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgpack
import trio

from tremula.client import Client
from tremula.client.connection.link import Link
from tremula.errors import TremulaError, from_wire
from tremula.groups import worker_session as messages
from tremula.groups.worker_session import HookRefusal
from tremula.protocol import NO_REQUEST
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Outcome, outcome_to_wire
from tremula.runtime.runner.protocol import DONE, RUN, STOP, AttemptRequest

Handle = Callable[[AttemptRequest, Delivery], Awaitable[Outcome]]


class HookWorker:
    """One session. It keeps running its attempts for as long as the protocol allows, even after it
    has lost its node."""

    def __init__(self, hooks: Sequence[dict[str, Any]], handle: Handle) -> None:
        self.refusals: dict[str, HookRefusal] = {}
        self.warnings: list[str] = []
        self.standby: dict[str, str | None] = {}
        self.is_ready = False
        self.has_ended = False
        self.error: TremulaError | None = None
        self._is_silent = False
        self._hooks = hooks
        self._handle = handle
        self._link: Link | None = None
        self._stream_id = 0
        self._attached_at = self._lease_until = 0.0
        self._heartbeat_s = 1.0
        self._running: dict[int, trio.CancelScope] = {}

    async def run(self, client: Client, *, is_resumed: bool = False) -> None:
        """Attach, and return once the stream and all attempts have ended."""
        await client.request("ping")
        if (link := client.dispatcher.link) is None:
            return
        async with trio.open_nursery() as self._nursery:
            self._link, self._attached_at = link, trio.current_time()
            self._stream_id = link.open_sink(self, ["sim", self._hooks, is_resumed], "hooks.attach")
            while not (self.has_ended or link.session.closed):
                await trio.sleep(self._heartbeat_s)
                self.send(messages.HEARTBEAT, trio.current_time())
        self.has_ended = True

    def send(self, *message: object) -> None:
        if self._link is not None and not (self._is_silent or self._link.session.closed):
            request = NO_REQUEST, "hooks.report", [self._stream_id, [message]], None
            self._link.session.send_nowait(msgpack.packb(request))

    def drain(self) -> None:
        self.send(messages.DRAIN)

    def fall_silent(self) -> None:
        """Send nothing more, as if all messages were lost."""
        self._is_silent = True

    def disconnect(self) -> None:
        if self._link is not None:
            self._link.session.close()

    def take_events(self, first_number: int, events: list[Any]) -> None:
        for kind, *fields in events:
            if kind == RUN:
                call_id, request = fields
                self._running[call_id] = trio.CancelScope(deadline=self._lease_until)
                self._nursery.start_soon(self._attempt, call_id, AttemptRequest(*request))
            elif kind == STOP and fields[0] in self._running:
                self._running[fields[0]].cancel()
            elif kind == messages.LEASE:
                # `stamp` is the time that this worker sent in a heartbeat.
                stamp, lease_ms = fields
                self._lease_until = (stamp or self._attached_at) + lease_ms / 1000
                for scope in self._running.values():
                    scope.deadline = self._lease_until
            elif kind == messages.ATTACHED:
                heartbeat_ms, refusals, _ = fields
                self._heartbeat_s = heartbeat_ms / 1000
                self.refusals = {each.name: each for each in map(HookRefusal._make, refusals)}
                self.send(messages.BEGUN)
            elif kind == messages.STANDBY:
                name, reason = fields
                self.standby[name] = reason
            elif kind == messages.WARNING:
                self.warnings.append(": ".join(fields))
            elif kind == messages.READY:
                self.is_ready = True

    def take_end(self, error: list[Any] | None) -> None:
        self.has_ended, self.error = True, from_wire(error) if error else None

    def take_bookmark(self, revision: int) -> None:
        """This stream has no bookmarks."""

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """The node keeps track of the partitions."""

    async def _attempt(self, call_id: int, request: AttemptRequest) -> None:
        outcome = None
        with self._running[call_id]:
            await trio.lowlevel.checkpoint()
            outcome = await self._handle(request, Delivery.from_wire(request.deliveries[-1]))
        del self._running[call_id]
        self.send(DONE, call_id, outcome_to_wire(outcome))
