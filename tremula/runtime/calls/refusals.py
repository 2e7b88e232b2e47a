"""Keep a hook from running again for an event that it was refused for.

A hook on keys, or one with `on_failure="block"`, never gives up on an event, so its service keeps
starting attempts. The same code would meet the same hazard, and repeat its outside effects each
time. So the process that has the code remembers the refusal, and raises it without calling the
function. A deploy starts new processes, in which the event runs again.
"""

from collections import OrderedDict
from threading import Lock
from typing import Final, NamedTuple

from tremula.runtime.api.context import HookContext
from tremula.values.hazards import HazardError

_REFUSALS_MAX: Final = 100_000  # in one process; beyond that, the oldest events run again


class _Refusal(NamedTuple):
    function: object  # in a test, one process outlasts a deploy
    kind: str
    text: str


_refusals: Final = OrderedDict[tuple[object, ...], _Refusal]()
_lock: Final = Lock()


def remember(context: HookContext, error: HazardError) -> None:
    """Note that an attempt was refused."""
    with _lock:
        _refusals[_events_of(context)] = _Refusal(context.usage.function, error.kind, str(error))
        if len(_refusals) > _REFUSALS_MAX:
            _refusals.popitem(last=False)


def raise_again(context: HookContext) -> None:
    """Raise the refusal of an earlier attempt at the same events, if there was one. Hot path."""
    if not _refusals:
        return
    with _lock:
        if context.attempt == 1:  # as after a seek
            _refusals.pop(_events_of(context), None)
        refusal = _refusals.get(_events_of(context))
    if refusal is not None and refusal.function is context.usage.function:
        raise HazardError(refusal.text, refusal.kind)


def _events_of(context: HookContext) -> tuple[object, ...]:
    return context.cluster_id, context.handler, *(each.revision for each in context.deliveries)
