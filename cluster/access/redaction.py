"""Remove from a response the data that the caller's grants do not cover.

The column `redact` of tremula/requests/ names a function of this file. Names, settings and
counters stay. Keys, values, payloads and error texts are replaced by `REDACTED`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from cluster.access import group_permissions
from cluster.access.event_permissions import (
    ALL_DATA,
    QUOTES,
    Needs,
    needs_for_disabled_reason,
    needs_for_event,
    needs_for_job,
    needs_for_objection,
    needs_for_pattern,
    needs_for_submitter,
    needs_for_topic,
)
from cluster.access.grants import Grant, Need, first_missing
from cluster.access.lease_permissions import writable_prefixes
from cluster.access.owner_permissions import READ
from cluster.access.permissions import needs_for_effects
from cluster.etcd.permissions import needs_for_stored_data
from cluster.findings import QuotingDetail
from hooks.configuration.definition import GROUP_PREFIX
from hooks.jobs.submission import EVENT_TYPE
from hooks.replicated import owners, registrations
from hooks.vetoes.state import VETOED, ActiveRules
from pubsub import log
from pubsub.group_state import job_tables as tables
from tremula.errors import DefiniteError, Rejected, TremulaError
from tremula.events.event import Event
from tremula.events.packed_events import PackedEvents
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.protocol import prefix_range
from tremula.requests import Request
from tremula.values.rejection import Rejection, split_hint

REDACTED: Final = "[redacted]"
EFFECTS_CHECKED_BYTES_MAX: Final = 128 * 1024
"""Effects in one redacted page of schedules: each of them is checked in the event loop."""
Grants = Iterable[Grant]
Row = dict[str, Any]

_READ_ACTIONS: Final = {
    "keys.write": "keys.read", "topics.publish": "topics.read", "topics.respond": "topics.read",
    "jobs.submit": "jobs.read", "jobs.manage": "jobs.read",
}  # fmt: skip
_GROUP_PREFIXES: Final = {
    "unknown_group": "", "unknown_queue": QUEUE_PREFIX, "unknown_handler": GROUP_PREFIX,
    "unknown_webhook": GROUP_PREFIX,
}  # fmt: skip
"""For each rejection that may suggest a name, the prefix that turns it into a group name."""


class _Request(NamedTuple):
    """A request whose result is being redacted."""

    args: list[Any]
    grants: Grants
    connection: apsw.Connection

    def allows(self, needs: Needs) -> bool:
        return first_missing(self.grants, needs) is None


def restricted(grants: Grants | None) -> Grants | None:
    """Return the grants, or None if they allow reading all data, so that nothing is redacted."""
    return None if grants is None or first_missing(grants, ALL_DATA) is None else grants


def redact(
    row: Request, args: list[Any], result: Any, grants: Grants, connection: apsw.Connection
) -> Any:
    """Return the result of a successful request as its caller may see it."""
    if result is None:
        return None
    column, request = row.redact, _Request(args, grants, connection)
    function = _FUNCTIONS[column.strip("[]")]
    if column.startswith("["):
        return [function(each, request) for each in result]
    return function(result, request)


def redact_events(events: Sequence[Event], grants: Grants) -> list[Event]:
    """Return events without what they quote from outside the grants."""
    return [_event(event, grants) if event.topic in QUOTES else event for event in events]


def without_foreign_hint(error: TremulaError, grants: Grants | None) -> TremulaError:
    """Drop a "did you mean" that names something which the caller cannot list or use."""
    if not isinstance(error, Rejected) or error.code not in _GROUP_PREFIXES:
        return error
    detail, suggested = split_hint(error.detail)
    if suggested is None or grants is None:
        return error
    group = _GROUP_PREFIXES[error.code] + suggested
    options = Need("observe"), group_permissions.need_for_name("read", group)
    if any(first_missing(grants, [need]) is None for need in options):
        return error
    return replace(error, detail=detail)


def redact_veto(
    result: object, name: str, args: list[Any], grants: Grants, active: ActiveRules | None
) -> object:
    """Return the result of a request in `SHOWS_STORED_DATA`. If a rule's reason could quote what
    the caller may not read, replace it with the text that the rule has for all requests."""
    if not isinstance(result, Rejection) or result.code != VETOED:
        return result
    if first_missing(grants, SHOWS_STORED_DATA[name](args, grants)) is None:
        return result
    refuser = result.detail.partition(": ")[0]
    reasons = (
        rule.fixed_reason for rule in (active.rules if active else ()) if rule.name == refuser
    )
    return Rejection(VETOED, f"{refuser}: {next(reasons, '') or REDACTED}")


SHOWS_STORED_DATA: Final[dict[str, Callable[[list[Any], Grants], Needs]]] = {
    "etcd.txn": lambda args, grants: needs_for_stored_data(args),
    "lease.revoke": lambda args, grants: (
        Need("keys.read", *prefix_range(prefix)) for prefix in writable_prefixes(grants)
    ),
}
"""The requests that show veto rules keys or values which their caller did not send, each with the
needs for reading those."""


def _event(event: Event, grants: Grants) -> Event:
    quote = QUOTES[event.topic]
    if first_missing(grants, quote.needs(event)) is None:
        return event
    data = (_blank(item) if at in quote.positions else item for at, item in enumerate(event.data))
    return event._replace(key=None, data=tuple(data), correlation_id=None, traceparent=None)


def _blank(value: Any) -> Any:
    """Return a value of the same type without the content."""
    if isinstance(value, str):
        return REDACTED
    if isinstance(value, bytes):
        return REDACTED.encode()
    return type(value)() if isinstance(value, dict | list | tuple) else value


def _without(row: Row, *fields: str) -> Row:
    return {name: _blank(value) if name in fields else value for name, value in row.items()}


def _lease(lease: Row, request: _Request) -> Row:
    readable = [key for key in lease["keys"] if request.allows([Need("keys.read", key)])]
    return {**lease, "keys": readable}


# --- events and groups ---


def _page(page: Sequence[Any], request: _Request) -> Any:
    return redact_events(page[0], request.grants), *page[1:]


def _fetched(result: list[Any], request: _Request) -> Any:
    """Omit leased events that the caller may not read. Hot path.

    They are redelivered when the lease expires, and become dead letters if no member may read them.
    """
    has_jobs = tables.is_queue(request.connection, request.args[0])
    topics: dict[str, bool] = {}  # whether all events of the topic are readable

    def may_read(topic: str) -> bool:
        if topic not in topics:
            topics[topic] = request.allows(needs_for_pattern(topic))
        return topics[topic]

    def is_readable(event: Event | int) -> bool:
        if isinstance(event, int):  # retention removed it
            return True
        if has_jobs:
            return event.data[1] != EVENT_TYPE or request.allows(needs_for_job(event))
        return may_read(event.topic)

    items = result[2]
    if items and isinstance(items[0], PackedEvents):
        if all(may_read(topic) for each in items for topic in each.topics()):
            return result
        items = [[each.attempt, event] for each in items for event in each.decode(Event)]
    # A redelivery has the original event as its third item.
    leased = [item for item in items if is_readable(item[2] if len(item) > 2 else item[1])]
    return [*result[:2], leased, *result[3:]]


def _dead_letter(letter: Row, request: _Request) -> Row:
    event = letter.get("event")
    if not tables.is_queue(request.connection, request.args[0]):
        needs = (
            needs_for_topic(letter["topic"], letter["key"])
            if event is None
            else needs_for_event(event)
        )
    else:
        needs = (
            _needs_for_job_name(letter["topic"], request) if event is None else needs_for_job(event)
        )
    if request.allows(needs):
        return letter
    hidden = _without(letter, "topic", "key", "error", "failures")
    return hidden if event is None else {**hidden, "event": None}


def _replay(replay: Row, request: _Request) -> Row:
    pattern = replay["pattern"]
    needs = ALL_DATA if pattern is None else needs_for_topic(pattern, replay["key"])
    return replay if request.allows(needs) else _without(replay, "key")


# --- jobs that contain an event (hooks/jobs/submission.py) ---


def _needs_for_job_name(name: str | None, request: _Request) -> Needs:
    """Return the needs for a job in a listing, which does not load payloads."""
    handler = registrations.find(request.connection, name or "")
    return () if handler is None else needs_for_submitter(msgpack.unpackb(handler.policy))


def _listed_job(job: Row, request: _Request) -> Row:
    if job["order_key"] is None or request.allows(_needs_for_job_name(job["name"], request)):
        return job
    return _without(job, "order_key", "held_by")


def _job(job: Row, request: _Request) -> Row:
    current_queue = tables.locate(request.connection, *request.args[:2])
    event = current_queue and tables.event_of(
        request.connection, QUEUE_PREFIX + current_queue[1], request.args[1]
    )
    if not event or request.allows(needs_for_job(event)):
        return job
    return _without(job, "order_key", "held_by", "payload", "log", "result", "error", "failures")


# --- schedules ---


def _schedule(schedule: Row, request: _Request) -> Row:
    """Show the data of the effects to a caller who could read it or write it."""
    effects = schedule["definition"]["effects"]
    try:
        needs = needs_for_effects(effects, request.connection)
    except DefiniteError:  # the effects are malformed, or wait for a later request
        needs = list(ALL_DATA)
    reads = [need._replace(action=_READ_ACTIONS.get(need.action, need.action)) for need in needs]
    if request.allows(reads):
        return schedule
    if request.allows(needs):  # the error of a job belongs to its queue
        job_needs = (need for need in reads if need.action == "jobs.read")
        return schedule if request.allows(job_needs) else _without(schedule, "error")
    targets = [
        [name, [_target(name, at, each) for at, each in enumerate(args)]] for name, args in effects
    ]
    definition = {**schedule["definition"], "effects": targets}
    return {**_without(schedule, "error"), "definition": definition}


def _schedules(page: list[Row], request: _Request) -> list[Row]:
    """End the page early if it has many effects. Clients keep reading until a page is empty."""
    redacted: list[Row] = []
    size = 0
    for schedule in page:
        size += len(msgpack.packb(schedule["definition"]["effects"]))
        if redacted and size > EFFECTS_CHECKED_BYTES_MAX:
            break
        redacted.append(_schedule(schedule, request))
    return redacted


def _target(effect: str, position: int, argument: Any) -> Any:
    """Keep the key, topic, queue or job name of an effect."""
    is_name = isinstance(argument, str) and position <= (effect == "job.submit")
    return argument if is_name else _blank(argument)


# --- handlers, webhooks and veto rules ---


def _without_reason(row: Row) -> Row:
    return (
        _without(row, "disabled_reason")
        if needs_for_disabled_reason(row["disabled_reason"])
        else row
    )


def _handler(handler: Row, request: _Request) -> Row:
    """Hide errors, which may quote anything that the handler has read."""
    redacted = {**_without_reason(handler)}
    for field in ("letters", "dead_letters"):
        if isinstance(handler.get(field), list):
            redacted[field] = [_without(letter, "error") for letter in handler[field]]
    return redacted


def _outcome(outcome: Row, request: _Request) -> Row:
    event = log.event_at(request.connection, outcome["revision"])
    is_readable = outcome["state"] == "pending" or (
        event and request.allows(needs_for_event(event))
    )
    return outcome if is_readable else _without(outcome, "because")


def _finding(finding: Row, request: _Request) -> Row:
    """Drop the error that a finding quotes, or a handler's whole detail if it is not marked."""
    detail = finding["detail"]
    if isinstance(detail, QuotingDetail):
        return {**finding, "detail": detail.summary}
    return _without(finding, "detail") if finding["check"] == "handlers" else finding


def _delivery(delivery: Row, request: _Request, webhook: str | None = None) -> Row:
    """Hide the error and the receiver's headers unless the caller may read what was sent."""
    webhook = webhook or request.args[0]
    if _is_own(owners.find(request.connection, webhook), request):
        return delivery  # its own receiver got the request, and wrote the response
    handler = registrations.find(request.connection, webhook)
    needs: Needs = ALL_DATA
    if handler is not None and delivery["revision"] > handler.revision:  # under this pattern
        needs = needs_for_pattern(msgpack.unpackb(handler.policy)["pattern"])
    return delivery if request.allows(needs) else _without(delivery, "topic", "error", "headers")


def _webhook(webhook: Row, request: _Request) -> Row:
    last = webhook["last"] and _delivery(webhook["last"], request, webhook["webhook"])
    if not _is_own(webhook["owner"], request):
        return {**_without_reason(webhook), "last": last}
    if not request.allows(needs_for_pattern(webhook["events"])):
        webhook = _without_reason(webhook)
    return webhook if request.allows([Need("observe")]) else {**webhook, "actor": None}


def _is_own(owner: str | None, request: _Request) -> bool:
    return owner is not None and request.allows([Need(READ, owner)])


def _rule(rule: Row, request: _Request) -> Row:
    last = rule["last"]
    if last is None or request.allows(needs_for_objection(last["operation"], last["about"])):
        return rule
    return {**rule, "last": _without(last, "about", "reason")}


_FUNCTIONS: Final[dict[str, Callable[[Any, _Request], Any]]] = {
    "page": _page, "fetched": _fetched, "letter": _dead_letter, "replay": _replay, "job": _job,
    "listed_job": _listed_job, "schedule": _schedule, "handler": _handler, "outcome": _outcome,
    "finding": _finding, "delivery": _delivery, "webhook": _webhook, "rule": _rule,
    "schedules": _schedules, "lease": _lease,
}  # fmt: skip
