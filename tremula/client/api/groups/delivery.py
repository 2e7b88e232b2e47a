"""One event delivered to a consumer, and the ways to settle it.

An event is in flight until it is acked, nacked or dead-lettered. `ack` waits until the cluster has
committed the ack, and raises if it cannot. `ack_nowait` only queues it for the next batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgpack

from tremula import effects
from tremula.client.api.requesting import delay_in_ms, in_ms
from tremula.client.api.results import Event
from tremula.client.connection.call import HAS_WRITTEN
from tremula.errors import DefiniteError, LimitExceeded, Malformed, RetryRefused, TremulaError
from tremula.lazy_imports import trio
from tremula.limits.events import (
    EFFECT_OPERATIONS_MAX,
    ERROR_BYTES_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    REDELIVERY_DELAY_MS_MAX,
)
from tremula.values.encoding import shorten
from tremula.values.units import Duration, format_duration

if TYPE_CHECKING:  # most programs consume nothing
    from tremula.groups.cursor import Verdict
    from tremula.groups.failures import Failure

EFFECTS_BYTES_MAX: Final = 1024 * 1024
"""Per event, because effects share one request with the acks of other events."""

Effect = effects.Effect | Sequence[Any]
"""An effect of `tremula`, or a raw `[operation, [argument, ...]]`."""


class DeliveryOwner(Protocol):
    """The intake that made a delivery."""

    def is_valid(self, delivery: Delivery) -> bool:
        """Return whether this consumer still owns the delivery."""

    def settle(self, delivery: Delivery, verdict: Verdict | None, waiter: Waiter | None) -> None:
        """Complete or dead-letter the delivery. Raises Fenced."""

    def redeliver(
        self, delivery: Delivery, delay_ms: int | None, error: str | None, waiter: Waiter
    ) -> None:
        """Request a redelivery. Raises Fenced."""

    async def extend(self, delivery: Delivery, lease_ms: int | None) -> None:
        """Extend the lease. Raises Fenced."""


CLOSED: Final = "the consumer was closed"


class Waiter:
    """Lets a task wait until the settlement of an event is committed."""

    __slots__ = ("_error", "_event", "is_certain")

    def __init__(self) -> None:
        self.is_certain = True  # until it was sent with an unknown outcome
        self._event = trio.Event()
        self._error: TremulaError | None = None

    def resolve(self, error: TremulaError | None) -> None:
        """Report success, or the error."""
        if isinstance(error, DefiniteError) and not self.is_certain:
            error = RetryRefused(error.code, error.message())
        self._error = error
        self._event.set()

    async def wait(self) -> None:
        """Wait for `resolve`, and raise its error."""
        HAS_WRITTEN.set(True)
        await self._event.wait()
        if self._error is not None:
            raise self._error


class Delivery:
    """An event with its delivery details. Settle it once."""

    __slots__ = (
        "attempt", "event", "failures", "holder", "is_settled", "origin", "partition", "redrives",
        "replayed", "revision", "token",
    )  # fmt: skip

    def __init__(
        self,
        event: Event,
        attempt: int,
        partition: int,
        token: int,
        holder: DeliveryOwner,
        origin: object,
    ) -> None:
        self.event = event  # the event to process
        self.revision = event.revision  # its position in the group; a replay has its own
        self.replayed = False  # delivered again by a replay or a redrive
        self.redrives = 0  # how often it was redriven
        self.attempt = attempt  # 1 for the first delivery, as far as is known
        self.partition = partition  # 0 in a competing group
        self.token = token  # the fencing token under which it was delivered
        self.holder = holder
        self.origin = origin  # private to the holder
        self.is_settled = False
        self.failures: tuple[Failure, ...] = ()  # earlier nacks, in a partitioned group

    def __repr__(self) -> str:
        return f"Delivery({self.revision}, {self.event.topic!r}, attempt={self.attempt})"

    def again(self) -> Delivery:
        """Return the delivery for the next attempt."""
        next_one = Delivery(
            self.event, self.attempt + 1, self.partition, self.token, self.holder, self.origin
        )
        next_one.revision = self.revision
        next_one.replayed = self.replayed
        next_one.redrives = self.redrives
        next_one.failures = self.failures
        return next_one

    def stand_for(self, original: Event, redrives: int) -> None:
        """Mark this delivery as a replay or redrive of `original`."""
        self.event = original
        self.replayed = True
        self.redrives = redrives

    @property
    def is_valid(self) -> bool:
        """False once the delivery is settled or lost. Work done after that may be repeated."""
        return not self.is_settled and self.holder.is_valid(self)

    async def ack(self, effects: Iterable[Effect] = ()) -> None:
        """Acknowledge the event, and apply `effects` atomically with the ack, exactly once.

        Raises Fenced if this consumer no longer owns the event. Raises Rejected if the effects were
        rejected: none is applied, and the event becomes a dead letter with the reason.
        """
        waiter = Waiter()
        self.holder.settle(self, verdict_of(effects), waiter)
        await waiter.wait()

    def ack_nowait(self, effects: Iterable[Effect] = ()) -> None:
        """Acknowledge the event without waiting. `Consumer.flush` waits for the commit."""
        self.holder.settle(self, verdict_of(effects) if effects else None, None)

    async def nack(self, delay: Duration | None = None, error: str | None = None) -> None:
        """Request a redelivery after `delay`, such as "10s", or after the group's backoff."""
        delay_ms = delay_in_ms("delay", delay)
        if delay_ms is not None and delay_ms > REDELIVERY_DELAY_MS_MAX:
            most = format_duration(REDELIVERY_DELAY_MS_MAX)
            raise Malformed(f"delay: expected at most {most}, got {delay!r}")
        text = None if error is None else _error_text(error)
        waiter = Waiter()
        self.holder.redeliver(self, delay_ms, text, waiter)
        await waiter.wait()

    async def dead_letter(self, error: str) -> None:
        """Move the event to the group's dead letters. It is not delivered again."""
        from tremula.groups.cursor import Verdict

        verdict = Verdict(attempts=self.attempt, error=_error_text(error))
        waiter = Waiter()
        self.holder.settle(self, verdict, waiter)
        await waiter.wait()

    async def extend(self, lease: Duration | None = None) -> None:
        """Extend the lease beyond the group's default.

        The consumer renews leases automatically; this requests a longer one. It does nothing
        in a partitioned group, which has no leases.
        """
        lease_ms = in_ms("lease", lease)
        if lease_ms is not None and not LEASE_MS_MIN <= lease_ms <= LEASE_MS_MAX:
            least, most = map(format_duration, (LEASE_MS_MIN, LEASE_MS_MAX))
            raise Malformed(f"lease: expected {least} to {most}, got {lease!r}")
        await self.holder.extend(self, lease_ms)


def verdict_of(given: Iterable[Effect]) -> Verdict | None:
    """Return the verdict for an ack with effects, or None without any.

    Effects that cannot be sent raise here, before anything is settled.
    """
    try:
        operations = [[name, list(arguments)] for name, arguments in effects.as_list(given)]
        size = len(msgpack.packb(operations)) if operations else 0
    except (TypeError, ValueError, OverflowError) as error:
        raise Malformed(f"an effect is [operation, [argument, ...]]: {error}") from None
    if not operations:
        return None
    if len(operations) > EFFECT_OPERATIONS_MAX:
        raise LimitExceeded("effect_operations_max", len(operations), EFFECT_OPERATIONS_MAX)
    if size > EFFECTS_BYTES_MAX:
        raise LimitExceeded("effects_bytes_max", size, EFFECTS_BYTES_MAX)
    from tremula.groups.cursor import Verdict

    return Verdict(operations, size)


def _error_text(error: object) -> str:
    """Shorten an error for storage. Lone surrogates, as in file names, cannot be sent."""
    if not isinstance(error, str):
        raise Malformed(f"error: expected a string, got {error!r}")
    return shorten(error, ERROR_BYTES_MAX)
