"""The subscription behind one event stream.

It runs in the gateway's event loop, on the dispatcher of its caller's client (trio_guest.py). So an
event reaches the stream's task without a trio task or another thread.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from cluster.gateway.backend.callers import GatewayCaller
from tremula.client.api.events.subscription import Subscription, is_request
from tremula.client.connection.link import Link
from tremula.errors import HistoryChanged, TremulaError

CREDITS: Final = 64
"""Events that are buffered for one reader. Each may have a megabyte."""


class BeyondLog(HistoryChanged):
    """A reader's position is after the newest event, so it comes from another history."""

    _template = (
        "the position is beyond the log, which ends at revision {restored_revision}: it is wrong,"
        " or comes from another cluster or from before a restore; read the current state again"
    )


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
        self.changed = asyncio.Event()
        self.is_confirmed = False  # by a node. From then on, it has a `position`.
        self.is_start_checked = after is None  # nodes before release 0.9 confirm any position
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

    def _arguments(self, link: Link, credits: int) -> list[Any]:
        args = super()._arguments(link, credits)
        if self.after is not None and not self.is_confirmed:
            self.is_start_checked = bool(link.node_info.get("checks_starts"))
            if self.is_start_checked:
                args[1] = ["after", self.after]
        return args

    def _notify(self) -> None:
        self.changed.set()


def _is_any(event: object) -> bool:
    return True
