"""The permissions that a request requires, including those of every branch of a transaction.

A `Need` is one required permission: an action and its scope. The column `permission` of the request
table (tremula/requests/) has one of three forms:

- an action, such as `observe`;
- an action and the argument that holds its scope, such as `keys.read key`;
- the name of a function, such as `txn()`, from `_RULES` below or from a feature (rules.py).

The column `also` names a second function, for needs that depend on the state, such as those for a
group's dead letters. The column `handles` names a third, for reading the events or jobs that a
member reports on. Arguments are not validated yet, so one of a wrong shape raises Malformed.
"""

from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain
from typing import Any, Final

import apsw

from cluster.core.access import group_permissions
from cluster.core.access.arguments import Args, named
from cluster.core.access.event_permissions import (
    ALL_DATA,
    ALL_KEYS,
    Keys,
    needs_for_output,
    needs_for_pattern,
)
from cluster.core.access.rules import Needs, NeedsFunction, feature_rules
from cluster.core.machine.access.grants import ADMIN, ALL_TOPICS, Grant, Need
from hooks.attempts.job_submission import EVENT_TYPE
from pubsub.group_state.effect_unit import operations_of, revision_of
from pubsub.log import last_revision
from pubsub.publishing import replies
from tremula.errors import LimitExceeded, Malformed, Overloaded
from tremula.events.event import JOB_CANCELLING, SYSTEM_TOPICS
from tremula.events.topics import OUTPUT_TOPIC
from tremula.limits.events import RENEWED_MEMBERS_MAX
from tremula.protocol import REQUEST_TEXT_MAX, prefix_range
from tremula.requests import REQUESTS, Request
from tremula.requests.types.groups import PartitionProgress
from tremula.values.read_sets import is_range

LAG_REVISIONS_MAX: Final = 1_000  # how far this node may lag behind a revision seen elsewhere
SHAPE_ERRORS: Final = (TypeError, ValueError, IndexError, KeyError, AttributeError, OverflowError)


def needs_of(row: Request, args: list[Any], connection: apsw.Connection) -> list[Need]:
    """Return the needs of a request. Raises Malformed if the arguments have the wrong shape."""
    return _evaluate(rule_of(row.name), row, args, connection)


def needs_of_handled(row: Request, args: list[Any], connection: apsw.Connection) -> list[Need]:
    """Return the needs for reading what a request reports on. Raises like `needs_of`.

    This reads the log, so call it only if the caller has all that `needs_of` returns.
    """
    rule = _RULES.get(row.handles) or feature_rules().needs[row.handles]
    return _evaluate(rule, row, args, connection)


def _evaluate(
    rule: NeedsFunction, row: Request, args: list[Any], connection: apsw.Connection
) -> list[Need]:
    try:
        return list(rule(named(row.name, args), connection))
    except SHAPE_ERRORS:
        raise Malformed(f"{row.name}: the arguments have the wrong shape") from None


def needs_as_owner(
    row: Request, args: list[Any], grants: Iterable[Grant], connection: apsw.Connection
) -> list[Need] | None:
    """Return the alternative needs of a request about the caller's own webhook or handler.

    They are tried if the caller lacks those of `needs_of`. Return None if there is no such
    alternative. Raises Malformed if the arguments have the wrong shape.
    """
    try:
        for rule in filter(None, (row.for_owner, row.for_deployer)):
            needs = feature_rules().owner_rules[rule](
                row, named(row.name, args), grants, connection
            )
            if needs is not None:
                return needs
        return None
    except SHAPE_ERRORS:
        raise Malformed(f"{row.name}: the arguments have the wrong shape") from None


@cache
def rule_of(name: str) -> NeedsFunction:
    """Return the function that computes a request's needs."""
    row, rules = REQUESTS[name], {**_RULES, **feature_rules().needs}
    first = rules.get(row.permission.partition(" ")[0]) or _permission(row)
    if not row.also:
        return first
    second = rules[row.also]
    return lambda args, connection: chain(first(args, connection), second(args, connection))


def _permission(row: Request) -> NeedsFunction:
    action, _, where = row.permission.partition(" ")
    if not where:
        always = (Need(action),) if action else ()
        return lambda args, connection: always
    return lambda args, connection: (Need(action, as_text(getattr(args, where))),)


def as_text(value: Any) -> str:
    """Return an argument that must be a string of bounded length."""
    if not isinstance(value, str):
        raise TypeError
    if len(value) > REQUEST_TEXT_MAX:
        raise LimitExceeded("argument_characters", len(value), REQUEST_TEXT_MAX)
    return value


def as_list(value: Any) -> list[Any]:
    """Reject a string or bytes, which would be iterated item by item."""
    if not isinstance(value, list):
        raise TypeError
    return value


# --- keys and events ---


def _range(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("keys.read", as_text(args.start), None if args.end is None else as_text(args.end))


def _prefix(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("keys.read", *prefix_range("" if args.prefix is None else as_text(args.prefix)))


def _pattern(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("topics.read", ALL_TOPICS if args.pattern is None else as_text(args.pattern))


def _counter(args: Args, connection: apsw.Connection) -> Needs:
    """An increment reads its key even as an effect: which amounts overflow reveals the value."""
    key = as_text(args.key)
    return Need("keys.write", key), Need("keys.read", key)


def _items(items: Any, connection: apsw.Connection) -> Needs:
    """Yield the needs of a batch: `[[name, argument, ...], ...]`."""
    for name, *arguments in map(as_list, as_list(items)):
        yield from needs_for_operation(name, arguments, connection)


def _txn(args: Args, connection: apsw.Connection) -> Needs:
    rules = feature_rules().compares
    for compare in as_list(args.compares):
        match compare:
            case [name, str(field), *_] if field in rules:
                yield rules[field](name)
            case _:
                key, *_ = as_list(compare)
                yield Need("keys.read", as_text(key))
    for branch in (args.get("success"), args.failure):
        yield from _items(branch or [], connection)


def _read_set(args: Args, connection: apsw.Connection) -> Needs:
    """Checking a value needs `keys.read`. A revision needs `keys.write`, like a conditional put."""
    for key, expected in map(as_list, as_list(args.reads)):
        end = as_text(expected[0]) if is_range(expected) else None
        yield Need("keys.write" if type(expected) is int else "keys.read", as_text(key), end)


def _events(args: Args, connection: apsw.Connection) -> Needs:
    for topic, *_ in map(as_list, as_list(args.items)):
        yield Need("topics.publish", as_text(topic))


def _delayed(args: Args, connection: apsw.Connection) -> Needs:
    query = (
        "SELECT topic FROM delayed_events WHERE id = ?1"
        " UNION SELECT topic FROM timers WHERE id = ?1"  # which may have fired
    )
    found = connection.execute(query, (int(args.id),)).get
    yield Need("topics.publish", ALL_TOPICS if found is None else str(found), is_concealed=True)


def _respond(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs of a reply. A reply to a request that has ended does nothing.

    If this node has not applied the request yet, its topic is unknown. The client gets a retryable
    error if the request may arrive soon.
    """
    request_id = int(args.id)
    topic = replies.topic_of(connection, request_id)
    ahead = request_id - last_revision(connection)
    if topic is not None or ahead > LAG_REVISIONS_MAX:
        yield Need("topics.respond", topic or ALL_TOPICS, is_concealed=True)
    elif ahead > 0:
        raise Overloaded("the node's queue of entries to apply")


def _subscribe(args: Args, connection: apsw.Connection) -> Needs:
    """Return the needs of a subscription, or of a ticket, which names its prefix differently."""
    queue, key = args.get("queue"), args.key
    prefix = args.get("watch") or args.get("key_prefix")
    if queue is not None and args.pattern == SYSTEM_TOPICS[JOB_CANCELLING]:
        return (Need("jobs.read", as_text(queue)),)
    if args.pattern == OUTPUT_TOPIC and (needs := needs_for_output(key, connection)):
        return needs
    if key is not None:
        return _unredacted_read(args.pattern, (as_text(key), None))
    keys = prefix_range(as_text(prefix)) if isinstance(prefix, str) and prefix else ALL_KEYS
    return _unredacted_read(args.pattern, keys)


def _read_events(args: Args, connection: apsw.Connection) -> Needs:
    return _unredacted_read(args.pattern, ALL_KEYS)


def _query(args: Args, connection: apsw.Connection) -> Needs:
    fields = args.filter or {}
    key = fields.get("key")
    keys = ALL_KEYS if key is None else (as_text(key), None)
    is_by_text = isinstance(fields.get("correlation_id"), str)  # an integer is only a revision
    return _unredacted_read(fields.get("pattern"), keys, is_by_correlation=is_by_text)


def _unredacted_read(pattern: Any, keys: Keys, *, is_by_correlation: bool = False) -> Needs:
    """Return the needs for reading events by a pattern and a filter.

    Normally, fields outside the grants are redacted. But a filter by key or correlation id would
    confirm a guess at such a field, so it needs the grants for the unredacted events.
    """
    text = ALL_TOPICS if pattern is None else as_text(pattern)
    return needs_for_pattern(text, keys, is_redacted=keys == ALL_KEYS and not is_by_correlation)


def _all_events(args: Args, connection: apsw.Connection) -> Needs:
    return ALL_DATA


# --- groups, queues among them ---


def by_first_argument(find: Callable[[str, apsw.Connection], Needs]) -> NeedsFunction:
    """Apply `find` to the name in the first argument."""
    return lambda args, connection: find(as_text(args.subject), connection)


def _read_group(args: Args, connection: apsw.Connection) -> Needs:
    yield group_permissions.need_for_name("read", as_text(args.group))
    yield from group_permissions.needs_for_group_pattern(args.group, connection)


def _manage_group(args: Args, connection: apsw.Connection) -> Needs:
    yield group_permissions.need_for_name("manage", as_text(args.group))


def _define_group(args: Args, connection: apsw.Connection) -> Needs:
    yield from _manage_group(args, connection)
    yield from needs_for_pattern(as_text(args.pattern))


def _member(args: Args, connection: apsw.Connection) -> Needs:
    if (group := args.get("group")) is not None:  # the member leaves only this group
        return group_permissions.needs_for_working(as_text(group), connection)
    return group_permissions.needs_for_member(as_text(args.member), connection)


def _members(args: Args, connection: apsw.Connection) -> Needs:
    if len(as_list(args.members)) > RENEWED_MEMBERS_MAX:
        raise LimitExceeded("renewed_members", len(args.members), RENEWED_MEMBERS_MAX)
    for member in args.members:
        yield from group_permissions.needs_for_member(as_text(member), connection)


def _complete(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs of an ack or a checkpoint, including its effects."""
    yield from group_permissions.needs_for_working(as_text(args.group), connection)
    for unit in as_list(args.effects):
        yield from needs_for_effects(operations_of(unit), connection)


def _checkpoint(args: Args, connection: apsw.Connection) -> Needs:
    revisions = [revision for _partition, revision, *_ in map(as_list, args.effects)]
    for row in map(as_list, as_list(args.partitions)):
        dead_letters = as_list(PartitionProgress(*row).dead_letters)
        revisions += (revision for revision, *_ in map(as_list, dead_letters))
    return group_permissions.needs_for_handled(args.group, revisions, connection)


def _settle(args: Args, connection: apsw.Connection) -> Needs:
    # A unit without operations only carries a traceparent.
    revisions = [revision_of(unit) for unit in args.effects if operations_of(unit)]
    return group_permissions.needs_for_handled(args.group, revisions, connection)


def _edit(args: Args, connection: apsw.Connection) -> Needs:
    """Editing a dead letter delivers data that the original publisher did not send."""
    yield from _manage_group(args, connection)
    yield from group_permissions.needs_for_editing(args.group, args.revision, connection)
    yield from needs_for_content_type(args.content_type)


def needs_for_content_type(content_type: Any) -> Needs:
    """A handler treats a job of this content type as a log event, like a trigger."""
    return (Need("handlers"),) if content_type == EVENT_TYPE else ()


def _restart_handler(args: Args, connection: apsw.Connection) -> Needs:
    """Enabling a handler at another position seeks its groups."""
    return (
        ()
        if args.start is None
        else group_permissions.needs_for_handler(as_text(args.subject), connection)
    )


def _backtest(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from ALL_DATA


def _explain(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("observe")
    yield from ALL_DATA


def needs_for_effects(effects: Any, connection: apsw.Connection) -> Needs:
    for name, arguments in as_list(effects):
        yield from needs_for_operation(name, arguments, connection)


def needs_for_operation(name: Any, args: Any, connection: apsw.Connection) -> Needs:
    """Return the needs of an operation that is nested in another request."""
    row = REQUESTS.get(as_text(name))
    if row is None or not (row.effect or row.in_txn):
        return (Need(ADMIN),)  # the state machine rejects it, so a caller learns nothing by trying
    return rule_of(name)(named(name, as_list(args)), connection)


_RULES: Final[dict[str, NeedsFunction]] = {
    # By the column `permission`:
    "range()": _range,
    "prefix()": _prefix,
    "pattern()": _pattern,
    "counter()": _counter,
    "items()": lambda args, connection: _items(args.items, connection),
    "txn()": _txn,
    "read_set()": _read_set,
    "events()": _events,
    "delayed()": _delayed,
    "respond()": _respond,
    "subscribe()": _subscribe,
    "read()": _read_events,
    "query()": _query,
    "all_events()": _all_events,
    "group.work()": by_first_argument(group_permissions.needs_for_working),
    "group.read()": _read_group,
    "group.manage()": _manage_group,
    "group.define()": _define_group,
    "member()": _member,
    "members()": _members,
    "complete()": _complete,
    "letter.edit()": _edit,
    "groups()": lambda args, connection: group_permissions.needs_for_replay(
        int(args.id), connection
    ),
    "back_test()": _backtest,
    "explain()": _explain,
    # By the column `also`:
    "pattern": by_first_argument(group_permissions.needs_for_group_pattern),
    "contents": by_first_argument(group_permissions.needs_for_contents),
    "letter": lambda args, state: group_permissions.needs_for_dead_letter(
        args.group, args.revision, state
    ),
    "letters": lambda args, state: group_permissions.needs_for_dead_letters(
        args.group, as_list(args.revisions), state
    ),
    "session": lambda args, state: group_permissions.needs_for_joining(
        args.group, as_text(args.member), args.ttl_ms, state
    ),
    "start": _restart_handler,
    "handler contents": by_first_argument(group_permissions.needs_for_handler),
    # By the column `handles`:
    "checkpoint": _checkpoint,
    "settle": _settle,
}
