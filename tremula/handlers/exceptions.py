"""The exceptions with which a handler ends an attempt."""

from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.values.units import Duration, format_duration, in_ms


class GiveUp(Exception):
    """Raise this in a handler to fail the event without retries. `on_failure` then applies."""


class Refused(GiveUp):
    """`GiveUp` for webhooks and workflows, without a traceback: it would show only our code."""

    def __init__(self, reason: str, response: str = "") -> None:
        super().__init__(reason)
        self.response = response  # the part of the receiver's response that `reason` quotes


class Veto(GiveUp):
    """Raise this in a veto rule's function to refuse the request. The client gets the message."""


class TryAgain(Exception):
    """Raised by built-in handlers to fail an attempt and delay the next by at least
    `retry_after_ms`.

    `hold_handler_ms` pauses the whole handler; 0 means for its circuit breaker's usual time.
    """

    def __init__(
        self, reason: str, retry_after_ms: int | None = None, hold_handler_ms: int | None = None
    ) -> None:
        super().__init__(reason)
        self.retry_after_ms = retry_after_ms
        self.hold_handler_ms = hold_handler_ms


class Snooze(Exception):
    """Raise this in a job to run it again after a delay like "10m". The attempt does not count."""

    def __init__(self, delay: Duration | None = None, *, delay_ms: int | None = None) -> None:
        found = in_ms("delay", delay, delay_ms) or 0
        if not (isinstance(found, int) and 0 <= found <= REDELIVERY_DELAY_MS_MAX):
            raise ValueError(f"delay: up to {REDELIVERY_DELAY_MS_MAX} ms, got {found!r}")
        super().__init__(f"not for {format_duration(found)}")
        self.delay_ms: int = found  # the time until the job runs again

    def __reduce__(self) -> tuple[object, ...]:
        """Support `copy` and process pools. The default would pass the message as the delay."""
        return type(self).__new__, (type(self), *self.args), vars(self)


class Stopped(BaseException):
    """Raised inside a sync job function that must stop. Clean up, and let it propagate."""
