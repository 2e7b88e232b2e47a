"""The exceptions with which a handler ends an attempt."""

from typing import Any

from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.values.units import Duration, delay_in_ms, format_duration


class GiveUp(Exception):
    """Raise this in a handler to fail the event without retries. `on_failure` then applies."""


class Refused(GiveUp):
    """`GiveUp` for webhooks and workflows, without a traceback: it would show only our code."""

    is_invalid_payload = False  # the payload does not fit the parameter of a hook

    def __init__(
        self, reason: str, response: str = "", original: BaseException | None = None
    ) -> None:
        super().__init__(reason)
        self.response = response  # the part of the receiver's response that `reason` quotes
        self.original = original  # the user's exception behind it, which middleware gets


class Decline(GiveUp):
    """Raise this in a hook to refuse a call. Its writes are discarded, and `call` raises it too.

    Without a caller, it acts as `GiveUp`.
    """

    def __init__(self, reason: str, details: Any = None) -> None:
        super().__init__(reason)
        self.reason: str = reason  # the message for the caller
        self.details: Any = details  # further data for the caller, which is sent as JSON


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
    """Raise this in a job or hook to run it again after a delay like "10m".

    The attempt does not count. In a hook, later events of the same key wait.
    """

    def __init__(self, delay: Duration | None = None) -> None:
        found = _checked_delay_ms(delay) or 0
        super().__init__(f"not for {format_duration(found)}")
        self.delay_ms: int = found  # the time until the job runs again

    def __reduce__(self) -> tuple[object, ...]:
        """Support `copy` and process pools. The default would pass the message as the delay."""
        return type(self).__new__, (type(self), *self.args), vars(self)


class Retry(Exception):
    """Raise this in a job, step or hook to fail the attempt, and retry after a delay like "1m".

    The attempt counts, and `retry_on` does not apply. Without a delay, the usual backoff does.
    """

    def __init__(self, delay: Duration | None = None) -> None:
        super().__init__()
        self.delay_ms: int | None = _checked_delay_ms(delay)  # until the next attempt

    def __str__(self) -> str:
        """Name the cause, because a stored error has only the outermost exception."""
        cause = self.__cause__ if self.__suppress_context__ else self.__context__
        if cause is None:
            return "the function asked for another attempt"
        return f"{type(cause).__name__}: {cause}"


class Stopped(BaseException):
    """Raised inside a sync function that must stop. Clean up in `finally`, and let it propagate."""


def retry_delay_ms(error: BaseException) -> int | None:
    """Return the delay that a `Retry` asks for, or the longest one in an exception group."""
    if isinstance(error, BaseExceptionGroup):
        delays = map(retry_delay_ms, error.exceptions)
        return max((each for each in delays if each is not None), default=None)
    return error.delay_ms if isinstance(error, Retry) else None


def _checked_delay_ms(delay: Duration | None) -> int | None:
    found = delay_in_ms("delay", delay)
    if found is not None and found > REDELIVERY_DELAY_MS_MAX:
        raise ValueError(f"delay: up to {REDELIVERY_DELAY_MS_MAX} ms, got {found!r}")
    return found
