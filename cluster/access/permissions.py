"""The permissions that a request requires, including those of every branch of a transaction.

The `permission` column in tremula/requests/ defines them as an action, an action plus the argument
that holds its scope, or a function in this file. The `also` column names a second function for the
state behind a name: a group's dead letters, a schedule's effects, or the queue that a job was moved
to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial
from itertools import chain
from typing import Any, Final

import apsw

from cluster.access import group_permissions, lease_permissions, owner_permissions
from cluster.access.event_permissions import (
    ALL_DATA,
    ALL_KEYS,
    Keys,
    Needs,
    needs_for_pattern,
    needs_for_submitter,
)
from cluster.access.grants import ADMIN, ALL_NAMES, ALL_TOPICS, Grant, Need, concealed
from cluster.etcd import permissions as etcd_permissions
from cluster.locks.queue import parse_key
from hooks.configuration.vetoes import parse_veto
from hooks.jobs.submission import EVENT_TYPE
from hooks.replicated import registrations
from hooks.schedules import state as schedule_state
from hooks.vetoes import state as veto_state
from hooks.vetoes.rule import Operation, Rule
from pubsub.group_state import job_tables as tables
from pubsub.group_state.effect_unit import operations_of
from pubsub.log import last_revision
from pubsub.publishing import replies
from tremula.errors import LimitExceeded, Malformed, Overloaded
from tremula.events.event import JOB_CANCELLING, SYSTEM_TOPICS
from tremula.limits.events import RENEWED_MEMBERS_MAX
from tremula.limits.keys import LEASE_RENEW_IDS_MAX
from tremula.protocol import REQUEST_TEXT_MAX, prefix_range
from tremula.requests import REQUESTS, Request
from tremula.values.arguments import is_count

Args = list[Any]
NeedsFunction = Callable[[Args, apsw.Connection], Needs]

LAG_REVISIONS_MAX: Final = 1_000  # how far this node may lag behind a revision seen elsewhere
_SHAPE_ERRORS: Final = (TypeError, ValueError, IndexError, KeyError, AttributeError, OverflowError)


def needs_of(row: Request, args: Args, connection: apsw.Connection) -> list[Need]:
    """Return all needs of a request. Raises Malformed if the arguments have the wrong shape."""
    try:
        return list(_rule(row.name)(args, connection))
    except _SHAPE_ERRORS:
        raise Malformed(f"{row.name}: the arguments have the wrong shape") from None


def needs_as_owner(
    row: Request, args: Args, grants: Iterable[Grant], connection: apsw.Connection
) -> list[Need] | None:
    """Return the needs of a request about the caller's own webhooks. Raises like `needs_of`."""
    try:
        return owner_permissions.needs_as_owner(row, args, grants, connection)
    except _SHAPE_ERRORS:
        raise Malformed(f"{row.name}: the arguments have the wrong shape") from None


def needs_for_effects(effects: Any, connection: apsw.Connection) -> list[Need]:
    """Return the needs of a stored schedule's effects. Raises like `needs_of`."""
    try:
        return list(_effects(effects, connection))
    except _SHAPE_ERRORS:
        raise Malformed("effects: expected a list of [name, arguments]") from None


@cache
def _rule(name: str) -> NeedsFunction:
    """Return the function that computes a request's needs."""
    row = REQUESTS[name]
    first = _permission(row)
    if not row.also:
        return first
    second = _EXTRA_RULES[row.also]
    return lambda args, connection: chain(first(args, connection), second(args, connection))


def _permission(row: Request) -> NeedsFunction:
    action, _, where = row.permission.partition(" ")
    if action in _RULES:
        return _RULES[action]
    if not where:
        always = (Need(action),) if action else ()
        return lambda args, connection: always
    position = [argument.name for argument in row.arguments].index(where)
    return lambda args, connection: (Need(action, _text(args[position])),)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError
    if len(value) > REQUEST_TEXT_MAX:
        raise LimitExceeded("argument_characters", len(value), REQUEST_TEXT_MAX)
    return value


def _list(value: Any) -> list[Any]:
    """Reject a string or bytes, which would be iterated item by item."""
    if not isinstance(value, list):
        raise TypeError
    return value


def _optional(args: Args, position: int) -> Any:
    return args[position] if len(args) > position else None


# --- keys and events ---


def _range(args: Args, connection: apsw.Connection) -> Needs:
    end = _optional(args, 1)
    yield Need("keys.read", _text(args[0]), None if end is None else _text(end))


def _prefix(args: Args, connection: apsw.Connection) -> Needs:
    prefix = _optional(args, 0)
    return _range([*prefix_range("" if prefix is None else _text(prefix))], connection)


def _pattern(args: Args, connection: apsw.Connection) -> Needs:
    pattern = _optional(args, 0)
    yield Need("topics.read", ALL_TOPICS if pattern is None else _text(pattern))


def _items(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs of a batch: `[[name, argument, ...], ...]`."""
    for name, *arguments in map(_list, _list(args[0])):
        yield from _operation(name, arguments, connection)


def _txn(args: Args, connection: apsw.Connection) -> Needs:
    for compare in _list(args[0]):
        if compare[1:2] == ["lock"]:
            yield _read_lock(compare[0])._replace(alternative="keys.write")
        else:
            yield Need("keys.read", _text(compare[0]))
    for branch in args[1:3]:
        yield from _items([branch or []], connection)


def _events(args: Args, connection: apsw.Connection) -> Needs:
    for item in _list(args[0]):
        yield Need("topics.publish", _text(item[0]))


def _delayed(args: Args, connection: apsw.Connection) -> Needs:
    found = connection.execute("SELECT topic FROM delayed_events WHERE id = ?", (int(args[0]),)).get
    yield Need("topics.publish", ALL_TOPICS if found is None else str(found), is_concealed=True)


def _respond(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs of a reply. A reply to a request that has ended does nothing.

    If this node has not applied the request yet, its topic is unknown. The client gets a retryable
    error if the request may arrive soon.
    """
    request_id = int(args[0])
    topic = replies.topic_of(connection, request_id)
    ahead = request_id - last_revision(connection)
    if topic is not None or ahead > LAG_REVISIONS_MAX:
        yield Need("topics.respond", topic or ALL_TOPICS, is_concealed=True)
    elif ahead > 0:
        raise Overloaded("the node's queue of entries to apply")


def _subscribe(args: Args, connection: apsw.Connection) -> Needs:
    watch, queue = _optional(args, 3), _optional(args, 4)
    if queue is not None and args[0] == SYSTEM_TOPICS[JOB_CANCELLING]:
        return (Need("jobs.read", _text(queue)),)
    keys = prefix_range(_text(watch)) if isinstance(watch, str) and watch else ALL_KEYS
    return _unredacted_read(args[0], keys)


def _read_events(args: Args, connection: apsw.Connection) -> Needs:
    return _unredacted_read(_optional(args, 1), ALL_KEYS)


def _query(args: Args, connection: apsw.Connection) -> Needs:
    fields = _optional(args, 0) or {}
    key = fields.get("key")
    return _unredacted_read(fields.get("pattern"), ALL_KEYS if key is None else (_text(key), None))


def _unredacted_read(pattern: Any, keys: Keys) -> Needs:
    """Redaction cannot hide keys from a filter by key, which would confirm each guess."""
    text = ALL_TOPICS if pattern is None else _text(pattern)
    return needs_for_pattern(text, keys, is_redacted=keys == ALL_KEYS)


def _all_events(args: Args, connection: apsw.Connection) -> Needs:
    return ALL_DATA


# --- leases and locks ---


def _lease(lease_id: Any, action: str = lease_permissions.USE) -> Needs:
    if not is_count(lease_id):
        raise TypeError
    return (Need(action, lease=lease_id),)


def _renew(args: Args, connection: apsw.Connection) -> Needs:
    if len(_list(args[0])) > LEASE_RENEW_IDS_MAX:
        raise LimitExceeded("lease_renew_ids", len(args[0]), LEASE_RENEW_IDS_MAX)
    return chain((Need(lease_permissions.USE),), *map(_lease, args[0]))


def _attach(args: Args, connection: apsw.Connection) -> Needs:
    return () if len(args) < 5 or args[4] is None else _lease(args[4])


def _acquire(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("keys.write", _text(args[0]))
    parsed = parse_key(args[0])
    is_new_lease = _optional(args, 2) is not None
    yield from (Need(lease_permissions.USE),) if not parsed or is_new_lease else _lease(parsed[1])


def _read_lock(name: Any) -> Need:
    return Need("keys.read", *prefix_range(_text(name) + "/"))


# --- groups, queues among them ---


def _by_first_argument(find: Callable[[str, apsw.Connection], Needs]) -> NeedsFunction:
    """Apply `find` to the name in the first argument."""
    return lambda args, connection: find(_text(args[0]), connection)


def _read_group(args: Args, connection: apsw.Connection) -> Needs:
    yield group_permissions.need_for_name("read", _text(args[0]))
    yield from group_permissions.needs_for_group_pattern(args[0], connection)


def _manage_group(args: Args, connection: apsw.Connection) -> Needs:
    yield group_permissions.need_for_name("manage", _text(args[0]))


def _define_group(args: Args, connection: apsw.Connection) -> Needs:
    yield from _manage_group(args, connection)
    yield from needs_for_pattern(_text(args[1]))


def _member(args: Args, connection: apsw.Connection) -> Needs:
    if (group := _optional(args, 1)) is not None:  # the member leaves only this group
        return group_permissions.needs_for_working(_text(group), connection)
    return group_permissions.needs_for_member(_text(args[0]), connection)


def _members(args: Args, connection: apsw.Connection) -> Needs:
    if len(_list(args[0])) > RENEWED_MEMBERS_MAX:
        raise LimitExceeded("renewed_members", len(args[0]), RENEWED_MEMBERS_MAX)
    return chain.from_iterable(_member([member], connection) for member in args[0])


def _complete(args: Args, connection: apsw.Connection) -> Needs:
    """Yield the needs of an ack or a checkpoint, including its effects."""
    yield from group_permissions.needs_for_working(_text(args[0]), connection)
    for unit in _list(args[3]):
        yield from _effects(operations_of(unit), connection)


def _checkpoint(args: Args, connection: apsw.Connection) -> Needs:
    causes = [unit[1] for unit in args[3]]
    dead_letters = [
        dead_letter[0] for partition in _list(args[2]) for dead_letter in _list(partition[6])
    ]
    return group_permissions.needs_for_checkpoint(args[0], [*causes, *dead_letters], connection)


def _edit(args: Args, connection: apsw.Connection) -> Needs:
    """Editing a dead letter delivers data that the original publisher did not send."""
    yield from _manage_group(args, connection)
    yield from group_permissions.needs_for_editing(args[0], args[1], connection)
    yield from _event_job(_optional(args, 3))


def _submit(args: Args, connection: apsw.Connection) -> Needs:
    return Need("jobs.submit", _text(args[0])), *_event_job(_optional(args, 3))


def _event_job(content_type: Any) -> Needs:
    """A handler treats a job of this content type as a log event, like a trigger."""
    return (Need("handlers"),) if content_type == EVENT_TYPE else ()


def _current_queues(action: str, queue: str, job_ids: Any, connection: apsw.Connection) -> Needs:
    """A moved job can still be found through its old queue, but belongs to its current one."""
    current_queues = tables.moved_to(connection, queue, [*filter(is_count, _list(job_ids))])
    return concealed(Need(action, current_queue) for current_queue in current_queues)


def _job_filter(args: Args, connection: apsw.Connection) -> Needs:
    """A filter would confirm guesses at the redacted fields of jobs that contain events."""
    if {"key", "error", "search"}.intersection(_optional(args, 1) or ()):
        for handler in registrations.load_resident(connection).values():
            if handler.policy.get("queue") == args[0]:
                yield from concealed(needs_for_submitter(handler.policy))


def _restart_handler(args: Args, connection: apsw.Connection) -> Needs:
    """Enabling a handler at another position seeks its groups."""
    return (
        ()
        if _optional(args, 1) is None
        else group_permissions.needs_for_handler(_text(args[0]), connection)
    )


def _stored_effects(name: str, connection: apsw.Connection) -> Needs:
    known = schedule_state.find(connection, name)
    return () if known is None else _deferred_effects(known.definition["effects"], connection)


def _new_rule(args: Args, connection: apsw.Connection) -> Needs:
    declared = parse_veto(args[0])[0] if "ask" in args[0] else None
    return () if declared is None else _published_by_rule(declared.rule)


def _stored_rule(name: str, connection: apsw.Connection) -> Needs:
    for status in veto_state.listing(connection):
        if status.rule.name == name:
            yield from _published_by_rule(status.rule)


def _published_by_rule(rule: Rule) -> Needs:
    """A rule with `ask` publishes each write in its scope to that topic."""
    if rule.ask is None:
        return
    yield Need("topics.publish", rule.ask)
    for operation in rule.operations:
        if operation in (Operation.PUT, Operation.DELETE):
            yield Need("keys.read", *(prefix_range(rule.keys) if rule.keys else ALL_KEYS))
        elif operation is Operation.JOB:
            yield Need("jobs.read", rule.queues or ALL_NAMES)
        elif operation is not Operation.MEMBER:
            yield Need("topics.read", rule.topics or ALL_TOPICS)


def _all_schedules(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("schedules.read", ALL_NAMES)


def _define_queue(args: Args, connection: apsw.Connection) -> Needs:
    """A worker may create its queue, but not set any option."""
    alternative = "" if _optional(args, 1) else "jobs.work"
    yield Need("jobs.manage", _text(args[0]), alternative=alternative)


def _move_jobs(args: Args, connection: apsw.Connection) -> Needs:
    """Moving jobs requires managing both the source and the target queue."""
    yield Need("jobs.manage", _text(args[0]))
    yield Need("jobs.manage", _text(args[2]))


def _schedule(args: Args, connection: apsw.Connection) -> Needs:
    """The author of a schedule must be allowed to apply its effects now."""
    yield Need("schedules.write", _text(args[0]))
    yield from _deferred_effects(args[2], connection)


def _override(args: Args, connection: apsw.Connection) -> Needs:
    """An override skips the veto rules, but the operation still needs its usual permissions."""
    yield Need("vetoes.override")
    row = REQUESTS.get(_text(args[1]))
    rule = _rule(row.name) if row and row.is_overridable else partial(_operation, args[1])
    yield from rule(_list(args[2]), connection)


def _backtest(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from ALL_DATA


def _explain(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("observe")
    yield from ALL_DATA


def _webhook(args: Args, connection: apsw.Connection) -> Needs:
    """A caller that configures a webhook must be able to read its events, including past ones."""
    yield Need("handlers")
    yield from owner_permissions.needs_for_change(args, connection)


def _create_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from needs_for_pattern(_text(args[0].get("pattern", ALL_TOPICS)))


def _webhook_response(args: Args, connection: apsw.Connection) -> Needs:
    """A receiver's response may be confidential, even from those who operate the cluster."""
    yield Need("webhooks.answers")


def _test_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield Need("webhooks.answers")


def _effects(effects: Any, connection: apsw.Connection) -> Needs:
    for name, arguments in _list(effects):
        yield from _operation(name, arguments, connection)


def _deferred_effects(effects: Any, connection: apsw.Connection) -> Needs:
    """Yield the needs of a schedule's effects. When they run, anyone may own a lease they name, and
    a job they name may be in any queue."""
    for need in _effects(effects, connection):
        if need.lease:
            yield Need(lease_permissions.MANAGE)
        elif need.action == "jobs.manage":
            yield Need("jobs.manage", ALL_NAMES)
        yield need


def _operation(name: Any, args: Args, connection: apsw.Connection) -> Needs:
    """Return the needs of an operation that is nested in another request."""
    row = REQUESTS.get(_text(name))
    if row is None or not (row.effect or row.in_txn):
        return (Need(ADMIN),)  # the state machine rejects it, so a caller learns nothing by trying
    return _rule(name)(_list(args), connection)


_RULES: Final[dict[str, NeedsFunction]] = {
    "range()": _range,
    "prefix()": _prefix,
    "pattern()": _pattern,
    "items()": _items,
    "txn()": _txn,
    "etcd.txn()": lambda args, connection: etcd_permissions.needs_for_txn(args),
    "etcd.range()": lambda args, connection: (
        etcd_permissions.need_for_range("keys.read", args[0], _optional(args, 1)),
    ),
    "all_keys()": lambda args, connection: (Need("keys.write", *ALL_KEYS),),
    "events()": _events,
    "delayed()": _delayed,
    "respond()": _respond,
    "subscribe()": _subscribe,
    "read()": _read_events,
    "query()": _query,
    "all_events()": _all_events,
    "lease()": lambda args, connection: _lease(args[0]),
    "leases()": _renew,
    "lease.read()": lambda args, connection: _lease(args[0], lease_permissions.READ),
    "lock.acquire()": _acquire,
    "lock.read()": lambda args, connection: (_read_lock(args[0]),),
    "locks.read()": lambda args, connection: (
        Need("keys.read", *prefix_range(_text(_optional(args, 0) or ""))),
    ),
    "group.work()": _by_first_argument(group_permissions.needs_for_working),
    "group.read()": _read_group,
    "group.manage()": _manage_group,
    "group.define()": _define_group,
    "member()": _member,
    "members()": _members,
    "complete()": _complete,
    "letter.edit()": _edit,
    "groups()": lambda args, connection: group_permissions.needs_for_replay(
        int(args[0]), connection
    ),
    "jobs.submit": _submit,
    "queue.define()": _define_queue,
    "job.move()": _move_jobs,
    "schedule()": _schedule,
    "schedules()": _all_schedules,
    "override()": _override,
    "back_test()": _backtest,
    "explain()": _explain,
    "webhook()": _webhook,
    "webhook.create()": _create_webhook,
    "webhook.answer()": _webhook_response,
    "webhook.test()": _test_webhook,
}
_EXTRA_RULES: Final[dict[str, NeedsFunction]] = {
    "pattern": _by_first_argument(group_permissions.needs_for_group_pattern),
    "contents": _by_first_argument(group_permissions.needs_for_contents),
    "letter": lambda args, state: group_permissions.needs_for_dead_letter(args[0], args[1], state),
    "letters": lambda args, state: group_permissions.needs_for_dead_letters(
        args[0], _list(args[1]), state
    ),
    "session": lambda args, state: group_permissions.needs_for_joining(
        args[0], _text(args[1]), args[2], state
    ),
    "lease": _attach,
    "named events": _checkpoint,
    "moved job": lambda args, state: _current_queues("jobs.read", args[0], args[1:2], state),
    "moved jobs": lambda args, state: _current_queues("jobs.manage", args[0], args[1], state),
    "job filter": _job_filter,
    "effects": _by_first_argument(_stored_effects),
    "start": _restart_handler,
    "handler contents": _by_first_argument(group_permissions.needs_for_handler),
    "new rule": _new_rule,
    "stored rule": _by_first_argument(_stored_rule),
}
