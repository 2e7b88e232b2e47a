"""What the caller of a view may see."""

from collections.abc import Iterable
from contextlib import suppress

import apsw

from cluster.core.access.event_permissions import needs_for_event
from cluster.core.access.rules import Grants
from cluster.core.machine.access.grants import Need, first_missing
from cluster.features.handlers.permissions import own_handlers
from hooks.configuration.definition import HandlerDefinition
from hooks.replicated import registrations
from tremula.events import sources
from tremula.events.event import JOB_SUBMITTED, SYSTEM_TOPICS, Event, JobData

SUBMITTED = SYSTEM_TOPICS[JOB_SUBMITTED]


class Viewer:
    """A caller's grants, applied to one snapshot of the state."""

    def __init__(self, state: apsw.Connection, grants: Grants | None) -> None:
        self._state = state
        self._grants = grants
        self.is_observer = self.allows(Need("observe"))
        self._own = set() if self.is_observer else set(own_handlers(grants or (), state))

    def allows(self, *needs: Need) -> bool:
        return self._grants is None or first_missing(self._grants, needs) is None

    def may_read(self, event: Event) -> bool:
        """Check an event. For one that is addressed to a group, pass what it delivers."""
        if event.topic == SUBMITTED:
            return self.allows(Need("jobs.read", event.data[JobData.QUEUE]))
        return self._grants is None or self.allows(*needs_for_event(event))

    def sees_handler(self, name: str) -> bool:
        return self.is_observer or name in self._own

    def sees_queue(self, queue: str) -> bool:
        return self.is_observer or self.allows(Need("jobs.read", queue))

    def sees_source(self, source: str) -> bool:
        if source.startswith(sources.HOOK):
            return self.sees_handler(sources.name_in(source))
        return self.is_observer

    def definitions(self, names: Iterable[str]) -> dict[str, HandlerDefinition]:
        """Return the active definitions of those handlers that are visible and not removed."""
        found = {}
        for name, each in registrations.load(self._state, filter(self.sees_handler, names)).items():
            if not each.removed:
                with suppress(ValueError, TypeError, KeyError):  # registered by a newer release
                    found[name] = each.definition()
        return found
