"""What a request needs its caller to be granted, down to the last branch of a transaction.

The column `permission` of cluster/requests.py says it: an action, an action and the argument that
says where, or a function of this file. Everything shows more than its own row seems to say: events
of the cluster tell keys and values, effects are writes, a group hands out what its pattern matches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final

import apsw

from cluster.access.grants import ADMIN, Need
from cluster.errors import Malformed, Overloaded
from cluster.protocol import prefix_range
from cluster.requests import REQUESTS, Request
from hooks.configuration.definition import GROUP_PREFIX
from hooks.replicated import endpoints
from pubsub.consumer_groups import membership
from pubsub.consumer_groups.effect_unit import operations_of
from pubsub.consumer_groups.group_tables import load_group
from pubsub.jobs.options import QUEUE_PREFIX
from pubsub.log import last_revision
from pubsub.publishing import replies
from pubsub.topics import pattern_covers, patterns_overlap

Args = list[Any]
Needs = Iterable[Need]

ALL: Final = "*"  # of names
ALL_TOPICS: Final = ">"
BEHIND_MAX: Final = 1_000  # revisions that a node may lack which somebody heard of elsewhere
_ALL_KEYS: Final = Need("keys.read", "", "")
_KEY_EVENTS: Final = "hooks.kv.>"
_JOB_EVENTS: Final = "hooks.job.>"


def needs_of(row: Request, args: Args, connection: apsw.Connection) -> list[Need]:
    """All of them; raises Malformed where the arguments do not say what is meant."""
    try:
        return list(_rule(row.name)(args, connection))
    except (TypeError, ValueError, IndexError, KeyError, AttributeError):
        raise Malformed(f"{row.name}: its arguments have another form") from None


@cache
def _rule(name: str) -> Callable[[Args, apsw.Connection], Needs]:
    """How the needs of a request are found."""
    row = REQUESTS[name]
    action, _, where = row.permission.partition(" ")
    if action in _RULES:
        return _RULES[action]
    if not where:
        always = (Need(action),) if action else ()
        return lambda args, connection: always
    position = [argument.name for argument in row.arguments].index(where)
    return lambda args, connection: (Need(action, _text(args[position])),)


def reading(pattern: str, keys: tuple[str, str | None] = ("", "")) -> Iterator[Need]:
    """To see the events that match, of all keys or of a range of them.

    Who may read a key may see what happened to it.
    """
    if not (keys != ("", "") and pattern_covers(_KEY_EVENTS, pattern)):
        yield Need("topics.read", pattern)
    if patterns_overlap(_KEY_EVENTS, pattern):
        yield Need("keys.read", *keys)
    if patterns_overlap(_JOB_EVENTS, pattern):
        yield Need("jobs.read", ALL)


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value


def _optional(args: Args, position: int) -> Any:
    return args[position] if len(args) > position else None


# --- keys and events ---


def _range(args: Args, connection: apsw.Connection) -> Needs:
    end = _optional(args, 1)
    yield Need("keys.read", _text(args[0]), None if end is None else _text(end))


def _items(args: Args, connection: apsw.Connection) -> Needs:
    """A batch: `[[name, argument, ...], ...]`."""
    for name, *arguments in args[0]:
        yield from _operation(name, arguments, connection)


def _txn(args: Args, connection: apsw.Connection) -> Needs:
    for compare in args[0]:
        yield Need("keys.read", _text(compare[0]))
    for branch in args[1:3]:
        yield from _items([branch or []], connection)


def _events(args: Args, connection: apsw.Connection) -> Needs:
    for item in args[0]:
        yield Need("topics.publish", _text(item[0]))


def _delayed(args: Args, connection: apsw.Connection) -> Needs:
    found = connection.execute("SELECT topic FROM delayed_events WHERE id = ?", (int(args[0]),)).get
    yield Need("topics.publish", ALL_TOPICS if found is None else str(found))


def _respond(args: Args, connection: apsw.Connection) -> Needs:
    """Where nobody waits any more a reply does nothing. A request that this node has not applied
    yet may be anybody's: the client comes again, if there may be one soon."""
    identity = int(args[0])
    topic = replies.topic_of(connection, identity)
    ahead = identity - last_revision(connection)
    if topic is not None or ahead > BEHIND_MAX:
        yield Need("topics.respond", topic or ALL_TOPICS)
    elif ahead > 0:
        raise Overloaded("the node's queue of entries to apply")


def _subscribe(args: Args, connection: apsw.Connection) -> Needs:
    watch = _optional(args, 3)
    keys = prefix_range(watch) if isinstance(watch, str) and watch else ("", "")
    return reading(_text(args[0]), keys)


def _read_events(args: Args, connection: apsw.Connection) -> Needs:
    pattern = _optional(args, 1)
    return reading(ALL_TOPICS if pattern is None else _text(pattern))


def _query(args: Args, connection: apsw.Connection) -> Needs:
    fields = _optional(args, 0) or {}
    key, pattern = fields.get("key"), fields.get("pattern")
    return reading(
        ALL_TOPICS if pattern is None else _text(pattern),
        ("", "") if key is None else (_text(key), None),
    )


def _all_events(args: Args, connection: apsw.Connection) -> Needs:
    return reading(ALL_TOPICS)


# --- groups, queues among them ---


def _group(verb: str) -> Callable[[Args, apsw.Connection], Needs]:
    """What `verb` says is done with the group that is named first."""

    def needs(args: Args, connection: apsw.Connection) -> Needs:
        return _of_group(verb, _text(args[0]), connection)

    return needs


def _of_group(verb: str, name: str, connection: apsw.Connection) -> Needs:
    if name.startswith(QUEUE_PREFIX):
        yield Need(f"jobs.{verb}", name.removeprefix(QUEUE_PREFIX))
        return
    if name.startswith(GROUP_PREFIX):
        yield Need("observe" if verb == "read" else "handlers")
    else:
        yield Need("groups.read" if verb == "read" else "groups.use", name)
    if verb != "manage" and (group := load_group(connection, name)) is not None:
        yield from reading(group.pattern)


def _define_group(args: Args, connection: apsw.Connection) -> Needs:
    yield from _of_group("manage", _text(args[0]), connection)
    yield from reading(_text(args[1]))


def _member(args: Args, connection: apsw.Connection) -> Needs:
    for group in membership.groups_of(connection, _text(args[0])):
        yield from _of_group("work", group.name, connection)


def _complete(args: Args, connection: apsw.Connection) -> Needs:
    """An ack or a checkpoint, with what is to be done beside."""
    yield from _of_group("work", _text(args[0]), connection)
    for unit in args[3]:
        yield from _effects(operations_of(unit), connection)


def _edit(args: Args, connection: apsw.Connection) -> Needs:
    """Somebody is handed what others did not publish."""
    yield from _of_group("manage", _text(args[0]), connection)
    if (group := load_group(connection, args[0])) is not None:
        yield Need("topics.publish", group.pattern)


def _all_groups(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("groups.use", ALL)


def _all_schedules(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("schedules.read", ALL)


def _move_jobs(args: Args, connection: apsw.Connection) -> Needs:
    """Out of one queue and into another."""
    yield Need("jobs.manage", _text(args[0]))
    yield Need("jobs.manage", _text(args[2]))


def _schedule(args: Args, connection: apsw.Connection) -> Needs:
    """Whoever says what happens later must be allowed to do it now."""
    yield Need("schedules.write", _text(args[0]))
    yield from _effects(args[2], connection)


def _override(args: Args, connection: apsw.Connection) -> Needs:
    """Without asking the veto rules; what is done must be allowed as always."""
    yield Need("vetoes.override")
    yield from _operation(args[1], args[2], connection)


def _back_test(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from reading(ALL_TOPICS)


def _explain(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("observe")
    yield from reading(ALL_TOPICS)


def _webhook(args: Args, connection: apsw.Connection) -> Needs:
    """Whoever says where events go must be allowed to read them: those that went there, too."""
    yield Need("handlers")
    known = endpoints.find(connection, args[0])
    if known is not None:
        yield from reading(_text(known.definition["pattern"]))
    definition = args[1] if len(args) > 1 and isinstance(args[1], dict) else {}
    if (pattern := definition.get("pattern")) is not None:
        yield from reading(_text(pattern))


def _create_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield from reading(_text(args[0].get("pattern", ALL_TOPICS)))


def _answer_of_webhook(args: Args, connection: apsw.Connection) -> Needs:
    """What a receiver says may be meant for nobody who only looks after the cluster."""
    yield Need("webhooks.answers")


def _test_webhook(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("handlers")
    yield Need("webhooks.answers")


def _effects(effects: Any, connection: apsw.Connection) -> Needs:
    for name, arguments in effects:
        yield from _operation(name, arguments, connection)


def _operation(name: Any, args: Args, connection: apsw.Connection) -> Needs:
    """Of what is done inside of another request."""
    row = REQUESTS.get(_text(name))
    if row is None or not (row.effect or row.in_txn):
        return (Need(ADMIN),)  # the state machine refuses it; nobody learns why by trying
    return _rule(name)(args, connection)


_RULES: Final[dict[str, Callable[[Args, apsw.Connection], Needs]]] = {
    "range()": _range,
    "items()": _items,
    "txn()": _txn,
    "events()": _events,
    "delayed()": _delayed,
    "respond()": _respond,
    "subscribe()": _subscribe,
    "read()": _read_events,
    "query()": _query,
    "all_events()": _all_events,
    "group.work()": _group("work"),
    "group.read()": _group("read"),
    "group.manage()": _group("manage"),
    "group.define()": _define_group,
    "member()": _member,
    "complete()": _complete,
    "letter.edit()": _edit,
    "groups()": _all_groups,
    "job.move()": _move_jobs,
    "schedule()": _schedule,
    "schedules()": _all_schedules,
    "override()": _override,
    "back_test()": _back_test,
    "explain()": _explain,
    "webhook()": _webhook,
    "webhook.create()": _create_webhook,
    "webhook.answer()": _answer_of_webhook,
    "webhook.test()": _test_webhook,
}
