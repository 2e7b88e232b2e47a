"""The subscription behind one event stream.

It runs in the gateway's event loop, on the dispatcher of its caller's client (trio_guest.py). So an
event reaches the stream's task without a trio task or another thread.

A *viewer* is a stream with a ticket. All viewers share one client (callers.py).
"""

import asyncio
from random import uniform
from typing import Any, Final, NamedTuple

from cluster.gateway.backend.callers import Callers, GatewayCaller
from tremula.client.api.events.subscription import Subscription, is_request
from tremula.errors import (
    HistoryChanged,
    Overloaded,
    TremulaError,
    Unauthorized,
    from_wire,
)
from tremula.events.event import Event
from tremula.protocol import TICKET_STREAMS
from tremula.requests import REQUESTS

CREDITS: Final = 64
"""Events that are buffered for one reader. Each may have a megabyte."""
VIEWER_CREDITS_MIN: Final = 2
VIEWER_BUFFER_BYTES: Final = 128 * 1024
"""Thousands of viewers may stall, so each gets only the credits for this much of its events."""
MOVE_BACKOFF_S: Final = (0.2, 1.0)  # the range of the delay before a viewer tries again
_SIZE: Final = Event._fields.index("size_bytes")


class BeyondLog(HistoryChanged):
    """A reader's position is after the newest event, so it comes from another history."""

    _template = (
        "the position is beyond the log, which ends at revision {restored_revision}: it is wrong,"
        " or comes from another cluster or from before a restore; read the current state again"
    )


class Wakeup:
    """Wakes one waiting task. An `asyncio.Event` takes 700 bytes, and a system call to wait."""

    __slots__ = ("_loop", "_waiter")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        """Wait for the next call of `set`. Earlier ones do not count."""
        self._waiter = self._loop.create_future()
        return self._waiter

    def set(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Selection(NamedTuple):
    """The events that a stream asks for."""

    pattern: str
    key: str | None = None
    watched_prefix: str | None = None  # for a watch of keys
    only_requests: bool = False


class GatewaySubscription(Subscription):
    """A subscription that sets `changed` when there is something to read with `next_nowait`."""

    def __init__(
        self, caller: GatewayCaller, selection: Selection, after: int | None, credits: int = CREDITS
    ) -> None:
        """Subscribe to new events, or to those after a revision."""
        self.after = after
        self.changed = Wakeup()
        self.is_confirmed = False  # by a node. From then on, it has a `position`.
        super().__init__(
            caller.dispatcher,
            selection.pattern,
            "latest" if after is None else after + 1,
            credits,
            selection.watched_prefix,
            is_request if selection.only_requests else _is_any,
            key=selection.key,
        )

    @property
    def error(self) -> TremulaError | None:
        """Why it has ended. Buffered events may still be waiting."""
        return self._ended

    @property
    def has_buffered(self) -> bool:
        """Whether `next_nowait` has something to take, if only a bookmark."""
        return bool(self._received)

    def start_at_time(self, wall_ms: int) -> None:
        """Make an unconfirmed subscription to new events start at this time, however late a node
        confirms it."""
        self._start = ["time", wall_ms]
        if (link := self._link) is not None:  # the node would start at its newest event
            link.close_sink(self._id)
            self.link_up(link)

    def take_bookmark(self, revision: int) -> None:
        """Note a bookmark. The first one is the node's confirmation."""
        super().take_bookmark(revision)
        if not self.is_confirmed:
            self.is_confirmed = True
            self._notify()

    def take_end(self, error: list[Any] | None) -> None:
        """Handle the end of the stream, and explain the refusal of a position beyond the log."""
        super().take_end(error)
        ended, after = self._ended, self.after or 0
        if isinstance(ended, HistoryChanged) and ended.first_revision <= after:
            self._ended = BeyondLog(ended.first_revision, ended.restored_revision)

    def _arguments(self, credits: int) -> list[Any]:
        args = super()._arguments(credits)
        if self.after is not None and not self.is_confirmed:
            args[1] = ["after", self.after]  # the node checks this position
        return args

    def _notify(self) -> None:
        self.changed.set()


class ViewerSubscription(GatewaySubscription):
    """The subscription of a viewer. If the shared client is abandoned, it moves to another."""

    def __init__(
        self,
        caller: GatewayCaller,
        selection: Selection,
        after: int | None,
        credits: int,
        ticket: str,
        callers: Callers,
    ) -> None:
        self._ticket = ticket
        self._callers = callers
        self._move: asyncio.Task[None] | None = None  # holds the lease of the client it moved to
        super().__init__(caller, selection, after, min(credits, VIEWER_CREDITS_MIN))

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Buffer events, and expect the next ones to be as large. Hot path."""
        super().take_events(first_number, events)
        fitting = VIEWER_BUFFER_BYTES // max(1, *(fields[_SIZE] for fields in events))
        credits = max(VIEWER_CREDITS_MIN, min(fitting, CREDITS))
        self._credits_used += credits - self._credits  # if negative, it withholds that many
        self._credits = credits

    def close(self) -> None:
        """Close the subscription, and release a client that it has moved to."""
        super().close()
        if self._move is not None:
            self._move.cancel()

    def take_end(self, error: list[Any] | None) -> None:
        """Handle the end of this stream without disturbing the others."""
        problem = None if error is None else from_wire(error)
        if self._link is None:
            return  # the connection was refused, for another ticket; `client_closed` follows
        if isinstance(problem, Overloaded) and problem.queue == TICKET_STREAMS:
            self._link = None
            self._end(problem)
        else:
            super().take_end(error)

    def client_closed(self) -> None:
        """Continue on another client."""
        if self.error is not None:
            super().client_closed()
            return
        self._link = None
        self._dispatcher.unsubscribe(self)
        if self._move is not None:
            self._move.cancel()
        self._move = asyncio.create_task(self._use_another_client())

    async def _use_another_client(self) -> None:
        while True:
            try:
                async with self._callers.caller(self._ticket, is_viewer=True) as caller:
                    self._dispatcher = caller.dispatcher
                    self._dispatcher.subscribe(self)
                    await asyncio.Future()  # until it is cancelled
            except Unauthorized as error:
                self._end(error)
                return
            except TremulaError:
                await asyncio.sleep(uniform(*MOVE_BACKOFF_S))

    def _arguments(self, credits: int) -> list[Any]:
        args = super()._arguments(credits)
        omitted = REQUESTS["subscribe"].argument_names.index("ticket") - len(args)
        return [*args, *[None] * omitted, self._ticket]

    def _end(self, error: TremulaError) -> None:
        self._dispatcher.unsubscribe(self)
        super()._end(error)


def _is_any(event: object) -> bool:
    return True
