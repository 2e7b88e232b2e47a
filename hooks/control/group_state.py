"""Look up an event in the replicated state of a handler's groups, for `explain` and `wait`."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from hooks.configuration.definition import NODE_SEPARATOR, HandlerDefinition
from hooks.configuration.terms import OnFailure
from hooks.control.known_handlers import KnownHandler
from hooks.control.stage import GroupEventState
from hooks.execution.service import HookService
from pubsub import groups
from pubsub.group_state.heirs import is_addressed_to
from pubsub.log import read_one
from tremula.events.addressing import recipient
from tremula.events.event import HOOK_FAILED, SYSTEM_TOPICS, Event
from tremula.groups.assignment import partition_of
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery
from tremula.values.rejection import Rejection

FAILED: Final = SYSTEM_TOPICS[HOOK_FAILED]
SKIPPED: Final = "skipped"  # the verdict in a FAILED event for a skipped event
Failures = Mapping[tuple[str, str | None], Mapping[str, Any]]  # by handler and node (or None)


def event_at(service: HookService, revision: int) -> Event | Rejection:
    """Return the event at `revision`, or a rejection that says why it is missing."""
    event = read_one(service.port.read_events, revision)
    if event is None:
        state = (
            "not in the log yet"
            if revision > service.port.revision
            else "gone: retention removed it"
        )
        return Rejection("unknown_event", f"event {revision} is {state}")
    return event


def resolve_delivery(service: HookService, event: Event) -> Delivery:
    """Return the event as handlers get it. For a redelivery, that is the original if retained."""
    if recipient(event) is None:
        return to_delivery(event)
    original = to_redelivery(event, partial(read_one, service.port.read_events))
    return original or to_delivery(event)


def deliveries(
    service: HookService, handler: KnownHandler, event: Event
) -> list[tuple[Delivery, list[str]]]:
    """Return the deliveries of an event to a handler, each with the groups that get it.

    A redelivery to one group is a plain event for all other groups. The addressed group gets
    nothing if the original has been deleted.
    """
    own = handler.groups_in_use
    addressed = [group for group in own if is_addressed_to(service.port.connection, event, group)]
    others = [group for group in own if group not in addressed]
    found: list[tuple[Delivery, list[str]]] = []
    read_event = partial(read_one, service.port.read_events)
    redelivery = to_redelivery(event, read_event) if addressed else None
    if redelivery is not None:
        found.append((redelivery, addressed))
    if others or not addressed:
        found.append((to_delivery(event), others))
    return found


def group_states(
    service: HookService,
    handler: KnownHandler,
    delivery: Delivery,
    own_groups: Sequence[str],
    failures: Failures | None = None,
) -> list[GroupEventState]:
    """Return an event's state in each of `own_groups`. `failures` comes from `failures_of`."""
    connection = service.port.connection
    found: list[GroupEventState] = []
    for group in own_groups:
        described = groups.describe(connection, group)
        if described is None:
            continue
        number = partition_of(delivery.order_key, len(described["partitions"]))
        partition = described["partitions"][number]
        dead_letters = groups.dead_letters(connection, group, delivery.revision - 1, 1)
        has_dead_letter = bool(dead_letters) and dead_letters[0]["revision"] == delivery.revision
        # With node scope, each node reports its own failures.
        node = group.partition(NODE_SEPARATOR)[2] or None
        found.append(
            GroupEventState(
                group=group,
                partition=number,
                owner=partition["owner"],
                is_completed=bool(
                    groups.is_completed(connection, group, delivery.order_key, delivery.revision)
                ),
                is_paused=described["paused"],
                dead_letter=dead_letters[0] if has_dead_letter else None,
                failure=(failures or {}).get((handler.name, node)),
            )
        )
    return found


def may_be_skipped(definition: HandlerDefinition) -> bool:
    """Return whether a completed event may have failed without leaving a trace in the state."""
    return definition.on_failure is OnFailure.SKIP


def failures_of(events: Sequence[Event], revision: int) -> Failures:
    """Return the reports that the event at `revision` was skipped, by handler and node.

    Each handler's newest report is also stored under the node None.
    """
    found: dict[tuple[str, str | None], Mapping[str, Any]] = {}
    for event in events:
        handler, about, _, _, attempts, error, node, verdict = (*event.data, *[None] * 8)[:8]
        if event.topic == FAILED and about == revision and verdict == SKIPPED:
            failure = {"attempts": attempts, "error": error, "node": node}
            found[str(handler), node] = found[str(handler), None] = failure
    return found
