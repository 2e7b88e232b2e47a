"""Represent the changes that a request would make as events for veto rules to evaluate.

A *veto rule* can refuse or rewrite a write before it is proposed. `items_of` splits any request
into one `ProposedItem` for each put, delete, publish, reply or job. `delivery_of` then builds an
item's event. An item keeps a reference into the request (`holder`), so that a rule can replace the
value in place. The arguments of a put are `[key, value, ttl_ms, expected_revision, lease,
keep_ttl]`.

A rule sees what a handler would get if the request were applied: the same topics, payloads and
fields (docs/reference/events.md), but before the event exists. Pure code, no I/O.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from cluster.core.access.arguments import named
from cluster.core.access.permissions import as_list
from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import EACH
from cluster.features.etcd import vetoes as etcd_vetoes
from cluster.features.leases import table as lease_table
from cluster.features.vetoes.operations import WITH_EFFECTS
from hooks.vetoes.rule import Operation
from pubsub.group_state.effect_unit import operations_of
from pubsub.publishing import replies
from tremula.effects import Effect
from tremula.errors import Malformed
from tremula.events.event import (
    CLUSTER_NODE_ADDED,
    KV_DELETE_COMMITTED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
    Event,
)
from tremula.jobs.options import JSON
from tremula.jobs.periodic import RegisteredSchedule
from tremula.limits.keys import KEY_BYTES_MAX, TTL_MS_MAX
from tremula.requests import REQUESTS
from tremula.runtime.api.delivery import Delivery
from tremula.values.arguments import is_count
from tremula.values.counters import is_amount

NO_REVISION: Final = 0
_new = tuple.__new__  # three times as fast as a named tuple's constructor
_WRITTEN: Final = SYSTEM_TOPICS[KV_WRITE_COMMITTED]
_DELETED: Final = SYSTEM_TOPICS[KV_DELETE_COMMITTED]
_ADDED: Final = SYSTEM_TOPICS[CLUSTER_NODE_ADDED]


class KeyState(NamedTuple):
    """The state of a key before a change."""

    create_revision: int
    mod_revision: int
    version: int


ABSENT: Final = KeyState(NO_REVISION, NO_REVISION, 0)


class ProposedItem(NamedTuple):
    """One change that a request would make."""

    operation: str
    about: str  # the key, the topic, the queue or the member
    args: list[Any]  # the operation's arguments
    holder: list[Any]  # the list in the request that contains them
    offset: int = 0  # their start index in that list
    branch: tuple[int, int] | None = None  # identifies its transaction and the branch
    before: KeyState | None = None  # set if an earlier item of the request changes the key
    unit: int = 0  # in a request with the effects of several events: the event's index
    amount: int | None = None  # of an increment, whose `args` are those of a put (increments.py)

    @property
    def is_listed(self) -> bool:
        """Whether it deletes a key that only the state names: one of a lease or of a range."""
        return self.operation == Operation.DELETE and not self.holder

    @property
    def lacks_value(self) -> bool:
        """Whether it is an increment whose sum is invalid, or not needed by an enforced rule."""
        return self.amount is not None and not self.args[1]

    @property
    def keeps_ttl(self) -> bool:
        """Whether it is an increment or a put that leaves an existing key's expiry as it is."""
        if self.amount is not None:
            return True
        match self.args:
            case [_key, _value, _ttl_ms, _expected_revision, _lease, keep_ttl, *_]:
                return self.operation == Operation.PUT and keep_ttl is True
        return False

    def rewrite(self, value: bytes) -> None:
        """Replace the value that the request writes."""
        position = _VALUES[self.operation]
        if value != self.args[position]:  # a put that keeps the stored value stays traceable
            self.args[position] = self.holder[self.offset + position] = value


class RequestNotApplied(Exception):
    """A reply refers to a request that this node has not applied yet."""


def items_of(name: str, args: list[Any], machine: Machine) -> Iterator[ProposedItem]:
    """Yield every change that a request could make, in any branch. Hot path.

    Raises Malformed for arguments that the state machine would reject, so that nothing bypasses the
    rules by being misparsed. Raises RequestNotApplied for a reply whose topic `machine` does not
    know yet.
    """
    try:
        # A series: one kind of request, with the arguments of several calls.
        if name == EACH:
            repeated, calls, *_ = args
            for call in as_list(calls):
                if item := _item(repeated, call, machine, call, 0, None):
                    yield item
        elif name in WITH_EFFECTS:
            for number, unit in enumerate(as_list(named(name, args).effects)):
                for item in effects_of(operations_of(unit), machine):
                    yield item._replace(unit=number)
        elif name == "job.define":
            yield from _scheduled_jobs(args)
        elif name == "lease.revoke":
            lease = _count(named(name, args).id)
            for key in lease_table.keys_of(machine.connection, lease):
                yield ProposedItem(Operation.DELETE.value, key, [key, None, lease], [])
        elif name == "etcd.txn":  # no item sees another: only one branch may change a key
            changes = etcd_vetoes.changes(args, machine.connection)
            for number, (kind, native, holder) in enumerate(changes):
                if item := _item(kind, native, machine, holder, 1, (id(args), number)):
                    yield item
        elif name == "lock.acquire":  # a put with a lease, whose id no rule sees
            key, value, *_ = args
            if item := _item("put", [key, value, None, None, 1], machine, args, 0, None):
                yield item
        elif name == "lock.release":
            yield from _items_of("delete", args[:1], machine)
        else:
            yield from _items_of(name, args, machine)
    except TypeError, ValueError, LookupError, AttributeError:
        raise Malformed(f"{name}: the arguments have the wrong shape") from None


def _scheduled_jobs(args: list[Any]) -> Iterator[ProposedItem]:
    """Yield the job that each schedule of a worker's functions would submit."""
    queue, _member, functions, *_ = args
    for function in as_list(functions):
        for row in as_list(function.get("schedules") or []):
            submission = [queue, function["name"], RegisteredSchedule(*row).payload, JSON]
            yield ProposedItem(Operation.JOB.value, _text(queue), submission, as_list(row))


def effects_of(effects: Any, machine: Machine) -> Iterator[ProposedItem]:
    """Yield the changes that a list of effects would make."""
    for name, arguments in as_list(effects):
        yield from _items_of(name, arguments, machine)


def _items_of(name: str, args: list[Any], machine: Machine) -> Iterator[ProposedItem]:
    """Yield the items of an operation that can be an effect.

    The column `nests` of the request table says what a compound operation contains: the `events` of
    a batch of publishes, the `items` of a batch, or the two `branches` of a transaction.
    """
    if name in _PLAIN:
        if item := _item(name, args, machine, args, 0, None):
            yield item
        return
    nests = REQUESTS[name].nests if name in REQUESTS else ""
    if nests == "events":
        for arguments in as_list(named(name, args).items):
            yield from _items_of("publish", arguments, machine)
    elif nests in ("items", "branches"):
        for number, calls in enumerate(args[:1] if nests == "items" else args[1:3]):
            branch = None if nests == "items" else (id(args), number)
            for call in as_list(calls or []):
                if as_list(call)[0] in _PLAIN and (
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
) -> ProposedItem | None:
    """Return the item of a single write, or None if the state machine will not write it."""
    operation = _PLAIN[name]
    if args.__class__ is not list:
        raise TypeError
    about = _topic_of(args[0], machine) if operation == _RESPOND else _text(args[0])
    if about is None or len(about) > KEY_BYTES_MAX:  # no topic or queue is that long either
        return None
    if name == "increment":  # the value is filled in if a rule reads it
        increment = named("increment", args)
        put = [about, b"", increment.ttl_ms, None, increment.lease]
        return ProposedItem(operation, about, put, holder, offset, branch, amount=_amount(args))
    return _new(ProposedItem, (operation, about, args, holder, offset, branch, None, 0, None))


def _amount(args: list[Any]) -> int:
    given = named("increment", args).amount
    amount = 1 if given is None else given
    if not is_amount(amount):
        raise TypeError
    return amount


def _topic_of(request_id: Any, machine: Machine) -> str | None:
    """Return the topic of a request, or None if the request has ended."""
    if _count(request_id) > machine.revision:
        raise RequestNotApplied
    return replies.topic_of(machine.connection, request_id)


def delivery_of(item: ProposedItem, before: KeyState, actor: str | None, now_ms: int) -> Delivery:
    """Build the event that a handler would get; it has no revision yet. Raises Malformed for
    arguments of a wrong type. Hot path."""
    # `_new` takes the fields of `Event` and `Delivery` in order. The constants stand for the trace
    # ids, log position and flags that a proposed event does not have.
    topic, key, data = _EVENTS[item.operation](item, before, now_ms)
    event = _new(
        Event,
        (NO_REVISION, topic, key, data, actor, None, None, 0, None, now_ms, NO_REVISION, 0, 0),
    )
    return _new(Delivery, (event, topic, False, None, 0, False))


_Built = tuple[str, str | None, tuple[Any, ...]]


def _put(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    put = named("put", item.args)
    value = put.get("value")
    ttl_ms = put.ttl_ms
    if value.__class__ is not bytes:
        raise Malformed("put: the value must be bytes")
    if ttl_ms.__class__ is etcd_vetoes.KeptExpiry:
        ttl_ms = ttl_ms.wall_ms - now_ms
    elif ttl_ms is not None and not (is_count(ttl_ms) and ttl_ms <= TTL_MS_MAX):
        raise Malformed(f"put: ttl_ms must be from 1 to {TTL_MS_MAX}")
    expires_ms = None if ttl_ms is None else now_ms + ttl_ms
    if put.lease is not None:
        expires_ms = now_ms  # its lease may end at any time
    key_state = before.create_revision, before.version + 1, before.mod_revision
    return _WRITTEN, item.about, (value, *key_state, expires_ms)


def _delete(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    """Build a delete's event. An item of a revocation has the lease as its third argument."""
    leases = filter(is_count, item.args[2:3])
    return _DELETED, item.about, (before.mod_revision, before.version, *leases)


def _publish(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    """Build a publish's event. Rules do not see options such as message ids."""
    event = named("publish", item.args)
    return _user_event(
        item.about, event.get("key"), event.get("payload"), event.content_type, event.headers
    )


def _respond(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    """Build a reply's event as if it were published on the topic of its request."""
    reply = named("respond", item.args)
    return _user_event(item.about, None, reply.get("payload"), reply.content_type, reply.headers)


def _job(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    """Build a job's event. Its name is the topic, as for handlers, and its queue is the key."""
    job = named("job.submit", item.args)
    name = job.get("name")
    return _user_event(name, item.about, job.get("payload"), job.content_type, job.headers)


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


def _member(item: ProposedItem, before: KeyState, now_ms: int) -> _Built:
    return _ADDED, None, (item.about, named("member.add", item.args).address, "learner")


_EVENTS: Final[dict[str, Callable[[ProposedItem, KeyState, int], _Built]]] = {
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
    if row.vetoed and (row.effect or row.vetoed == Operation.PUBLISH) and not row.nests
}
"""The operation of each request that is a single write. Strings are quicker keys than enums."""
_RESPOND: Final = Operation.RESPOND.value
_TEXT: Final = (str, type(None))
KEY_OPERATIONS: Final = frozenset((Operation.PUT.value, Operation.DELETE.value))
_VALUES: Final[dict[str, int]] = {Operation.PUT: 1, Operation.PUBLISH: 2, Operation.JOB: 2}
"""The position of the written value among each operation's arguments."""


def value_of(item: ProposedItem, effect: Effect) -> bytes | None:
    """Return the value that an effect writes in place of an item, or None if the target differs."""
    position = _VALUES.get(item.operation)
    if position is None or _PLAIN.get(effect.name) != item.operation:
        return None
    about, value = effect.arguments[0], effect.arguments[position]
    return value if about == item.about and isinstance(value, bytes) else None


def _count(value: Any) -> int:
    if not is_count(value):
        raise TypeError
    return int(value)


def _text(value: Any) -> str:
    if value.__class__ is not str:
        raise TypeError
    return str(value)
