"""The operations, statuses and errors of calls and timers (docs/adr/0098)."""

from typing import Final

from tremula.errors import Rejected
from tremula.values.rejection import Rejection

SINCE: Final = 14  # entry version
FINISH_CALL: Final = "call.finish"
SET_TIMER: Final = "timer.set"
CANCEL_TIMER: Final = "timer.cancel"
FINISH_TIMER: Final = "timer.finish"
HOOK_EFFECTS: Final = (FINISH_CALL, SET_TIMER, CANCEL_TIMER, FINISH_TIMER)
"""The effects that only hooks have. They concern only the hook itself, and so need no grant."""
OBSOLETE: Final = Rejection(
    "obsolete", "the call has ended, or the timer was replaced or cancelled"
)
STUCK_TIMER_STATES: Final = {
    "dead_letter": "it has failed, and is a dead letter",
    "no_function": "a deploy has removed its function",
    "missed": "its handler was moved past its event, or retention has removed that",
}
"""The states of a timer that cannot run, with their reasons."""
MISSED_CANCEL: Final = (
    'cancel_timer("{name}") did nothing, because that timer belongs to the handler "{other}": put'
    " the functions that set and cancel a timer into one HookGroup"
)

# The statuses of a call that has ended:
RETURNED: Final = "returned"
DECLINED: Final = "declined"
INVALID_PAYLOAD: Final = "invalid_payload"
FAILED: Final = "call_failed"
EXPIRED: Final = "call_expired"
STATUSES: Final = (RETURNED, DECLINED, INVALID_PAYLOAD, FAILED, EXPIRED)
EXPIRED_WITH_KEY_TEXT: Final = (
    b"the hook had no result in time, and this request has changed nothing; another request with"
    b" its idempotency key can still run the hook"
)
"""It is replicated, so a change needs an entry version."""


class CallFailed(Rejected):
    """A called hook has failed, and this request has changed nothing.

    Another request with the same `idempotency_key` can still run the hook.
    The `code` is "invalid_payload" if the payload does not fit the function, else "call_failed".
    """


class CallExpired(Rejected):
    """A call had no result within its timeout. This request has changed nothing, and never will.

    Another request with the same `idempotency_key` can still run the hook.
    """
