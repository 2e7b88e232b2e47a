"""Implement `after = [...]`: check whether the preceding handlers have finished an event.

With `after = ["a"]`, a handler starts an event only when the handler `a` has finished it. The hook
service calls `is_blocked` before each such start, and `update` when the handlers change.

An event is finished when it is completed, skipped or dead-lettered, and its effects are applied. If
the preceding handler runs on this node and returned no effects, its in-flight state shows this
immediately. Otherwise the replicated floor and completions show it after the next checkpoint, which
is sent without delay.

A handler does not wait for one that is unknown to the cluster, is disabled, or does not match the
event. It does wait for the first deploy of a `worker:NAME`. Handlers in a cycle do not wait at all.
This module only reads local state.
"""

from collections.abc import Container, Iterable, Mapping

import apsw

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.terms import Scope
from hooks.execution.events.partition import Item
from hooks.execution.events.selection import DecideFilter
from hooks.execution.events.states import ItemState
from hooks.execution.membership.roster import ActiveConfig
from hooks.execution.work.handler_work import HandlerWork
from hooks.routing import RoutingVerdict, decide_topic
from pubsub import group_reads
from tremula.groups.assignment import partition_of
from tremula.runtime.api.delivery import Delivery


class Predecessors:
    """One node's view of the handlers that other handlers wait for."""

    def __init__(self, node: str, decide_filter: DecideFilter) -> None:
        self._decide_filter = decide_filter
        self._node = node
        self._definitions: dict[str, HandlerDefinition] = {}
        self._works: dict[str, HandlerWork] = {}
        self._registered: Container[str] = ()
        self._topics: tuple[str, ...] = ()
        self._circular: frozenset[str] = frozenset()

    def update(self, active: ActiveConfig, works: Iterable[HandlerWork]) -> None:
        """Update from the cluster's registrations and this node's `works`."""
        self._works = {work.definition.name: work for work in works}
        self._registered = active.registered
        self._topics = active.publish_topics
        self._definitions = {name: work.definition for name, work in self._works.items()}
        for name, registration in active.registered.items():
            if registration.removed or not registration.enabled:
                self._definitions.pop(name, None)
            elif name not in self._definitions:
                try:
                    self._definitions[name] = registration.definition()
                except ValueError, TypeError, KeyError:
                    continue  # registered by a newer release, so its events are unknown here
        for name, registration in active.registered.items():
            if successor := self._definitions.get(registration.renamed_to or ""):
                self._definitions[name] = successor
        after = {name: definition.after for name, definition in self._definitions.items()}
        self._circular = frozenset(circular(after))
        awaited = {name for names in after.values() for name in names}
        for name, work in self._works.items():
            work.is_awaited = name in awaited

    def is_blocked(
        self, connection: apsw.Connection, definition: HandlerDefinition, item: Item
    ) -> bool:
        """Return whether a handler's event must wait for another handler."""
        delivery = item.delivery
        if delivery is None or delivery.replayed or item.guard or definition.name in self._circular:
            return False  # a replay, a call or a timer goes to this group only
        return any(
            (name in definition.after_workers and name not in self._registered)
            or not self._is_done(connection, name, item, delivery)
            for name in definition.after
        )

    def _is_done(
        self, connection: apsw.Connection, name: str, item: Item, delivery: Delivery
    ) -> bool:
        """Return whether the handler `name` has finished an event, or will never get it."""
        definition = self._definitions.get(name)
        if definition is None:
            return True
        if not decide_topic(definition, delivery, self._topics).matches:
            return True
        if definition.filter is not None and (whole := item.read()) is not None:
            decision = self._decide_filter(definition, whole)
            if decision is None or decision.kind is RoutingVerdict.FILTER:
                return decision is not None  # wait while the filter has no result
        work = self._works.get(definition.name)
        known = None if work is None else is_done(work, delivery)
        if known is not None:
            return known
        group = definition.group_of(self._node)
        completed = group_reads.is_completed(
            connection, group, delivery.order_key, delivery.revision
        )
        return not self._will_get(definition, delivery.revision) if completed is None else completed

    def _will_get(self, definition: HandlerDefinition, revision: int) -> bool:
        """Return whether a new handler, whose group does not exist yet, will get this event."""
        lacks_code = definition.scope is Scope.NODE and definition.name not in self._works
        if lacks_code or not definition.gets_events:
            return False
        start = definition.start
        return start <= revision if isinstance(start, int) else start == "earliest"


def circular(after: Mapping[str, Iterable[str]]) -> list[str]:
    """Return the handlers that are part of a cycle of `after` dependencies."""
    found: list[str] = []
    for name in after:
        seen: dict[str, None] = {}
        waiting = list(after[name])
        while waiting:
            other = waiting.pop()
            if other not in seen:
                seen[other] = None
                waiting += after.get(other, ())
        if name in seen:
            found.append(name)
    return found


def is_done(work: HandlerWork, delivery: Delivery) -> bool | None:
    """Return whether a handler is done with an event, or None if another node owns it.

    An event is done if it was handled, failed permanently or does not match, and its effects
    are applied.
    """
    number = partition_of(delivery.order_key, work.partition_count)
    partition = work.partitions.get(number)
    if partition is None or partition.is_former:
        return None
    revision = delivery.revision
    if (item := partition.open.get(revision)) is not None:
        # A batch's effects are stored on its newest event, and a kept event may run again.
        may_have_effects = item.effects or item.kept or work.definition.batch_max > 1
        return item.state is ItemState.FINISHED and not may_have_effects
    if revision <= partition.floor or revision in partition.completed_above:
        return True
    if revision in partition.shelf.slots:
        return False
    is_read = revision <= work.position_of(partition)
    return is_read or work.inherited.covers(delivery.order_key, revision)
