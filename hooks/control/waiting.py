"""Wait on any node until a handler has finished an event, using the replicated state.

A handler has finished an event when a *checkpoint*, the write that commits its progress, has
recorded that in the handler's consumer group. A wait asks the node that handles the event to send
that checkpoint immediately. A lagging node waits longer but never reports too early.

`wait` serves clients that want the outcome. It checks the state, sleeps in `Waiters`, and starts
again whenever handlers or partition owners change. `flush` only waits for the commit. If the event
is in flight on this node, it watches the event's `Item` in the handler's *lane*, its local state.
"""

from collections.abc import Sequence
from math import inf
from typing import Any, Final

import trio

from hooks import routing
from hooks.configuration.terms import Scope
from hooks.control.explain import Published
from hooks.control.group_state import (
    FAILED,
    Failures,
    deliveries,
    event_at,
    failures_of,
    group_states,
    may_be_skipped,
)
from hooks.control.known_handlers import KnownHandler, find_handler, publish_topics
from hooks.control.long_waits import failure_before
from hooks.control.stage import (
    GroupEventState,
    Stage,
    describe_decision,
    is_settled,
    reaches,
    settled_stage,
)
from hooks.control.waiters import LOG, Waiters
from hooks.execution.events.partition import Item
from hooks.execution.events.states import ItemState, KeyState
from hooks.execution.service import HookService
from hooks.replicated import key_feeds
from tremula.runtime.api.delivery import Delivery
from tremula.values.rejection import Rejection

PENDING: Final = "pending"
_FLUSH_S: Final = 2.0  # less than the time after which a client sends a request again
_RECHECK_S: Final = 0.1  # nothing signals a conflict or the retry of a key, so those are polled
# The worst outcome among a handler's groups is reported.
_WORST_FIRST: Final = (Stage.DEAD_LETTER, Stage.SKIPPED, Stage.BEFORE, Stage.DONE)


async def wait(
    service: HookService,
    waiters: Waiters,
    name: str,
    revision: int,
    timeout_ms: int,
    published: Published,
) -> dict[str, Any] | Rejection:
    """Return a handler's outcome for an event: `done`, `dead_letter`, `skipped` or `no_match`.

    The state is `pending` if the outcome is not known within the timeout.
    """
    if revision < 1:
        return Rejection("malformed", "revision: expected a positive integer")
    result: dict[str, Any] | Rejection | None = None
    with trio.move_on_after(timeout_ms / 1000):
        while service.port.revision < revision:
            await waiters.wait(LOG, 0, revision)
        result = await _wait(service, waiters, name, revision, published)
    if result is not None:
        return result
    handler = find_handler(service, name)
    if isinstance(handler, Rejection):
        return handler
    response = _response(name, revision, PENDING, stall_reason(handler))
    if revision <= service.port.revision:
        event = event_at(service, revision)  # retention may have deleted it by now
        if isinstance(event, Rejection):
            return event
        for delivery, _ in deliveries(service, handler, event):
            if failure := failure_before(service, name, delivery):
                response["failure"] = failure
    return response


async def flush(service: HookService, waiters: Waiters, name: str, revision: int) -> bool:
    """Wait until an event is committed, or must run again. Return False if that takes too long."""
    with trio.move_on_after(_FLUSH_S):
        for member in (service, *service.worker_services):
            lane = member.lane_of(name)
            for partition in lane.work.partitions.values() if lane else ():
                if lane is not None and (item := partition.open.get(revision)):
                    if item.state is ItemState.QUEUED and item.queue.state is KeyState.HANDOVER:
                        continue  # the attempt was not this member's
                    lane.work.transactions.hold_keys()
                    member.visit(name)
                    while item.state is ItemState.FINISHED or _may_succeed(item):
                        with trio.move_on_after(_RECHECK_S):
                            await member.changed.wait()
                    return True
        # A worker's client may be connected to another node than the one that sends it events.
        await _wait_completed(service, waiters, name, revision)
        return True
    return False


def _may_succeed(item: Item) -> bool:
    """Return whether an event's attempt is still running, and its outcome will count."""
    return item.state is ItemState.RUNNING and item.stop is not None


async def _wait_completed(service: HookService, waiters: Waiters, name: str, revision: int) -> None:
    while service.port.revision < revision:
        await waiters.wait(LOG, 0, revision)
    while True:
        handler, event = find_handler(service, name), event_at(service, revision)
        if isinstance(handler, Rejection) or isinstance(event, Rejection):
            return
        if handler.definition.scope is Scope.NODE:  # only this node's own group matters
            return
        found = _group_states(service, handler, deliveries(service, handler, event))
        pending = [each for each in found if not is_settled(each)]
        if not pending:
            return
        await _wait_for_checkpoint(waiters, handler, pending)


def stall_reason(handler: KnownHandler) -> str | None:
    """Return why a handler is not processing any events, or None."""
    if handler.is_removed:
        return "no node has this handler any more"
    if not handler.is_enabled:
        return "the handler is disabled"
    return None


async def _wait(
    service: HookService, waiters: Waiters, name: str, revision: int, published: Published
) -> dict[str, Any] | Rejection:
    """Wait without a timeout until every group that gets the event has finished it.

    The outer loop routes the event, and the inner loop waits for the groups. A change of handlers
    or partition owners changes `waiters.version()`, and the event is then routed again.
    """
    while True:
        version = waiters.version()
        handler = find_handler(service, name)
        if isinstance(handler, Rejection):
            return handler
        event = event_at(service, revision)
        if isinstance(event, Rejection):
            return event
        given = deliveries(service, handler, event)
        if not given:
            return Rejection("unknown_event", f"the event that {revision} redelivers is gone")
        concerned = [
            (delivery, own_groups)
            for delivery, own_groups in given
            if reaches(await _decision(service, handler, delivery))
        ]
        if not concerned:
            delivery, _ = given[0]
            because = describe_decision(await _decision(service, handler, delivery), delivery.topic)
            return _response(name, revision, Stage.NO_MATCH.value, because)
        while version == waiters.version():
            found = _group_states(service, handler, concerned)
            pending = [each for each in found if not is_settled(each)]
            if found and not pending:
                if may_be_skipped(handler.definition):
                    failures = failures_of(await published(FAILED, revision), revision)
                    found = _group_states(service, handler, concerned, failures)
                return _verdict(name, revision, found)
            if pending:
                await _wait_for_checkpoint(waiters, handler, pending)
            else:  # no group exists yet, so wait for the version to change
                await waiters.wait("", 0, revision)


async def _wait_for_checkpoint(
    waiters: Waiters, handler: KnownHandler, pending: Sequence[GroupEventState]
) -> None:
    """Wait until the state of the first group may have changed."""
    for each in pending:
        if each.owner_node is not None and each.revision < key_feeds.NOT_RESUMED:
            waiters.expedite(each.owner_node, handler.name, each.revision)
    first = pending[0]
    # A hook on a key prefix may retry the key under another revision, which wakes no waiter.
    with trio.move_on_after(inf if handler.definition.keys is None else _RECHECK_S):
        await waiters.wait(first.group, first.partition, first.revision)


async def _decision(
    service: HookService, handler: KnownHandler, delivery: Delivery
) -> routing.Decision:
    definition, topics = handler.definition, publish_topics(service)
    decision = routing.decide_topic(definition, delivery, topics)
    if definition.filter is None or not decision.matches:
        return decision
    shown = service.port.filter_view(definition.name, delivery)
    return decision if shown is None else await service.router.decide(definition, shown, topics)


def _group_states(
    service: HookService,
    handler: KnownHandler,
    concerned: Sequence[tuple[Delivery, Sequence[str]]],
    failures: Failures | None = None,
) -> list[GroupEventState]:
    """Return the event's state in each of the handler's groups that gets it."""
    return [
        group_state
        for delivery, own_groups in concerned
        for group_state in group_states(service, handler, delivery, own_groups, failures)
    ]


def _verdict(name: str, revision: int, found: list[GroupEventState]) -> dict[str, Any]:
    """Return the worst outcome among the handler's groups. There may be one group per node."""
    outcomes = [settled_stage(group_state, revision, 0) for group_state in found]
    stage, because = min(outcomes, key=lambda outcome: _WORST_FIRST.index(outcome[0]))
    return _response(name, revision, stage.value, because)


def _response(name: str, revision: int, state: str, because: str | None) -> dict[str, Any]:
    return {"handler": name, "revision": revision, "state": state, "because": because}
