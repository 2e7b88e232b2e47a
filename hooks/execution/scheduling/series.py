"""Choose the events of a *series*: attempts that a runner gets together, and runs one by one.

For a quick handler, the round trip to its process costs more than the call. A series shares one
round trip and one slot, but each event has its own attempt, timeout and outcome. The runner ends a
series at its first failure, and *cuts* one that takes too long. The events that have not started
then return to their queues. This module does no I/O.

`Pace` estimates from recent durations how many attempts fit into a series. `gather` then picks that
many events from the queues of the keys that are ready to run.
"""

from itertools import islice, zip_longest
from typing import Final

from hooks.attempts import spans
from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.scheduling.scheduler import Scheduler
from tremula.runtime.calls.series import SERIES_BYTES_MAX, SERIES_MS_MAX

SERIES_EVENTS_MAX: Final = 64
_PLANNED_US: Final = 1000 * SERIES_MS_MAX // 3  # leaves time for other threads and processes
SAMPLES: Final = 32  # the number of attempts that the average mostly depends on


class Pace:
    """The moving average of a handler's durations. It starts high, so a new one gets no series."""

    def __init__(self) -> None:
        self._mean_us = 2.0 * _PLANNED_US

    def record(self, took_us: int) -> None:
        """Add the duration of a successful attempt. Hot path."""
        if took_us > _PLANNED_US:  # limit the weight of an attempt that only waited for the CPU
            took_us = _PLANNED_US
        self._mean_us += (took_us - self._mean_us) / SAMPLES

    @property
    def series_length(self) -> int:
        """How many attempts are expected to end well before a series is cut."""
        return min(SERIES_EVENTS_MAX, int(_PLANNED_US / max(self._mean_us, 1)))


def gather(head: Item, scheduler: Scheduler, count_max: int) -> list[Item]:
    """Return the events that follow `head` in its series, marked as running. Hot path.

    All suitable events of one key are taken before the next key, because other keys could also run
    in parallel.
    """
    by_key: list[list[Item]] = []
    events_left, bytes_left = count_max + 1, SERIES_BYTES_MAX
    key: KeyQueue | None = head.queue
    while key is not None:
        taken = []
        for item in islice(key.events, events_left):
            bytes_left -= item.size_bytes
            if bytes_left < 0 or not _fits_series(item):
                break
            if item is not head:
                if item.guard is not None and scheduler.is_useless(item):
                    break
                if item.reload is not None and not item.load():
                    break
                scheduler.run(item)
            taken.append(item)
        if not taken:
            break
        by_key.append(taken)
        events_left -= len(taken)
        key = scheduler.next_in_series(head.queue)
    # The keys take turns, because a runner must report its progress before a key repeats.
    return [item for turn in zip_longest(*by_key) for item in turn if item is not None][1:]


def _fits_series(item: Item) -> bool:
    """Return whether an attempt needs nothing but its event and its fencing token."""
    assert item.delivery is not None
    traceparent = item.delivery.event.traceparent
    if traceparent is not None and not spans.is_passed_on(traceparent):
        return False
    is_special = item.coalesced or item.retry or item.is_suspect or (item.conflict and item.defers)
    return item.attempt == 1 and item.failure is None and not is_special
