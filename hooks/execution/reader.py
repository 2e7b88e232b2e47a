"""Track the partitions that this node owns, and route their events to the handlers.

The node's log is read once for all handlers, and each event goes to those that match it.
"""

from collections.abc import Sequence
from functools import partial

from hooks.delivery import TRIGGER_TOPIC, Delivery, to_delivery, to_redelivery
from hooks.execution.filters import Filters
from hooks.execution.lane import Lane
from hooks.execution.partition import Item
from hooks.execution.work import HandlerWork
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from hooks.routing import is_published
from pubsub import groups, history
from pubsub.consumer_groups.addressing import ADDRESSED, recipient
from pubsub.events import Event
from pubsub.groups import Assignment
from pubsub.log import has_gap
from pubsub.retention import compacted


class EventReader:
    """Offers the events of the log to the handlers of one node."""

    def __init__(self, port: ClusterPort, limits: HookLimits, filters: Filters) -> None:
        self._filters = filters
        self._port = port
        self._limits = limits
        self._works: Sequence[HandlerWork] = ()
        self._publish_topics: Sequence[str] = ()
        self._routes: dict[tuple[str, bool], list[HandlerWork]] = {}
        self._lost_to: dict[str, int] = {}  # handler -> the revision up to which loss was logged
        self._assignments_version = -1
        self.is_stale = False  # a lane changed, so reapply the assignments even if they did not

    def apply_assignments(self, member: str, lanes: Sequence[Lane]) -> list[Item]:
        """Apply the member's assignments. Return the events whose attempts must be stopped."""
        connection = self._port.connection
        version = groups.assignments_version(connection)
        if version == self._assignments_version and not self.is_stale:
            return []
        self._assignments_version, self.is_stale = version, False
        owned: dict[str, list[Assignment]] = {}
        is_paused = history.is_paused(connection)
        for each in groups.assignments(connection, member):
            owned.setdefault(each.group, []).append(each._replace(paused=each.paused or is_paused))
        lost: list[Item] = []
        for lane in lanes:
            group = lane.placement.group
            completed = partial(groups.completions, connection, group)
            lost += lane.work.assign(lane.owned(owned.get(group, ())), completed)
        return lost

    def route_to(self, works: Sequence[HandlerWork], publish_topics: Sequence[str]) -> None:
        """Set the handlers, in start order, and the topics that are published to them."""
        self._works = works
        self._publish_topics = publish_topics
        self._routes.clear()

    def read_slice(self) -> bool:
        """Read one slice of the log for all handlers with capacity. Return whether to read on."""
        for work in self._works:
            work.unpark()
        revision = self._port.revision
        waiting = self._filters.waiting
        readers = [w for w in self._works if w.can_read(revision, w.definition.name in waiting)]
        if not readers:
            return False
        position = min(work.position for work in readers)
        limits = self._limits
        found = self._port.read_events(position + 1, limits.read_events_max, limits.read_bytes_max)
        time = self._filters.time_slice
        for count, event in enumerate(found, 1):
            self._route(event)
            if time.left_s <= 0:
                found = found[:count]
                break
        if has_gap(found, position + 1):
            self._report_lost(readers, found)
        for work in readers:
            work.advance(found[-1].revision if found else position)
        return bool(found)

    def _route(self, event: Event) -> None:
        """Offer an event to the handlers of its topic. Hot path."""
        delivery: Delivery | None = None
        topic, triggered = event.topic, False
        if topic in ADDRESSED:
            self._route_redelivery(event)
            return
        if topic == TRIGGER_TOPIC:
            delivery = to_delivery(event)
            topic, triggered = delivery.topic, True
        route = self._route_of(topic, triggered)
        if route:
            delivery = delivery or Delivery(event, topic, False)
            for work in route:
                work.offer(delivery)

    def _route_redelivery(self, notice: Event) -> None:
        """Offer a redelivered event to the handler whose group `notice` names.

        Other handlers receive `notice` itself as an ordinary event.
        """
        group = recipient(notice)
        readers = self._route_of(notice.topic, False)
        for work in self._works:
            if work.definition.group_of(self._port.node) == group:
                delivery = to_redelivery(notice, self._read_event)
                if delivery is None:
                    self._port.log.warning("an event to replay is gone", revision=notice.data[1])
                else:
                    work.offer(delivery)
            elif work in readers:
                work.offer(Delivery(notice, notice.topic, False))

    def _read_event(self, revision: int) -> Event | None:
        found = self._port.read_events(revision, 1, 1)
        return found[0] if found and found[0].revision == revision else None

    def _report_lost(self, readers: Sequence[HandlerWork], found: Sequence[Event]) -> None:
        """Report events that retention deleted before the handlers read them.

        This happens if their groups are not protected, or if the log's overall cap overrode that.
        """
        for work in readers:
            first, last = work.position + 1, found[-1].revision
            lost = compacted(self._port.connection, work.definition.pattern.text, first)
            revisions = history.count_revisions(
                history.ancestors_of(self._port.cluster_id), first, last
            )
            missing = revisions - sum(event.revision >= first for event in found)
            if lost is None or missing <= 0:
                continue
            work.metrics.compacted += missing
            name = work.definition.name
            if lost.first_revision > self._lost_to.get(name, 0):
                self._lost_to[name] = lost.first_revision
                self._port.log.error(
                    "retention removed events that a handler had not read",
                    handler=name,
                    from_revision=first,
                    first_revision=lost.first_revision,
                )

    def _route_of(self, topic: str, triggered: bool) -> list[HandlerWork]:
        """Return the handlers whose pattern matches a topic. Hot path."""
        route = self._routes.get((topic, triggered))
        if route is not None:
            return route
        route = []
        if triggered or is_published(topic, self._publish_topics):  # triggers bypass the setting
            route = [work for work in self._works if work.definition.matches(topic)]
        if len(self._routes) >= self._limits.topics_cached_max:
            self._routes.clear()
        self._routes[topic, triggered] = route
        return route
