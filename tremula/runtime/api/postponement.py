"""Postpone the work whose put would lose or misplace unknown fields (docs/adr/0100).

Newer code has stored those fields, and will handle the same work correctly. So the attempt neither
fails nor commits: its event, job or step runs again later, like one that is snoozed.
"""

from typing import Final

from tremula.runtime.tasks.callables import errors_in
from tremula.values import hazards
from tremula.values.hazards import Hazard

# The code before the put runs again each time, but a deploy should not wait long for its work.
_FIRST_DELAY_S: Final = 1
_LONGEST_DELAY_S: Final = 30
_FORGOTTEN_AFTER_S: Final = 10 * _LONGEST_DELAY_S
_FUNCTIONS_MAX: Final = 1_024
_WAITS: Final = (
    ". Nothing is written, and the work waits until that is settled or newer code runs it"
)

_periods: Final[dict[object, tuple[float, float]]] = {}
"""When each function was postponed first and last. Nothing else counts these attempts."""


class PutPostponed(BaseException):
    """Ends an attempt. It is no `Exception`, so that no handler takes it for a failure."""

    def __init__(self, hazard: Hazard) -> None:
        super().__init__(hazard)
        self.hazard = hazard

    def __str__(self) -> str:
        return self.hazard.text


def is_stop(error: BaseException | None) -> bool:
    """Return whether an exception stops an attempt from outside, as a cancellation does."""
    own = Exception | SystemExit | PutPostponed
    return error is not None and not all(isinstance(each, own) for each in errors_in(error))


def report(postponed: PutPostponed, now: float) -> int:
    """Report the hazard of the running function, and return its delay in ms, which doubles."""
    hazard = postponed.hazard
    hazards.report(hazard.kind, hazard.message + _WAITS, detail=hazard.detail, only_warns=True)
    context = hazards.CURRENT_CONTEXT.get()
    function = context and (context.cluster_id, context.handler)
    first, last = _periods.get(function, (now, now))
    if not last <= now <= last + _FORGOTTEN_AFTER_S:
        first = now
    if len(_periods) >= _FUNCTIONS_MAX:
        _periods.clear()
    _periods[function] = first, now
    return round(1000 * min(_FIRST_DELAY_S + now - first, _LONGEST_DELAY_S))
