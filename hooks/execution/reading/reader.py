"""Route the events of the log to the handlers of one node.

The log is read once for all handlers, in bounded *slices*. A *pass* reads one slice, from the
lowest position of the handlers that have free capacity. It offers each event to the *work* (the
in-flight events) of the handlers that match it.

A handler that has caught up is a *follower* (not in Raft's sense): it shares one position with all
others, and costs nothing until an event matches it.

Most events are routed by their topic. An *addressed* event, or *notice*, names one consumer group
instead: a replay, a redrive, a call, a timer, or a change for a hook on keys (`key_hooks.py`).
After a deploy has renamed or split a handler, such events also go to its *heirs*, the groups that
continue its group.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from hooks.configuration import hook_groups
from hooks.configuration.definition import HandlerDefinition, HandlerType, former_names, handler_of
from hooks.execution.events.guards import Guard, has_ended
from hooks.execution.reading.filters import Filters
from hooks.execution.reading.lookahead import Lookahead
from hooks.execution.reading.payloads import PayloadReader
from hooks.execution.work.handler_work import HandlerWork, SharedPosition
from hooks.execution.work.handover import note_missing
from hooks.execution.work.key_hooks import KeyFeed
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import callable_hooks, registrations
from hooks.routing import is_published
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.consumer_groups.losses import expected_from
from pubsub.group_state.heirs import heirs_of
from pubsub.log import has_gap, read_one
from pubsub.pattern_index import PatternIndex
from pubsub.read_pace import ReadPace
from pubsub.retention import compacted
from tremula.events import ancestry
from tremula.events.addressing import ADDRESSED, recipient
from tremula.events.event import Event, GroupData, ReplayData
from tremula.events.key_changes import KEY_CHANGED
from tremula.groups.assignment import partition_of
from tremula.limits.events import PARTITIONS_MAX
from tremula.runtime.api.delivery import TRIGGER_TOPIC, Delivery, to_delivery, to_redelivery

SKIPPED_MAX: Final = 32  # events that the write path examines itself
OFFERS_MAX: Final = 8_192  # pairs of an event and a handler that end a slice: about 30 ms
READERS_PER_READ: Final = 4
"""Each slice costs every reader a visit, and so many visits cost about as much as reading
`read_events_max` events. More readers therefore get a longer slice."""


class EventReader:
    """Offers the events of the log to the handlers of one node."""

    def __init__(self, port: ClusterPort, limits: HookLimits, filters: Filters) -> None:
        self.key_feeds: dict[HandlerWork, KeyFeed] = {}  # of the hooks on keys
        self.lookaheads: dict[HandlerWork, Lookahead] = {}  # of the handlers that are behind
        self._payloads = PayloadReader(port, limits)
        self._filters = filters
        self._port = port
        self._limits = limits
        self._works: dict[str, tuple[HandlerWork, list[str]]] = {}  # by name, with its patterns
        self._index: PatternIndex[HandlerWork] = PatternIndex()
        self._publish_topics: Sequence[str] = ()
        self._routes: dict[tuple[str, bool], list[HandlerWork]] = {}  # a cache of `_route_of`
        # The recipients of addressed events and of key changes, by group. Each slice clears both.
        self._addressed: dict[str, list[HandlerWork]] = {}
        self._fed: dict[str, list[KeyFeed]] = {}  # see `_offer_change`
        self._lost_to: dict[str, int] = {}  # handler -> the revision up to which loss was logged
        self._shared = SharedPosition()
        self._pace = ReadPace(port.revision)
        self._woken: list[HandlerWork] = []  # the followers that the current slice has matched

    @property
    def is_behind(self) -> bool:
        """Whether there are events that may match a follower."""
        return bool(self._shared.followers) and self._shared.revision < self._port.revision

    def add(self, work: HandlerWork) -> None:
        """Route events to a handler, by its current pattern and its former ones."""
        name = work.definition.name
        patterns = [work.definition.pattern.text, *(each.pattern for each in work.selection.former)]
        feed = self.key_feeds.get(work)
        self.remove(name)
        if work.definition.keys is not None:
            self.key_feeds[work] = feed or KeyFeed(self._port, work)
        else:
            work.buffer.reload = self._payloads.read
        self._works[name] = work, patterns
        for pattern in patterns:
            self._index.add(pattern, work)

    def remove(self, name: str) -> None:
        """Stop routing events to a handler."""
        if name in self._works:
            work, patterns = self._works.pop(name)
            self.key_feeds.pop(work, None)
            self.lookaheads.pop(work, None)
            for pattern in patterns:
                self._index.discard(pattern, work)
        self._routes.clear()

    def set_publish_topics(self, publish_topics: Sequence[str]) -> None:
        """Set the system topics that reach handlers."""
        self._publish_topics = publish_topics
        self._routes.clear()

    def follow(self, work: HandlerWork) -> None:
        """Read on behalf of a handler that has caught up, until an event matches it."""
        work.follow(self._shared, self._port.revision)

    def has_read_all(self, work: HandlerWork) -> bool:
        """Return whether another slice would have nothing for any partition of a handler."""
        is_at_end = work.position >= self._port.revision
        return is_at_end and all(
            each.reading or each.is_former for each in work.partitions.values()
        )

    def look_ahead(self, work: HandlerWork, now_ms: int) -> int | None:
        """Let calls pass the events that a handler has not read. Return when to call again."""
        if not _lets_calls_pass(work.definition):
            return None
        served = (each for each in work.partitions.values() if not each.is_quiet)
        if all(work.position_of(each) >= self._port.revision for each in served):
            self.lookaheads.pop(work, None)
            return None
        if work not in self.lookaheads:
            self.lookaheads[work] = Lookahead(
                self._port,
                work,
                is_addressee=lambda group: work in self._addressees(group),
                delivery_of=partial(self._delivery_for, work),
            )
        return self.lookaheads[work].poll(now_ms)

    def _delivery_for(self, work: HandlerWork, event: Event) -> Delivery | None:
        """Return what `_route` would offer to a handler, if anything."""
        if (group := recipient(event)) is not None and work in self._addressees(group):
            delivery = to_redelivery(event, partial(read_one, self._port.read_events))
            return delivery if delivery and self._takes(work, group, delivery.topic) else None
        delivery = to_delivery(event)
        return delivery if work in self._route_of(delivery.topic, delivery.triggered) else None

    def skip_unrelated(self) -> bool:
        """Move the followers past a few new events if none is routed to a handler, which is
        cheaper than a turn of the service. Return whether they have read everything. Hot path."""
        shared = self._shared
        if not shared.followers or not (count := self._port.revision - shared.revision):
            return True
        if count > SKIPPED_MAX:
            return False
        found = self._port.read_events(shared.revision + 1, count, self._limits.read_bytes_max)
        for event in found:
            topic = event.topic
            if topic in ADDRESSED or topic == TRIGGER_TOPIC or self._route_of(topic, False):
                return False
        if len(found) == count:
            shared.revision += count
        return len(found) == count

    def idle_readers(self, member: str) -> tuple[int, list[Idle]]:
        """Return how far the followers have read, and up to where events have matched each."""
        node, readers = self._port.node, []
        for work in self._shared.followers:
            group, pattern = work.definition.group_of(node), work.definition.pattern.text
            readers.append(Idle(group, pattern, member, work.matched_to))
        return self._shared.revision, readers

    def read_slice(
        self, works: Sequence[HandlerWork]
    ) -> tuple[list[HandlerWork], list[HandlerWork]]:
        """Read one slice of the log for the followers, and for those of `works` with capacity.

        Return which of `works` have read, and the followers that an event has matched.
        """
        for work in works:
            work.unpark()
        self._woken = []
        self._payloads.clear()
        self._addressed.clear()
        extra_events = self._pace.extra_events(self._port.revision)
        readers, last = self._read_pass(works, extra_events)
        if extra_events and last is not None and last.revision < self._port.revision:
            # The handlers of a busy topic may never catch up. A second pass without them keeps the
            # other handlers from waiting.
            busy = {w for w in self._route_of(last.topic, False) if w.position <= last.revision}
            self._filters.time_slice.renew()
            self._read_pass([w for w in (*readers, *self._woken) if w not in busy], extra_events)
        return readers, self._woken

    def _read_pass(
        self, works: Sequence[HandlerWork], extra_events: int
    ) -> tuple[list[HandlerWork], Event | None]:
        """Read one slice of the log. Return the works that have read, and the last event."""
        revision, shared = self._port.revision, self._shared
        readers = [work for work in works if work.can_read(revision, self._is_waiting(work))]
        positions = [work.position for work in readers]
        if self.is_behind:
            positions.append(shared.revision)
        if not positions:
            return [], None
        position, limits = min(positions), self._limits
        events_max = limits.read_events_max * max(1, len(readers) // READERS_PER_READ)
        events_max += extra_events
        found = self._port.read_events(position + 1, events_max, limits.read_bytes_max)
        woken_before = len(self._woken)
        if has_gap(found, position + 1) and found[-1].revision > shared.revision:
            self._wake(list(shared.followers), found[-1])  # each may have lost events
        for work in readers if has_gap(found, position + 1) else ():
            note_missing(work.partitions.values(), work.position + 1)
        self._fed.clear()
        if (last := self._route(self._wanted(found))) is not None:
            found = [each for each in found if each.revision <= last.revision]
        in_pass = [*readers, *(work for work in self._woken[woken_before:] if work.is_in_pass)]
        if has_gap(found, position + 1):
            self._report_lost(in_pass, found)
        reached = found[-1].revision if found else position
        for work in in_pass:
            work.advance(reached)
        shared.revision = max(shared.revision, reached if found else revision)
        return (readers, found[-1]) if found else ([], None)

    def _is_waiting(self, work: HandlerWork) -> bool:
        """Return whether a handler waits for its filter or for its `on_reset`."""
        feed = self.key_feeds.get(work)
        is_resetting = feed is not None and feed.stored.is_resetting
        return is_resetting or work.definition.name in self._filters.waiting

    def _wanted(self, events: list[Event]) -> list[Event]:
        """Drop the events of topics whose handlers take no part in this pass. Hot path."""
        followers, unwanted = self._shared.followers, set()
        for topic, revision in {each.topic: each.revision for each in events}.items():
            if topic in ADDRESSED or topic == TRIGGER_TOPIC:
                continue
            route = self._route_of(topic, False)
            if not any(work.is_in_pass or work in followers for work in route):
                unwanted.add(topic)
                for work in route:
                    work.matched_to = max(work.matched_to, revision)
        return [each for each in events if each.topic not in unwanted] if unwanted else events

    def _wake(self, works: Sequence[HandlerWork], event: Event) -> None:
        """Let the followers among `works` take part in the current slice. Hot path."""
        shared = self._shared
        if event.revision > shared.revision:
            for work in works:
                if work in shared.followers:
                    work.unfollow()
                    work.can_read(self._port.revision)
                    self._woken.append(work)

    def _route(self, events: Sequence[Event]) -> Event | None:
        """Offer events to their handlers. Return the one that has used up the slice. Hot path."""
        time, offers = self._filters.time_slice, 0
        awake: dict[str, list[HandlerWork]] = {}  # the routes without followers, by topic
        for event in events:
            topic = event.topic
            if topic in awake:
                offers += _offer(awake[topic], event)
            elif topic in ADDRESSED:
                offers += self._route_redelivery(event)
            else:
                delivery = to_delivery(event) if topic == TRIGGER_TOPIC else None
                route = self._route_of(delivery.topic if delivery else topic, bool(delivery))
                self._wake(route, event)
                offers += _offer(route, event, delivery)
                if delivery is None and self._shared.followers.keys().isdisjoint(route):
                    awake[topic] = route
            if time.left_s <= 0 or offers >= OFFERS_MAX:
                return event
        return None

    def _route_redelivery(self, notice: Event) -> int:
        """Offer a redelivery, a call or a timer to the handler whose group `notice` names.

        Other handlers receive `notice` itself as an ordinary event.
        """
        group, revision = str(notice.data[GroupData.GROUP]), notice.revision
        addressees = self._addressees(group)
        offers = 1
        for work in self._route_of(notice.topic, False):
            if work not in addressees:
                self._wake([work], notice)
                work.offer(Delivery(notice, notice.topic, False))
                offers += 1
        is_change = notice.topic == KEY_CHANGED
        if is_change:
            self._offer_change(group, notice)
        if self._shared.followers:
            self._wake(addressees, notice)
        key = notice.key
        for addressee in addressees:
            is_foreign = (
                key is not None
                and partition_of(key, addressee.partition_count) not in addressee.partitions
            )
            if is_foreign or is_change or addressee.definition.keys is not None:
                addressee.matched_to = max(addressee.matched_to, revision)
                continue
            delivery = to_redelivery(notice, partial(read_one, self._port.read_events))
            if delivery is None:
                self._port.log.warning(
                    "an event to replay is gone", revision=notice.data[ReplayData.REVISION]
                )
                note_missing(addressee.partitions.values(), revision)
            elif addressee in self.lookaheads and self._has_passed(addressee, notice, delivery):
                addressee.matched_to = max(addressee.matched_to, revision)
            elif self._takes(addressee, group, delivery.topic):
                addressee.offer(delivery, Guard.of(self._port, notice))
        return offers

    def _has_passed(self, work: HandlerWork, notice: Event, delivery: Delivery) -> bool:
        """Return whether an event is a call that has ended. Its completion may be forgotten."""
        key = delivery.order_key
        partition = work.partitions.get(partition_of(key, work.partition_count))
        is_held = partition is not None and partition.may_run_elsewhere(key, notice.revision)
        return not is_held and key not in work.scheduler.survivors and has_ended(self._port, notice)

    def _takes(self, work: HandlerWork, group: str, topic: str) -> bool:
        """Return whether a handler gets an event that is addressed to `group`.

        A `HookGroup` is one handler with several functions, and a deploy may split it into several
        handlers. Each of them then leaves out the topics that belong to the others.
        """
        own = work.definition
        if own.matches(topic):
            return True
        name, connection = handler_of(group) or "", self._port.connection
        if own.name == name or (own.functions and name in former_names(own.renamed_from)):
            names = filter(None, map(handler_of, heirs_of(connection, group)))
            heirs = (callable_hooks.find(connection, each, topic) for each in names)
            return not any(each and each.name != own.name and each.matches(topic) for each in heirs)
        source = registrations.load(connection, [name]).get(name)
        return source is None or not hook_groups.is_group(source.policy)

    def _offer_change(self, group: str, event: Event) -> None:
        """Offer an event to the hooks on keys that have the feed of its group."""
        if group not in self._fed:
            self._fed[group] = [f for f in self.key_feeds.values() if group in f.addressees]
            for feed in self._fed[group]:
                feed.reload()
        for feed in self._fed[group]:
            self._wake([feed.work], event)
            feed.offer(event)

    def _addressees(self, group: str) -> list[HandlerWork]:
        """Return the handlers that use a group on this node, or continue it."""
        if group in self._addressed or handler_of(group) is None:
            return self._addressed.get(group, [])
        found = self._addressed[group] = []
        for name in (group, *heirs_of(self._port.connection, group)):
            work, _ = self._works.get(handler_of(name) or "", (None, ""))
            if work is not None and work.definition.group_of(self._port.node) == name:
                found.append(work)
        return found

    def _report_lost(self, readers: Sequence[HandlerWork], found: Sequence[Event]) -> None:
        """Report events that retention deleted before the handlers read them.

        This happens if their groups are not protected, or if the log's overall cap overrode that.
        """
        for work in readers:
            connection, group = self._port.connection, work.definition.group_of(self._port.node)
            first, last = expected_from(connection, group, work.position + 1), found[-1].revision
            lost = compacted(connection, work.definition.pattern.text, first)
            revisions = ancestry.count_revisions(
                ancestry.ancestors_of(self._port.cluster_id), first, last
            )
            missing = revisions - sum(event.revision >= first for event in found)
            if lost is None or first > last or missing <= 0:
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
        indexed = dict.fromkeys(self._index.matching(topic))
        route = [
            work for work in indexed if work.selection.former or work.definition.matches(topic)
        ]
        # `publish_topics` hides this topic, except from handlers that copy the cluster's state.
        if not triggered and not is_published(topic, self._publish_topics):
            route = [work for work in route if work.definition.copies_state]
        if len(self._routes) >= self._limits.topics_cached_max:
            self._routes.clear()
        self._routes[topic, triggered] = route
        return route


def _lets_calls_pass(definition: HandlerDefinition) -> bool:
    is_callable = definition.type in (HandlerType.IN_PROCESS, HandlerType.SHELL)
    return is_callable and definition.keys is None and definition.calls_pass_events


def _offer(route: Sequence[HandlerWork], event: Event, delivery: Delivery | None = None) -> int:
    """Offer an event to the handlers of its topic, and return their number. Hot path."""
    # Most events belong to other nodes. One checksum shows that for all handlers.
    number = partition_of(event.topic if event.key is None else event.key, PARTITIONS_MAX)
    revision = event.revision
    for work in route:
        if number % work.partition_count in work.partitions and work.is_accepting:
            delivery = delivery or Delivery(event, event.topic, False)
            work.offer(delivery)
        elif revision > work.matched_to:
            work.matched_to = revision
    return len(route)
