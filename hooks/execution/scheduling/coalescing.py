"""Start times for debounce and throttle, which handle only the newest event of each key.

- `debounce_ms`: an event starts once its key has been idle for this long, or at the latest
  `debounce_ms_max` after the first event that it replaced.
- `throttle_ms`: an event starts immediately, unless the previous event of its key started less than
  this long ago.

When a newer event of the same key is read, an event that has not started is finished without being
handled (see `HandlerWork`). Times are local to this node, so a partition's new owner restarts the
wait.
"""

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import Item
from hooks.execution.scheduling.rates import RecentKeys

DEBOUNCE_FACTOR = 10  # without debounce_ms_max, the maximum wait is this times debounce_ms


def debounced_until_ms(item: Item, definition: HandlerDefinition) -> int | None:
    """Return when an event's debounce ends, or None if its arrival time was not recorded."""
    if item.arrived_ms is None or item.first_ms is None:
        return None
    longest_ms = definition.debounce_ms_max or DEBOUNCE_FACTOR * definition.debounce_ms
    return min(item.arrived_ms + definition.debounce_ms, item.first_ms + longest_ms)


class Throttle:
    """Tracks when the last event of each key started.

    A key may start early once if it was evicted from the full table, or if its partition moved here
    from another node.
    """

    def __init__(self, keys_max: int) -> None:
        self._started_ms = RecentKeys(keys_max)

    def until_ms(self, key: str, throttle_ms: int) -> int | None:
        """Return when the key may start next, or None if no earlier start is known."""
        started_ms = self._started_ms.get(key)
        return None if started_ms is None else started_ms + throttle_ms

    def start(self, key: str, now_ms: int, throttle_ms: int) -> None:
        """Record that the first attempt for an event of this key starts."""
        self._started_ms.put(key, now_ms, now_ms - throttle_ms)
