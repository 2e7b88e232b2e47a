"""Log what a consumer's loop would not notice: deleted events, stalls and a shared name."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.requesting import Requesting
from tremula.client.connection.connector import log
from tremula.errors import TremulaError
from tremula.lazy_imports import trio
from tremula.protocol import LOCAL

CHECK_INTERVAL_S: Final = 3.0
CHECK_TIMEOUT_S: Final = 1.0  # a consumer that closes needs the rest of its time to leave


class ConsumerWarnings:
    """Reports each change once."""

    def __init__(self, requesting: Requesting, group: str) -> None:
        self.lost_events = 0
        self._requesting = requesting
        self._group = group
        self._stalled_after: Delivery | None = None  # at the previous check
        self._has_reported_stall = False

    async def run(
        self,
        current_problem: Callable[[], str | None],
        stalled_after: Callable[[], Delivery | None],
    ) -> None:
        """Check regularly, until cancelled."""
        reported: str | None = None
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            problem = current_problem()
            if problem is not None and problem != reported:
                log.warning('group "%s": acknowledgements are waiting: %s', self._group, problem)
            reported = problem
            self._check_stall(stalled_after())
            await self.check_losses()

    def _check_stall(self, delivery: Delivery | None) -> None:
        """Warn if the consumer has waited after the same delivery for two checks in a row.

        Only the first stall is logged, because a program may use `prefetch` to limit its
        concurrency.
        """
        previous, self._stalled_after = self._stalled_after, delivery
        if delivery is not None and delivery is previous and not self._has_reported_stall:
            self._has_reported_stall = True
            log.warning(
                'group "%s": delivery has stopped at the prefetch limit; acknowledge the events '
                "that were delivered, or raise prefetch",
                self._group,
            )

    def report_shared_name(self, member: str) -> None:
        """Warn only, because a crashed member looks alive until its session expires."""
        log.warning(
            'group "%s" already has a member %s: unless that one has stopped, both receive the '
            "same events; give each consumer its own name",
            self._group,
            member,
        )

    async def check_losses(self) -> None:
        """Read the group's count of lost events from the node that delivers the others."""
        # The consumer's own requests report any error.
        with trio.move_on_after(CHECK_TIMEOUT_S), suppress(TremulaError):
            self.record_losses(await self._requesting.request("group.lost", [self._group, LOCAL]))

    def record_losses(self, total: int) -> None:
        """Take the number of events that the group has lost since it was created."""
        if total > self.lost_events:
            self.lost_events = total
            log.warning(
                'group "%s" has lost %d events so far, which retention deleted before they were '
                "acknowledged; protect the group, or keep events for longer",
                self._group,
                total,
            )
