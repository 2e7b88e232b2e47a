"""Keep a session's writes to one key, topic or queue in order while veto rules delay one of them.

Evaluating rules can take a while, and a later write must not overtake an earlier one to the same
target (`item.about`). So each delayed request gets an `OrderTicket`, and waits for the previous
ticket of each of its targets.

Writes to other targets do not wait, because all anonymous HTTP callers share one session. A retry
names the same keys as its first attempt, so it waits for that attempt and is not evaluated beside
it.
"""

from collections.abc import Callable, Iterable

import trio

from cluster.features.vetoes.proposed_changes import ProposedItem

_LatestByTarget = dict[tuple[int, str], trio.Event]


class OrderTicket:
    """The position of one delayed request."""

    def __init__(
        self, last: _LatestByTarget, client_id: int, items: Iterable[ProposedItem]
    ) -> None:
        self._last = last
        self._released = trio.Event()
        self._targets = {(client_id, item.about): self._released for item in items}
        self._earlier = [last[target] for target in self._targets if target in last]
        last.update(self._targets)

    async def wait(self) -> None:
        """Wait until the earlier requests have been proposed or rejected."""
        for released in self._earlier:
            if not released.is_set():
                await released.wait()
        self._earlier.clear()

    def release(self) -> None:
        """Let the later requests continue."""
        for target in self._targets:
            if self._last.get(target) is self._released:
                del self._last[target]
        self._released.set()


class WriteOrder:
    """The delayed requests of a node."""

    def __init__(self) -> None:
        self.last: _LatestByTarget = {}  # the latest one for each session and key, topic or queue

    def must_wait(self, client_id: int, items: Iterable[ProposedItem]) -> bool:
        """Check whether a new request follows a delayed one."""
        return any((client_id, item.about) in self.last for item in items)

    def enter(self, client_id: int, items: Iterable[ProposedItem]) -> OrderTicket:
        """Put a request behind those that are delayed now."""
        return OrderTicket(self.last, client_id, items)

    async def in_place(self, finish: Callable[[], None]) -> None:
        """Call `finish` for a request that still holds its ticket.

        `finish` may split a batch of requests and submit them singly. Those must not queue behind
        the requests that wait for this ticket. So they get an empty order of their own, and this
        waits for them.
        """
        later, self.last = self.last, {}
        try:
            finish()
        finally:
            parts, self.last = self.last, later
        for released in list(parts.values()):
            await released.wait()
