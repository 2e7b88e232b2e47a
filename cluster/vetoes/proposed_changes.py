"""What a request would do, in the form of the events that rules are asked about.

A rule sees what a handler would get if the request was done: the same topics, payloads and fields
(docs/reference/events.md), before there is an event. Deciding code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from cluster.errors import Malformed
from cluster.limits import KEY_BYTES_MAX, TTL_MS_MAX
from cluster.machine.machine import Machine
from cluster.machine.operations import EACH
from cluster.requests import REQUESTS
from cluster.vetoes.operations import WITH_EFFECTS
from hooks.delivery import Delivery
from hooks.effects import Effect
from hooks.vetoes.rule import Operation
from pubsub.arguments import is_count
from pubsub.consumer_groups.effect_unit import operations_of
from pubsub.events import (
    CLUSTER_NODE_ADDED,
    KV_DELETE_COMMITTED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
    Event,
)
from pubsub.publishing import replies

NO_REVISION: Final = 0
_new = tuple.__new__  # a third of the time that the constructor of a named tuple takes
_WRITTEN: Final = SYSTEM_TOPICS[KV_WRITE_COMMITTED]
_DELETED: Final = SYSTEM_TOPICS[KV_DELETE_COMMITTED]
_ADDED: Final = SYSTEM_TOPICS[CLUSTER_NODE_ADDED]


class Before(NamedTuple):
    """How a key is when it is changed."""

    create_revision: int
    mod_revision: int
    version: int


ABSENT: Final = Before(NO_REVISION, NO_REVISION, 0)


class Item(NamedTuple):
    """One thing that a request would do."""

    operation: str
    about: str  # the key, the topic, the queue or the member
    args: list[Any]  # as the operation has them
    holder: list[Any]  # the list of the request in which they stand
    offset: int = 0  # where they begin there
    branch: tuple[int, int] | None = None  # identifies its transaction, and the branch in that
    before: Before | None = None  # of a key that an earlier item of the request changes
    unit: int = 0  # of a request with the effects of several events: whose it is

    def rewrite(self, value: bytes) -> None:
        """Have the request write something else."""
        position = _VALUES[self.operation]
        self.args[position] = self.holder[self.offset + position] = value


class NotYetHere(Exception):
    """A request is answered that this node has not heard of."""


def items_of(name: str, args: list[Any], machine: Machine) -> Iterator[Item]:
    """All that a request would do, also in a branch that may not be taken; raises Malformed for
    what the state machine would refuse: nothing may pass for being misunderstood. Raises NotYetHere
    for a reply whose topic `machine` cannot tell yet. HOT."""
    try:
        if name == EACH:
            for call in _list(args[1]):
                if item := _item(args[0], call, machine, call, 0, None):
                    yield item
        elif name in WITH_EFFECTS:
            for number, unit in enumerate(_list(args[3])):
                for item in effects_of(operations_of(unit), machine):
                    yield item._replace(unit=number)
        else:
            yield from _items_of(name, args, machine)
    except (TypeError, ValueError, LookupError, AttributeError):
        raise Malformed(f"{name}: its arguments have another form") from None


def effects_of(effects: Any, machine: Machine) -> Iterator[Item]:
    """What effects would do."""
    for name, arguments in _list(effects):
        yield from _items_of(name, arguments, machine)


def _items_of(name: str, args: list[Any], machine: Machine) -> Iterator[Item]:
    """Yield the items of an operation that can be an effect."""
    if name in _PLAIN:
        if item := _item(name, args, machine, args, 0, None):
            yield item
        return
    nests = REQUESTS[name].nests if name in REQUESTS else ""
    if nests == "events":
        for arguments in _list(args[0]):
            yield from _items_of("publish", arguments, machine)
    elif nests in ("items", "branches"):
        for number, calls in enumerate(args[:1] if nests == "items" else args[1:3]):
            branch = None if nests == "items" else (id(args), number)
            for call in _list(calls or []):
                if _list(call)[0] in _PLAIN and (
                    item := _item(call[0], call[1:], machine, call, 1, branch)
                ):
                    yield item


def _item(
    name: str,
    args: list[Any],
    machine: Machine,
    holder: list[Any],
    offset: int,
    branch: tuple[int, int] | None,
) -> Item | None:
    """Return the item of a single write, or None if the state machine will not write it."""
    operation = _PLAIN[name]
    if args.__class__ is not list:
        raise TypeError
    about = _topic_of(args[0], machine) if operation == _RESPOND else _text(args[0])
    if about is None or len(about) > KEY_BYTES_MAX:  # no topic or queue is that long either
        return None
    return _new(Item, (operation, about, args, holder, offset, branch, None, 0))


def _topic_of(identity: Any, machine: Machine) -> str | None:
    """Of a request; None if it is over."""
    if not is_count(identity):
        raise TypeError
    if identity > machine.revision:
        raise NotYetHere
    return replies.topic_of(machine.connection, identity)


def delivery_of(item: Item, before: Before, actor: str | None, now_ms: int) -> Delivery:
    """Build the event that a handler would get; it has no revision yet. Raises Malformed for
    arguments of a wrong type. Hot path."""
    topic, key, data = _EVENTS[item.operation](item, before, now_ms)
    event = _new(
        Event,
        (NO_REVISION, topic, key, data, actor, None, None, 0, None, now_ms, NO_REVISION, 0, 0),
    )
    return _new(Delivery, (event, topic, False, None, 0, False))


_Built = tuple[str, str | None, tuple[Any, ...]]


def _put(item: Item, before: Before, now_ms: int) -> _Built:
    args = item.args
    value, ttl_ms = args[1] if len(args) > 1 else None, args[2] if len(args) > 2 else None
    if value.__class__ is not bytes:
        raise Malformed("put: the value must be bytes")
    if ttl_ms is not None and not (is_count(ttl_ms) and ttl_ms <= TTL_MS_MAX):
        raise Malformed(f"put: ttl_ms must be from 1 to {TTL_MS_MAX}")
    expires_ms = None if ttl_ms is None else now_ms + ttl_ms
    standing = before.create_revision, before.version + 1, before.mod_revision
    return _WRITTEN, item.about, (value, *standing, expires_ms)


def _delete(item: Item, before: Before, now_ms: int) -> _Built:
    return _DELETED, item.about, (before.mod_revision, before.version)


def _publish(item: Item, before: Before, now_ms: int) -> _Built:
    """Options (message ids, expected revisions) are the cluster's business."""
    return _user_event(item.about, *item.args[1:5])


def _respond(item: Item, before: Before, now_ms: int) -> _Built:
    """As if the reply was published under the topic of its request."""
    return _user_event(item.about, None, *item.args[1:4])


def _job(item: Item, before: Before, now_ms: int) -> _Built:
    """Its name is the topic, as for the handler that does it; its queue is the key."""
    name = item.args[1] if len(item.args) > 1 else None
    return _user_event(name, item.about, *item.args[2:5])


def _user_event(
    topic: Any, key: Any = None, payload: Any = None, content_type: Any = None, headers: Any = None
) -> _Built:
    if payload.__class__ is not bytes:
        raise Malformed("the payload must be bytes")
    if not (topic.__class__ is str and key.__class__ in _TEXT and content_type.__class__ in _TEXT):
        raise Malformed("the name, the key and the content type must be strings")
    if headers is not None and not (
        headers.__class__ is dict and set(map(type, (*headers, *headers.values()))) <= {str}
    ):
        raise Malformed("the headers must be a map of strings")
    return topic, key, (payload, content_type, headers)


def _member(item: Item, before: Before, now_ms: int) -> _Built:
    return _ADDED, None, (item.about, item.args[1], "learner")


_EVENTS: Final[dict[str, Callable[[Item, Before, int], _Built]]] = {
    Operation.PUT.value: _put,
    Operation.DELETE.value: _delete,
    Operation.PUBLISH.value: _publish,
    Operation.RESPOND.value: _respond,
    Operation.JOB.value: _job,
    Operation.MEMBER.value: _member,
}
_PLAIN: Final = {
    name: row.vetoed
    for name, row in REQUESTS.items()
    if row.effect and row.vetoed and not row.nests
}
"""The operation of each request that is a single write. Strings are quicker keys than enums."""
_RESPOND: Final = Operation.RESPOND.value
_TEXT: Final = (str, type(None))
OF_KEYS: Final = frozenset((Operation.PUT.value, Operation.DELETE.value))
_VALUES: Final[dict[str, int]] = {Operation.PUT: 1, Operation.PUBLISH: 2, Operation.JOB: 2}
"""Where among its arguments an operation has what it writes."""


def value_of(item: Item, effect: Effect) -> bytes | None:
    """What an effect writes in the place of an item; None if it is about something else."""
    position = _VALUES.get(item.operation)
    if position is None or _PLAIN.get(effect.name) != item.operation:
        return None
    about, value = effect.arguments[0], effect.arguments[position]
    return value if about == item.about and isinstance(value, bytes) else None


def _list(value: Any) -> list[Any]:
    """Require a list: a long string could be iterated too."""
    if not isinstance(value, list):
        raise TypeError
    return value


def _text(value: Any) -> str:
    if value.__class__ is not str:
        raise TypeError
    return str(value)
