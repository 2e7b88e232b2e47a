"""Report separate hooks that share stored keys, and so probably expect to share an order.

Each hook gets the events of a key in order, but separate hooks do not wait for each other. Suppose
that one hook writes "orders/7" when the order is placed, and another reads it when the order is
paid. The second may run first, and find nothing.

Two kinds of key are involved: the *event's key* orders events, and a *stored key* is one that a
hook reads or writes. For each pair of them, `OrderWatch` remembers the last event of each hook. It
reports a hazard if another hook has already handled a later event, and one of the two has read what
the other writes.
"""

import threading
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final

from tremula.effects import Effect
from tremula.runtime.api import store
from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.values import read_sets
from tremula.values.hazards import Hazard

KEYS_MAX: Final = 4096  # the pairs of an event's key and a stored key that it remembers
_WRITES: Final = ("put", "delete", "increment")

_Uses = dict[tuple[str, bool], int]
"""The revision of the last event, by handler and by whether that wrote or read."""


class OrderWatch:
    """Sees the attempts of one process."""

    def __init__(self) -> None:
        self._uses = OrderedDict[tuple[str, str], _Uses]()
        self._lock = threading.Lock()

    def note(self, context: HookContext, outcome: Outcome | None) -> None:
        """Record what an attempt has read and written, unless it will run again. Hot path."""
        effects = outcome.effects if isinstance(outcome, Succeeded) else ()
        if not effects and context.usage.store is None:
            return
        if not (isinstance(outcome, Succeeded) or (isinstance(outcome, Failed) and outcome.final)):
            return
        delivery = context.delivery
        if context.is_batch or delivery.is_job or delivery.replayed or delivery.is_change:
            return
        key = delivery.event.key
        if key is None:
            return
        reads = _reads(context, effects)
        revision = delivery.revision
        with self._lock:
            for read in reads:
                self._record(context, key, read[0], revision, is_write=False)
            for effect in effects:
                if effect.name in _WRITES and effect.arguments:
                    self._record(context, key, effect.arguments[0], revision, is_write=True)

    def _record(
        self, context: HookContext, key: str, stored_key: object, revision: int, *, is_write: bool
    ) -> None:
        if not isinstance(stored_key, str):
            return
        keys = key, stored_key
        uses = self._uses.get(keys)
        if uses is None:
            uses = self._uses[keys] = {}
            if len(self._uses) > KEYS_MAX:
                self._uses.popitem(last=False)
        for (other, was_write), later in uses.items():
            if later > revision and was_write != is_write and other != context.handler:
                _report(context, other, later)
        uses[context.handler, is_write] = revision


def _report(context: HookContext, other: str, later: int) -> None:
    """Only warn, even under `strict`: the later event has run, so a failure repairs nothing."""
    message = (
        f'the hooks "{other}" and "{context.handler}" read and wrote the same stored key'
        f" out of order: event {later} ran before event {context.delivery.revision} of the"
        " same key. Separate hooks are independent; a HookGroup keeps them in one order"
    )
    context._report_hazard(Hazard("unordered_hooks", message))


def _reads(context: HookContext, effects: Sequence[Effect]) -> Any:
    """Return what the attempt has read through its store, as [key, fingerprint] pairs."""
    if context.usage.store is None:
        return ()
    # A transaction's first effect has these pairs as its first argument. Using them saves hashing
    # the values again.
    if effects and effects[0].name == read_sets.CHECK:
        return effects[0].arguments[0]
    return store.reads_of(context.usage.store)
