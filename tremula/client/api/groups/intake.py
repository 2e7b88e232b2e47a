"""The interfaces between a consumer and its intake, which is partitioned or competing.

A consumer keeps its membership in a group alive. Its intake is the part that fetches the group's
events, and sends their settlements (acks, nacks and dead letters).
"""

from typing import Any, Protocol

from tremula.client.api.groups.delivery import Delivery
from tremula.errors import TremulaError


class IntakeOwner(Protocol):
    """The consumer, as its intake uses it."""

    group: str
    member: str

    @property
    def is_alive(self) -> bool:
        """Whether the member's session is certainly still valid."""

    def now(self) -> float:
        """Return the time on the client's clock."""

    def tell_news(self) -> None:
        """Wake the consumer: deliveries may be ready, or all settlements are committed."""

    def lose_session(self, error: TremulaError) -> None:
        """Report that the cluster does not know this member."""

    def fenced(self, revision: int, is_certain: bool) -> TremulaError:
        """Return the error for a rejected ack, which an earlier attempt may have applied."""

    async def submit(self, name: str, arguments: list[Any]) -> tuple[Any, bool]:
        """Repeat a mutation until the response is definite.

        Return the result or error, and whether it is certain that no earlier attempt was applied.
        """


class Intake(Protocol):
    """The source of a consumer's events."""

    problem: str | None  # why the cluster does not accept settlements

    def start_fetching(self) -> None:
        """Start requesting events, after the member has joined."""

    def stop_fetching(self) -> None:
        """Stop requesting events. Deliveries in flight can still be settled."""

    def demand(self) -> None:
        """Note that the program waits for a delivery."""

    def fail_delivered(self, error: str) -> None:
        """Count an attempt of the event that the program got last, because its loop has raised."""

    def invalidate(self) -> None:
        """Invalidate all deliveries in flight, because the session is lost."""

    def next_nowait(self) -> Delivery | None:
        """Return the next buffered delivery, or None."""

    @property
    def is_full(self) -> bool:
        """Whether no further event can be delivered until some are settled."""

    @property
    def is_flushed(self) -> bool:
        """Whether all settlements are committed."""

    def expedite(self) -> None:
        """Send the pending settlements without waiting for more to batch them with."""

    async def run(self) -> None:
        """Run the background work until cancelled."""

    def abandon(self) -> None:
        """Fail all waiters, because their settlements will not be sent."""
