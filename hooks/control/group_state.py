"""Look up an event in the replicated state of a handler's groups, for `explain` and `wait`.

`deliveries` finds the form in which each of a handler's consumer groups gets an event.
`group_states` then reads whether that is completed or dead-lettered, and which node owns it.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. It gets a
separate KEY_CHANGED event for each write. That event can be replaced by a retry of its key, or by a
*pass*, which delivers all existing keys again.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import apsw

from hooks.configuration.definition import NODE_SEPARATOR, HandlerDefinition
from hooks.configuration.terms import OnFailure
from hooks.control.known_handlers import KnownHandler
from hooks.control.stage import GroupEventState
from hooks.execution.service import HookService
from hooks.replicated import key_feeds
from pubsub import group_reads, log
from pubsub.group_state.heirs import is_addressed_to
from pubsub.log import read_one
from tremula.events.addressing import original_revision, recipient
from tremula.events.event import HOOK_FAILED, SYSTEM_TOPICS, Event, FailedData, optional_field
from tremula.events.key_changes import KEY_CHANGED, KeyChange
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
    prefix = handler.definition.keys
    is_write = event.topic.startswith("hooks.kv.")
    if prefix is not None and is_write and str(event.key).startswith(prefix):
        return _changes_for(service, own, event) or [(to_delivery(event), own)]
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


def _changes_for(
    service: HookService, own_groups: Sequence[str], write: Event
) -> list[tuple[Delivery, list[str]]]:
    """Return the KEY_CHANGED events for a write, which follow the write in the same log entry."""
    connection = service.port.connection
    batch = next(log.batches(connection, write.revision))
    found = []
    for event in batch.events(write.revision + 1, batch.count):
        if event.topic == KEY_CHANGED and original_revision(event) == write.revision:
            addressed = [each for each in own_groups if is_addressed_to(connection, event, each)]
            if addressed:
                found.append((resolve_delivery(service, event), addressed))
    return found


def find_replacement(
    connection: apsw.Connection, group: str, delivery: Delivery
) -> tuple[int, int]:
    """Return the revision that must be completed for an event, and how often its key has failed.

    That is normally the event's own revision. For a hook on keys, a retry or a pass may have
    replaced the event. The result is then the revision of the replacement, NOT_RESUMED if the
    replacement has no revision yet, or 0 if a retry has already committed.
    """
    feed = key_feeds.find(connection, group) if delivery.is_change else None
    if feed is None:
        return delivery.revision, 0
    is_listing = feed.next_key is not None or not key_feeds.is_round_finished(connection, feed)
    if is_listing and feed.drops(delivery.revision, KeyChange.of(delivery.event.data)):
        return key_feeds.NOT_RESUMED, 0
    held = key_feeds.find_held(connection, feed.group_id, delivery.order_key)
    if held is None or held.resumed_at <= delivery.revision:
        return delivery.revision, 0
    return 0 if held.has_recovered else held.resumed_at, held.failures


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
        described = group_reads.describe(connection, group)
        if described is None:
            continue
        number = partition_of(delivery.order_key, len(described["partitions"]))
        partition = described["partitions"][number]
        dead_letters = group_reads.dead_letters(connection, group, delivery.revision - 1, 1)
        has_dead_letter = bool(dead_letters) and dead_letters[0]["revision"] == delivery.revision
        # With node scope, each node reports its own failures.
        node = group.partition(NODE_SEPARATOR)[2] or None
        revision, key_failures = find_replacement(connection, group, delivery)
        found.append(
            GroupEventState(
                group=group,
                partition=number,
                revision=revision,
                owner=partition["owner"],
                is_completed=bool(
                    group_reads.is_completed(connection, group, delivery.order_key, revision)
                ),
                is_paused=described["paused"],
                dead_letter=dead_letters[0] if has_dead_letter else None,
                failure=(failures or {}).get((handler.name, node)),
                key_failures=key_failures,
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
        data = event.data
        is_skipped = event.topic == FAILED and optional_field(data, FailedData.VERDICT) == SKIPPED
        if is_skipped and data[FailedData.REVISION] == revision:
            handler = str(data[FailedData.HANDLER])
            node = data[FailedData.NODE]
            failure = {
                "attempts": data[FailedData.ATTEMPTS],
                "error": data[FailedData.ERROR],
                "node": node,
            }
            found[handler, node] = found[handler, None] = failure
    return found
