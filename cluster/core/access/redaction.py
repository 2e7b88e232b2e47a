"""Remove from a response the data that the caller's grants do not cover.

The column `redact` of tremula/requests/ names a function of this file or of a feature. Names,
settings and counters stay. Keys, values, payloads and error texts are replaced by `REDACTED`.

If the column has the name in brackets, the result is a list, and the function gets each item. A
function computes the permissions (*needs*) for seeing the data, and asks `request.allows`.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import apsw
import msgpack

from cluster.core.access import group_permissions
from cluster.core.access.arguments import named
from cluster.core.access.event_permissions import (
    ALL_DATA,
    all_quotes,
    needs_for_disabled_reason,
    needs_for_event,
    needs_for_job,
    needs_for_pattern,
    needs_for_submitter,
    needs_for_topic,
)
from cluster.core.access.permissions import needs_as_owner, needs_of
from cluster.core.access.rules import (
    Grants,
    Needs,
    Redacting,
    feature_rules,
    may_read_origin,
    needs_for_origin,
)
from cluster.core.machine.access.grants import Need, first_missing
from cluster.core.system.findings import QuotingDetail
from hooks.configuration.definition import GROUP_PREFIX
from hooks.replicated import registrations
from pubsub import log
from pubsub.consumer_groups import dead_letters
from pubsub.group_state import job_tables as tables
from tremula.errors import Rejected, TremulaError
from tremula.events.event import Event
from tremula.events.packed_events import PackedEvents
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.protocol import prefix_range
from tremula.requests import REQUESTS, Request
from tremula.values.rejection import split_hint

REDACTED: Final = "[redacted]"
REDACTED_JSON: Final = f'"{REDACTED}"'
Row = dict[str, Any]

_GROUP_PREFIXES: Final = {
    "unknown_group": "", "unknown_queue": QUEUE_PREFIX, "unknown_handler": GROUP_PREFIX,
    "unknown_webhook": GROUP_PREFIX,
}  # fmt: skip
"""For each rejection that may suggest a name, the prefix that turns it into a group name."""


def restricted(grants: Grants | None) -> Grants | None:
    """Return the grants, or None if they allow reading all data, so that nothing is redacted."""
    return None if grants is None or first_missing(grants, ALL_DATA) is None else grants


def redact(
    row: Request, args: list[Any], result: Any, grants: Grants, connection: apsw.Connection
) -> Any:
    """Return the result of a successful request as its caller may see it."""
    if result is None:
        return None
    column, request = row.redact, Redacting(named(row.name, args), grants, connection)
    name = column.strip("[]")
    function = _FUNCTIONS.get(name) or feature_rules().redactions[name]
    if column.startswith("["):
        return [function(each, request) for each in result]
    return function(result, request)


def redact_events(events: Sequence[Event], grants: Grants) -> list[Event]:
    """Return events without what they quote from outside the grants."""
    quoting = all_quotes()
    return [_event(event, grants) if event.topic in quoting else event for event in events]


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


def _event(event: Event, grants: Grants) -> Event:
    quote = all_quotes()[event.topic]
    if first_missing(grants, quote.needs(event)) is None:
        return event
    hidden = quote.hidden_positions()
    data = (blank(item) if at in hidden else item for at, item in enumerate(event.data))
    return event._replace(key=None, data=tuple(data), correlation_id=None, traceparent=None)


def blank(value: Any) -> Any:
    """Return a value of the same type without the content."""
    if isinstance(value, str):
        return REDACTED
    if isinstance(value, bytes):
        return REDACTED.encode()
    return type(value)() if isinstance(value, dict | list | tuple) else value


def without(row: Row, *fields: str) -> Row:
    return {name: blank(value) if name in fields else value for name, value in row.items()}


# --- events and groups ---


def _page(page: Sequence[Any], request: Redacting) -> Any:
    events, *cursors = page
    return redact_events(events, request.grants), *cursors


def _fetched(result: list[Any], request: Redacting) -> Any:
    """Omit leased events that the caller may not read. Hot path.

    Unless the member asks for them and gives them back, they are redelivered when the lease
    expires, and become dead letters if no member may read them.
    """
    has_jobs = tables.is_queue(request.connection, request.args.group)
    unreadable: list[tuple[int, str]] = []
    topics: dict[str, bool] = {}  # whether all events of the topic are readable

    def may_read(topic: str) -> bool:
        if topic not in topics:
            topics[topic] = request.allows(needs_for_pattern(topic))
        return topics[topic]

    def is_readable(event: Event | int) -> bool:
        if isinstance(event, int):  # retention removed it
            return True
        if has_jobs:
            missing = first_missing(
                request.grants, _needs_for_leased_job(request.connection, event)
            )
            if missing is not None:
                unreadable.append((event.revision, missing.action))
            return missing is None
        return may_read(event.topic)

    token, deadline_ms, items, *rest = result
    if items and isinstance(items[0], PackedEvents):
        if all(may_read(topic) for each in items for topic in each.topics()):
            return result
        items = [[each.attempt, event] for each in items for event in each.decode(Event)]
    # An item is `[attempt, event]`. A redelivery has the original event as its third item.
    leased = [item for item in items if is_readable(item[2] if len(item) > 2 else item[1])]
    if unreadable and request.args.tells_lease and request.args.tells_unreadable:
        rest.append(unreadable)
    return [token, deadline_ms, leased, *rest]


def _needs_for_leased_job(connection: apsw.Connection, job: Event) -> Needs:
    """Yield the needs of a worker for reading a job of its queue. Hot path."""
    if job.causation_id is not None:
        yield from needs_for_origin(connection, job.revision, is_worker=True)
    yield from needs_for_job(job)


def _dead_letter(letter: Row, request: Redacting) -> Row:
    event = letter.get("event")
    is_job = tables.is_queue(request.connection, request.args.group)
    if event is not None:
        needs = needs_for_job(event) if is_job else needs_for_event(event)
    elif is_job:
        needs = needs_for_job_name(letter["topic"], request)
    else:
        needs = needs_for_topic(letter["topic"], letter["key"])
    if request.allows(needs) and (not is_job or _may_read_origin(letter["revision"], request)):
        return letter
    hidden = without(letter, "topic", "key", "error", "failures")
    return hidden if event is None else {**hidden, "event": None}


def _may_read_origin(job_id: int, request: Redacting) -> bool:
    queue = request.args.group.removeprefix(QUEUE_PREFIX)
    return may_read_origin(request.connection, request.grants, queue, job_id)


def _replay(replay: Row, request: Redacting) -> Row:
    pattern = replay["pattern"]
    needs = ALL_DATA if pattern is None else needs_for_topic(pattern, replay["key"])
    return replay if request.allows(needs) else without(replay, "key")


def needs_for_job_name(name: str | None, request: Redacting) -> Needs:
    """Return the needs for a job in a listing, which does not load payloads."""
    handler = registrations.find(request.connection, name or "")
    return () if handler is None else needs_for_submitter(msgpack.unpackb(handler.policy))


# --- handlers ---


def without_reason(row: Row) -> Row:
    quotes_error = needs_for_disabled_reason(row["disabled_reason"])
    return without(row, "disabled_reason") if quotes_error else row


def _handler(handler: Row, request: Redacting) -> Row:
    """Hide errors, except those that `dlq.list` shows to the caller."""
    if "letters" not in handler:
        return without_reason(handler)
    letters = []
    for letter in handler["letters"]:
        group = letter.get("group") or handler["groups"][0]
        is_shown = _is_listed(group, letter["revision"], request)
        letters.append(letter if is_shown else without(letter, "error"))
    shown = {**without_reason(handler), "letters": letters, "dead_letters": letters}
    if failing := handler.get("failing_keys"):
        prefix = handler["definition"]["keys"]
        shown["failing_keys"] = [_failing_key(each, prefix, request) for each in failing]
    return shown


def _failing_key(failing: Row, prefix: str, request: Redacting) -> Row:
    """The error of `on_reset`, which has no key, needs the grant for the whole prefix."""
    keys = prefix_range(prefix) if failing["key"] is None else (failing["key"],)
    is_shown = request.allows([Need("keys.read", *keys)])
    return failing if is_shown else without(failing, "key", "error")


def _is_listed(group: str, revision: int, request: Redacting) -> bool:
    """Return whether a `dlq.list` is allowed, and shows a dead letter unredacted."""
    row, args, connection = REQUESTS["dlq.list"], [group], request.connection
    listing = Redacting(named(row.name, args), request.grants, connection)
    if not listing.allows(needs_of(row, args, connection)):
        own = needs_as_owner(row, args, listing.grants, connection)
        if own is None or not listing.allows(own):
            return False
    found = dead_letters.listing(connection, group, after=revision - 1, limit=1) or []
    return any(
        each["revision"] == revision and _dead_letter(each, listing) is each for each in found
    )


def _outcome(outcome: Row, request: Redacting) -> Row:
    if failure := outcome.get("failure"):
        failed = log.event_at(request.connection, failure["revision"])
        if not (failed and request.allows(needs_for_event(failed))):
            outcome = {**outcome, "failure": without(failure, "error")}
    event = log.event_at(request.connection, outcome["revision"])
    is_readable = outcome["state"] == "pending" or (
        event and request.allows(needs_for_event(event))
    )
    return outcome if is_readable else without(outcome, "because")


def _finding(finding: Row, request: Redacting) -> Row:
    """Drop the error that a finding quotes, or a handler's whole detail if it is not marked."""
    detail = finding["detail"]
    if isinstance(detail, QuotingDetail):
        return {**finding, "detail": detail.summary}
    return without(finding, "detail") if finding["check"] == "handlers" else finding


_FUNCTIONS: Final[dict[str, Callable[[Any, Redacting], Any]]] = {
    "page": _page, "fetched": _fetched, "letter": _dead_letter, "replay": _replay,
    "handler": _handler, "outcome": _outcome, "finding": _finding,
}  # fmt: skip
