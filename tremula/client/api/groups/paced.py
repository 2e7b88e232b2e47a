"""The intake of a consumer in a competing group, which holds only what its program soon uses."""

from collections.abc import Callable
from typing import Any, Final

from tremula.client.api.groups.competing import PREFETCH, CompetingIntake
from tremula.client.api.groups.delivery import Delivery, Waiter
from tremula.client.api.groups.intake import IntakeOwner
from tremula.client.api.requesting import Requesting
from tremula.groups.pacing import PacedEvents
from tremula.lazy_imports import trio
from tremula.limits.events import FETCH_EVENTS_MAX

UNUSED_S: Final = 1.0
"""Events go back to the group once they have waited for the program for this long."""


class PacedIntake(CompetingIntake):
    """Without `prefetch`, a member that keeps up may grow to half of the group's in-flight limit.

    `recall` takes back the deliveries that wait in the buffer of another thread.
    """

    def __init__(
        self,
        requesting: Requesting,
        host: IntakeOwner,
        settings: dict[str, Any],
        prefetch: int | None,
        recall: Callable[[], list[Delivery]],
    ) -> None:
        self._paced = PacedEvents[Waiter](
            min(prefetch or PREFETCH, FETCH_EVENTS_MAX),
            int(settings["lease_ms"]) * 0.001,
            grows_to=0 if prefetch else min(int(settings["max_in_flight"]) // 2, FETCH_EVENTS_MAX),
        )
        super().__init__(requesting, host, self._paced)
        self._recall = recall
        self._arrived = trio.Event()

    def demand(self) -> None:
        self._paced.is_awaited = True
        if self._awaits_capacity and self._paced.should_fetch:
            self._awaits_capacity = False
            self._has_capacity.set()

    def fail_delivered(self, error: str) -> None:
        self._give_back()
        # A program that collects events had accepted the earlier ones. They return when it leaves.
        for token, lease, revision in self._paced.unsettled()[-1:]:
            item = [revision, token, "nack", [None, error]]
            self._paced.settle(lease, (item, None, None), trio.current_time())

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            while True:
                await self._arrived.wait()
                self._arrived = trio.Event()
                await trio.sleep(UNUSED_S)
                if not self._arrived.is_set():
                    self._give_back()

    def _accept_leased(self, *response: Any) -> None:
        super()._accept_leased(*response)
        if self._ready:
            self._arrived.set()

    def _give_back(self) -> None:
        """Return the events that the program has not got. Their deliveries do not count."""
        unused = [*self._recall(), *self._ready]
        self._ready.clear()
        if unused:
            self._paced.ahead = 1
        for delivery in filter(self.is_valid, unused):
            self.settle_as(delivery, "later", 0)
