"""Every event that any node has applied in a run, including those that retention removed later."""

from collections.abc import Callable

from pubsub.log import Batch
from tremula.events.event import Event


class Archive:
    """The event with revision n is `events[n - 1]`.

    Repeated applications are ignored here; the nodes' logs are compared at the end of the run.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.events: list[Event] = []
        self.seen_s: list[float] = []  # when a node first applied each event
        self.commands: dict[int, tuple[int, bytes]] = {}  # (term, command) by log index
        self.results: dict[int, list[object]] = {}  # of the operations of each
        self.applied_s: dict[int, float] = {}  # when a node first applied each, on trio's clock
        self._now = now

    def record(self, batch: Batch) -> None:
        """Record the events of an entry that a node has applied."""
        first_revision, count = batch.first_revision, batch.count
        if first_revision == len(self.events) + 1:
            self.events += batch.events(first_revision, count)
            self.seen_s += [self._now()] * count
