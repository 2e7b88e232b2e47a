"""Convert the exception of a hook or a job to an outcome.

An outcome says how an attempt has ended. `failure_of` builds a `Failed` with the text to store, and
with what the exception asks for: `GiveUp`, `Veto` and `HazardError` prevent retries, while `Retry`
and `TryAgain` may set the delay. `NotRun` means that the function has returned its work, such as a
generator, instead of doing it.
"""

import sys
from collections.abc import Callable
from dataclasses import replace
from math import ceil
from typing import Final

from tremula.limits.events import ERROR_BYTES_MAX, REDELIVERY_DELAY_MS_MAX
from tremula.runtime.api.exceptions import GiveUp, Refused, TryAgain, Veto, retry_delay_ms
from tremula.runtime.calls.outcomes import Failed
from tremula.runtime.calls.tracebacks import error_line, full_traceback
from tremula.runtime.tasks.callables import NotRun, errors_in
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.values.encoding import keep_tail
from tremula.values.hazards import refusal_behind

_ERRORS_SHOWN: Final = 5  # per exception group
_NO_DEBUGGER: Final = (
    "BdbQuit: the debugger has quit, or has no terminal. To debug a function, run it in your own"
    " program, with client.hook_worker or client.work"
)


def failure_of(
    error: BaseException, describe: Callable[[BaseException], str] = error_line
) -> Failed:
    """Return a failure that names each error. It is final if a retry cannot help."""
    if refusal := refusal_behind(error):
        return Failed(
            # Without its location, since a veto's caller sees it.
            keep_tail(f"HazardError: {refusal}", ERROR_BYTES_MAX),
            final=True,
            traceback=full_traceback(error),
            cause=error,
        )
    errors = list(errors_in(error))
    first = errors[0]
    if isinstance(first, TryAgain | Veto | NotRun):
        texts = [str(first)]
    else:
        texts = [_own_message(each) or describe(each) for each in errors[:_ERRORS_SHOWN]]
    failed = Failed(
        keep_tail("; ".join(texts), ERROR_BYTES_MAX),
        final=isinstance(first, Veto | WrongLoop)
        or all(isinstance(each, GiveUp) for each in errors),
        retry_in_ms=retry_delay_ms(error),
        did_not_run=isinstance(first, NotRun),
        quoted=first.response if isinstance(first, Refused) else "",
        traceback="" if isinstance(first, GiveUp | TryAgain | NotRun) else full_traceback(error),
        cause=error,
    )
    if isinstance(first, TryAgain):
        return replace(
            failed,
            retry_after_ms=_rounded_up(first.retry_after_ms),
            hold_handler_ms=_rounded_up(first.hold_handler_ms),
        )
    return failed


def _rounded_up(delay_ms: float | None) -> int | None:
    """Round a delay up to an integer, which is what an outcome can carry."""
    return ceil(min(REDELIVERY_DELAY_MS_MAX, delay_ms)) if isinstance(delay_ms, float) else delay_ms


def _own_message(error: BaseException) -> str:
    if "bdb" in sys.modules and isinstance(error, sys.modules["bdb"].BdbQuit):
        return _NO_DEBUGGER
    return str(error) if isinstance(error, GiveUp) else ""
