"""Read the events again whose payloads did not fit into their handler's buffer."""

from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from tremula.events.addressing import ADDRESSED
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery


class PayloadReader:
    """Reads single events. A batch or a series needs many neighbours, which then share a read."""

    def __init__(self, port: ClusterPort, limits: HookLimits) -> None:
        self._port = port
        self._limits = limits
        self._slice: dict[int, Event] = {}

    def clear(self) -> None:
        """Forget the last read. Each turn of the service calls this."""
        self._slice = {}

    def read(self, revision: int, unloaded: Delivery | None) -> Delivery | None:
        """Return the delivery at a revision, or None if retention has removed it."""
        event = self._read_event(revision)
        if event is None:
            return None
        if event.topic in ADDRESSED:
            if unloaded and unloaded.event._replace(data=event.data) == event:
                return unloaded._replace(event=event)  # it is not the addressee, so it gets this
            return to_redelivery(event, self._read_event)
        return to_delivery(event)

    def _read_event(self, revision: int) -> Event | None:
        if revision not in self._slice:
            count = min(1 + 2 * len(self._slice), self._limits.read_events_max)
            found = self._port.read_events(revision, count, self._limits.read_bytes_max)
            self._slice = {each.revision: each for each in found}
        return self._slice.get(revision)
