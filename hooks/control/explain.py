"""One node's response to `explain`: how each handler treats a logged or synthetic event.

The response has a row for each handler, with the *stage* that the event has reached and the reason.
A row combines four sources: routing, the replicated state of the handler's consumer group, the work
in progress on this node (the handler's *lane*), and this node's recent attempts. The caller merges
the responses of all nodes (`stage.merge`). A synthetic event is one that the caller describes, so
only routing applies to it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.control import key_progress
from hooks.control.group_state import (
    FAILED,
    Failures,
    deliveries,
    event_at,
    failures_of,
    group_states,
    may_be_skipped,
    resolve_delivery,
)
from hooks.control.in_flight import describe_open_breaker, in_flight_state
from hooks.control.key_progress import describe_pass
from hooks.control.known_handlers import (
    KnownHandler,
    KnownHandlers,
    publish_topics,
    unknown_handler,
)
from hooks.control.stage import (
    GroupEventState,
    HandlerFlags,
    LocalHistory,
    Row,
    Stage,
    is_settled,
    reaches,
    routing_row,
)
from hooks.control.stage import explain as explain_stage
from hooks.control.synthetic_events import UNREAD_BY_TEMPLATE, synthetic_delivery, synthetic_row
from hooks.execution.service import HookService
from hooks.replicated import long_waits
from hooks.replicated.settings import PUBLISH_TOPICS
from hooks.routing import Decision, RoutingVerdict
from pubsub.lookup import EventLookup
from tremula.events import sources
from tremula.events.event import (
    HOOK_REGISTERED,
    SYSTEM_SETTINGS_CHANGED,
    SYSTEM_TOPICS,
    Event,
    RegisteredData,
    SettingData,
)
from tremula.events.topics import is_reserved
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.values.rejection import Rejection

Published = Callable[[str, int], Awaitable[Sequence[Event]]]
"""Returns the events of a topic, starting at a revision."""

REGISTERED: Final = SYSTEM_TOPICS[HOOK_REGISTERED]
SETTINGS_CHANGED: Final = SYSTEM_TOPICS[SYSTEM_SETTINGS_CHANGED]
OPTIONS: Final = ("revision", "topic", "payload", "key", "handler")
NO_GROUP_YET: Final = "no node has started the handler yet"


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangesSince:
    """What has changed since an event, by handler."""

    failures: Failures = field(default_factory=dict)
    first_revisions: Mapping[str, int] = field(default_factory=dict)  # the handler's first revision
    # the revision of its last policy change
    changed: Mapping[str, int] = field(default_factory=dict)
    published: int | None = None  # the revision of the last change to publish_topics

    def last_change(self, name: str, delivery: Delivery) -> int | None:
        """Return the last revision since the event at which its routing changed, or None."""
        published = self.published if is_reserved(delivery.topic) else None
        return max(filter(None, (self.changed.get(name), published)), default=None)


async def explain(
    service: HookService,
    options: Mapping[str, Any],
    published: Published,
    visible: Sequence[str] | None = None,
) -> dict[str, Any] | Rejection:
    """Explain how each handler, or the one that `options` names, treats an event.

    `options` identifies a logged event by `revision`, or describes one by `topic`, `payload` and
    `key`. `visible` are the handlers that the caller may see, by default all.
    """
    if unknown := [name for name in options if name not in OPTIONS]:
        return Rejection(
            "malformed", f'unknown option "{unknown[0]}"; expected one of {", ".join(OPTIONS)}'
        )
    handlers = KnownHandlers(service)
    only = options.get("handler")
    if only is not None and (not isinstance(only, str) or only not in handlers):
        return unknown_handler(str(only), handlers)
    revision = options.get("revision")
    if (revision is None) == (options.get("topic") is None):
        return Rejection("malformed", "explain needs either a revision or a topic")
    chosen: list[KnownHandler] = []
    every = handlers if visible is None else visible
    for handler in KnownHandlers(service, with_code=False).each([only] if only else every):
        chosen.append(handler)
        await trio.lowlevel.checkpoint()
    rows: list[Row] = []
    if revision is None:
        delivery = synthetic_delivery(service, options)
        if isinstance(delivery, Rejection):
            return delivery
        given = {name for name in ("payload", "key") if options.get(name) is not None}
        for handler in chosen:
            rows.append(await synthetic_row(service, handler, delivery, given))
            await trio.lowlevel.checkpoint()
    elif type(revision) is not int or not 1 <= revision <= INTEGER_MAX:
        return Rejection("malformed", "revision: expected a positive integer")
    else:
        event = event_at(service, revision)
        if isinstance(event, Rejection):
            return event
        delivery = resolve_delivery(service, event)
        changes = await _changes_since(chosen, revision, published)
        for handler in chosen:
            found = await _rows(service, handlers, handler, event, changes)
            rows += (_with_pass(service, handler, row) for row in found)
            await trio.lowlevel.checkpoint()
    fields = _event_fields(delivery, revision)
    source = revision and EventLookup().source_at(service.port.connection, revision)
    if source and (visible is None or source in map(sources.of_hook, visible)):
        fields["source"] = source
    return {
        "node": service.port.node,
        "applied_revision": service.port.revision,
        "event": fields,
        "publish_topics": list(publish_topics(service)),
        "handlers": rows,
    }


async def _rows(
    service: HookService,
    handlers: Mapping[str, KnownHandler],
    handler: KnownHandler,
    event: Event,
    changes: ChangesSince,
) -> list[Row]:
    """Return one row for each of the handler's groups that gets a logged event.

    If none does, return a single row with the reason.
    """
    found: list[Row] = []
    given = deliveries(service, handler, event)
    for delivery, own_groups in given:
        topics = publish_topics(service)
        decision = await service.router.decide(handler.definition, delivery, topics)
        clauses = await service.router.clauses(handler.definition, delivery, decision)
        base = routing_row(handler.definition, delivery, decision, clauses, service.port.node)
        if not reaches(decision):
            found.append({**base, "stage": Stage.NO_MATCH.value})
            continue
        if _is_skipped_by_template(service, handler.definition, delivery):
            found.append({**base, **UNREAD_BY_TEMPLATE})
            continue
        found += [
            {**base, **await _group_row(service, handlers, handler, group_state, delivery, changes)}
            for group_state in group_states(
                service, handler, delivery, own_groups, changes.failures
            )
        ] or [{**base, "stage": Stage.UNOWNED.value, "because": NO_GROUP_YET}]
    if not given:
        plain = Decision(RoutingVerdict.PATTERN, handler.definition.pattern.text)
        base = routing_row(handler.definition, to_delivery(event), plain, (), service.port.node)
        gone = "the event that this one redelivers is gone: retention removed it"
        return [{**base, "stage": Stage.NO_MATCH.value, "because": gone}]
    return [row for row in found if row["stage"] != Stage.NO_MATCH] or found[:1]


def _with_pass(service: HookService, handler: KnownHandler, row: Row) -> Row:
    """Add a note to the row of a hook on a key prefix that is still getting the existing keys."""
    if handler.definition.keys is None:
        return row
    group = row["group"] or handler.definition.group_of(service.port.node)
    progress = key_progress.describe(service.port.connection, group)
    if progress is None or not progress["is_listing"]:
        return row
    return {**row, "because": "; ".join(filter(None, (row["because"], describe_pass(progress))))}


def _is_skipped_by_template(
    service: HookService, definition: HandlerDefinition, delivery: Delivery
) -> bool:
    """Check the history too, because the template may have read other keys at the time."""
    return (
        not delivery.triggered
        and service.template_ignores(definition, delivery)
        and not attempts(service, definition.name, delivery.revision)
        and service.history.replaced_by(definition.name, delivery.revision) is None
    )


async def _group_row(
    service: HookService,
    handlers: Mapping[str, KnownHandler],
    handler: KnownHandler,
    group_state: GroupEventState,
    delivery: Delivery,
    changes: ChangesSince,
) -> Row:
    node, definition = service.port.node, handler.definition
    local_history = LocalHistory()
    # With node scope, each node has its own group.
    if group_state.group == definition.group_of(node):
        local_history = LocalHistory(
            attempts=attempts(service, handler.name, delivery.revision),
            replaced_by=service.history.replaced_by(handler.name, delivery.revision),
        )
    in_flight, lane = None, service.of_member(group_state.owner).lane_of(handler.name)
    if lane is not None and lane.definition.group_of(node) == group_state.group:
        awaited = await _pending_predecessor(service, handlers, lane.definition, delivery)
        in_flight = in_flight_state(lane.work, delivery, service.port.monotonic_ms(), awaited)
    row = explain_stage(
        group_state,
        switches(handler),
        in_flight,
        node=node,
        revision=delivery.revision,
        first_revision=changes.first_revisions.get(handler.name, 0),
        local_history=local_history,
        coalesces=bool(definition.debounce_ms or definition.throttle_ms),
        changed=changes.last_change(handler.name, delivery),
    )
    if definition.submits_jobs and row["stage"] == Stage.DONE and row["because"] is None:
        row["because"] = f"it became a job in the queue {definition.queue}, which has its outcome"
    if row["stage"] == Stage.ELSEWHERE:
        row["because"] += _reported_pause(service, definition, group_state)
    return row


def _reported_pause(
    service: HookService, definition: HandlerDefinition, group_state: GroupEventState
) -> str:
    """Return a clause about the pause of the event's owner, if it has reported one."""
    reports = long_waits.of_group(service.port.connection, group_state.group)
    for wait in reports.get(group_state.owner or "", ()):
        if wait.until_ms is not None:
            left_ms = wait.until_ms - service.port.wall_ms()
            return f"; {describe_open_breaker(definition, wait.reason, left_ms, 'that')}"
    return ""


def switches(handler: KnownHandler) -> HandlerFlags:
    """Return a handler's enabled and removed state in the cluster."""
    registration = handler.registration
    return HandlerFlags(
        is_enabled=handler.is_enabled,
        disabled_reason=None if registration is None else registration.disabled_reason,
        is_removed=handler.is_removed,
        is_of_workers=handler.worker_hook is not None,
    )


def attempts(service: HookService, name: str, revision: int) -> list[dict[str, Any]]:
    """Return the attempts for an event in this node's history."""
    return [
        past.as_dict() | {"node": service.port.node}
        for past in reversed(service.history.of(name))
        if revision in past.revisions
    ]


async def _pending_predecessor(
    service: HookService,
    handlers: Mapping[str, KnownHandler],
    definition: HandlerDefinition,
    delivery: Delivery,
) -> str | None:
    """Return the first handler in `after` that has not finished the event, or None."""
    for other in (handlers[name] for name in definition.after if name in handlers):
        topics = publish_topics(service)
        if (
            other.is_enabled
            and not other.is_removed
            and reaches(await service.router.decide(other.definition, delivery, topics))
            and not all(
                map(is_settled, group_states(service, other, delivery, other.groups_in_use))
            )
        ):
            return other.name
    return next((name for name in definition.after_workers if name not in handlers), None)


async def _changes_since(
    handlers: Sequence[KnownHandler], revision: int, published: Published
) -> ChangesSince:
    """Read the changes since an event from the log, because the state keeps no history."""
    failures: Failures = {}
    if any(may_be_skipped(handler.definition) for handler in handlers):
        failures = failures_of(await published(FAILED, revision), revision)
    starts = {handler.name: handler.definition.start for handler in handlers}
    began: dict[str, int] = {}
    changed: dict[str, int] = {}
    for event in await published(REGISTERED, revision):
        name = event.data[RegisteredData.HANDLER]
        change = event.data[RegisteredData.CHANGE]
        if change == "changed":
            changed[name] = event.revision
        if change == "registered" and name not in began and starts.get(name) != "earliest":
            start = starts.get(name)
            began[name] = start if isinstance(start, int) else event.revision
    settings = await published(SETTINGS_CHANGED, revision)
    topics = [
        event.revision for event in settings if event.data[SettingData.NAME] == PUBLISH_TOPICS
    ]
    last = topics[-1] if topics else None
    return ChangesSince(failures=failures, first_revisions=began, changed=changed, published=last)


def _event_fields(delivery: Delivery, revision: int | None) -> dict[str, Any]:
    event = delivery.event
    return {
        "revision": revision,
        "topic": delivery.topic,
        "key": event.key,
        "actor": event.actor,
        "time_ms": event.wall_ms or None,
        "triggered": delivery.triggered and revision is not None,
        "replayed": delivery.replayed,
        "hops": event.hops,
    }
