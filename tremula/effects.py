"""Effects: writes as values, to be committed together.

    return publish("orders.seen", b"...")           # a hook, which writes keys through its store
    delivery.ack([put("seen/" + event.key, b"1")])  # a consumer
    client.txn([compare("lock", "exists", "=", False)], [put("lock", b"me")])

The effects of a handler or consumer are committed with the event's completion: in order, atomically
and exactly once. If one is rejected (for a wrong expected revision or a reserved topic, say), none
is applied and the event becomes a dead letter with the reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    SupportsIndex,
    Unpack,
    cast,
    overload,
)

from tremula.groups.steps import operation_steps
from tremula.jobs.functions import DEFINITION, WORKFLOW, Submittable, shows_first_overload
from tremula.limits.events import INTEGER_MAX
from tremula.values import hazards
from tremula.values.lease_ids import parse_lease_id
from tremula.values.units import Duration, delay_in_ms, in_ms

if TYPE_CHECKING:  # every client imports this module
    from tremula.events.event import Event
    from tremula.jobs.options import JobOptions


REPLY_MS: Final = 60_000
"""The default time within which a request can be answered."""
_LISTS: Final = (list, tuple)  # faster than a union
_SCALARS: Final = frozenset((bytes, str, int))
Operation = list[object]  # `[name, argument, ...]`, an item of a batch or transaction


class _Source:
    """Lets a `put` keep its unencoded value for the store's checks, outside an effect's fields."""

    __slots__ = ("_unencoded",)


@dataclass(frozen=True, slots=True)
class Effect(_Source):
    """One replicated operation, with the name and arguments that the state machine expects."""

    name: str  # a request of docs/reference/requests.md
    arguments: tuple[object, ...]  # its arguments, in order

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the name and the argument list, like a hand-written effect."""
        return iter((self.name, list(self.arguments)))

    def to_wire(self) -> Operation:
        return [self.name, list(self.arguments)]

    @property
    def steps(self) -> int:
        """The estimated work of applying it."""
        return operation_steps(self.name, self.arguments)

    @property
    def size_bytes(self) -> int:
        return 16 + _size(self.arguments)


Effects = Effect | list[Effect]
"""One or more effects, which a job or a step may return instead of a result."""


@dataclass(frozen=True)
class WithEffects[T]:
    """The result of a job, a step or a workflow, and effects that commit with it."""

    result: T  # the value that the caller receives
    effects: Iterable[Effect]  # the changes to apply exactly once


def put(
    key: str,
    value: object,
    *,
    ttl: Duration | None = None,
    expected_revision: int | None = None,
    lease: SupportsIndex | str | None = None,
    keep_ttl: bool | None = None,
) -> Effect:
    """Write a key, optionally with a `ttl` like "1h".

    A value of bytes is stored unchanged, a string as UTF-8, and any other as JSON.

    `expected_revision=0` requires that the key does not exist. With a `lease` (or its id, as an
    integer or in hexadecimal) instead of a `ttl`, the key is deleted when the lease ends.
    With `keep_ttl`, an existing key keeps its TTL or lease, and those two apply only to a new key.
    `keep_ttl=False` says that a key which the function's store has read is to become permanent.
    """
    arguments: tuple[object, ...] = (
        _text("key", key),
        _value(value),
        _number("ttl", in_ms("ttl", ttl), 1),
        _number("expected_revision", expected_revision, 0),
    )
    if keep_ttl is not None:
        arguments += (None if lease is None else lease_id(lease), bool(keep_ttl))
    elif lease is not None:  # a fifth argument that is null is a mark; see values/expiries.py
        arguments += (lease_id(lease),)
    effect = Effect("put", arguments)
    if type(value) not in _SCALARS:
        object.__setattr__(effect, "_unencoded", value)
    return effect


def lease_id(lease: SupportsIndex | str) -> int:
    """Return the id of a lease in any of its forms. Raises TypeError or ValueError."""
    if isinstance(lease, str):
        return parse_lease_id(lease)
    is_object = isinstance(lease, SupportsIndex) and not isinstance(lease, int)
    number = _number("lease", lease.__index__() if is_object else lease, 1)
    if number is None:
        raise TypeError("lease: expected a lease or its id, got None")
    return number


def delete(key: str, *, expected_revision: int | None = None) -> Effect:
    """Delete a key. A missing key is not an error unless there is an expected revision."""
    revision = _number("expected_revision", expected_revision, 0)
    return Effect("delete", (_text("key", key), revision))


def increment(
    key: str,
    amount: int = 1,
    *,
    ttl: Duration | None = None,
    lease: SupportsIndex | str | None = None,
) -> Effect:
    """Add `amount`, which may be negative, to the integer in a key. It never conflicts.

    A missing key counts as 0, and gets the `ttl` or `lease`. An existing one keeps its own. It is
    rejected if the value is not a decimal integer, or if the sum does not fit into 64 bits.
    """
    if _number("amount", amount, -INTEGER_MAX - 1) is None:
        raise TypeError("amount: expected an integer, got None")
    arguments = (_text("key", key), amount)
    if ttl is None and lease is None:
        return Effect("increment", arguments)
    ttl_ms = _number("ttl", in_ms("ttl", ttl), 1)
    return Effect("increment", (*arguments, ttl_ms, None if lease is None else lease_id(lease)))


def publish(
    topic: str,
    payload: object,
    *,
    key: str | None = None,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    message_id: str | None = None,
    expected_last_revision: int | None = None,
    schema_version: str | None = None,
) -> Effect:
    """Publish to a user topic. Events with the same key stay in order.

    A payload of bytes is stored unchanged, a string as UTF-8, and any other as JSON.

    Effects are applied exactly once, so `message_id` is only needed if other publishers send the
    same message.
    """
    arguments = _event(topic, payload, key, content_type, headers)
    options = _options(message_id, expected_last_revision, schema_version)
    return Effect("publish", arguments if options is None else (*arguments, options))


def publish_later(
    topic: str,
    payload: object,
    *,
    delay: Duration | None = None,
    key: str | None = None,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    schema_version: str | None = None,
    name: str | None = None,
) -> Effect:
    """Publish to a user topic when a `delay` like "10m" has passed since the effect was applied.

    A negative delay counts as zero. To set a timer, use `send`, which passes its `name` here.
    """
    arguments = _event(topic, payload, key, content_type, headers)
    wait_ms = _number("delay", delay_in_ms("delay", delay), 0)
    if wait_ms is None:
        raise TypeError("publish_later: expected a delay")
    arguments = (*arguments, _options(None, None, schema_version), wait_ms)
    if name is None:
        return Effect("publish_later", arguments)
    context = hazards.CURRENT_CONTEXT.get()
    if key is None and context is not None and any(each.key for each in context.events):
        hazards.report(
            "timer_without_key",
            "a timer without a key is replaced by the events of all keys: pass key=context.key, or"
            " a constant key to share it",
        )
    return Effect("timer.set", (*arguments, _text("name", name)))


def cancel_timer(name: str, *, key: str | None) -> Effect:
    """Cancel a timer of the hook's own handler, if it exists, even if it has already fired."""
    return Effect("timer.cancel", (None if key is None else _text("key", key), _text("name", name)))


@overload
def submit(
    queue: str,
    name: str,
    payload: object = None,
    *,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect: ...
@overload
def submit[**P](function: Submittable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Effect: ...
@shows_first_overload
def submit(*args: Any, **kwargs: Any) -> Effect:
    """Submit a job, as `submit(send, order)` or `submit("mail", "send", payload, delay="10m")`.

    After a function with `@job`, all arguments are its own, and `send.using(...)` sets options. A
    payload of bytes is stored unchanged, and any other as JSON.
    """
    definition = getattr(args[0], DEFINITION, None) if args else None
    if definition is not None:
        if hasattr(definition.function, WORKFLOW) and (args[1:] or kwargs):
            raise TypeError(f"submit: {definition.name} is a workflow: use start_workflow")
        payload = definition.called_through(args[0]).arguments.encode(args[1:], kwargs)
        effect = _submit_by_name(definition.queue, definition.name, payload, **definition.options)
        return without_defaults(effect, definition.overridden)
    if args and callable(args[0]):
        raise TypeError(f"submit: {args[0]!r} needs the decorator @job(QUEUE)")
    return _submit_by_name(*args, **kwargs)


def without_defaults(submission: Effect, defaults: str | None) -> Effect:
    """Keep the cluster from restoring those of `Policy.defaults` that a submission has removed.

    The cluster adds a function's registered options to its jobs, unless they are sent as null.
    """
    if defaults is None or defaults == "{}":
        return submission
    from tremula.jobs.defaults import turned_off

    queue, name, payload, content_type, headers, options = cast(Any, submission.arguments)
    nulls = turned_off(options or {}, defaults, name, payload)
    if not nulls:
        return submission
    arguments = (queue, name, payload, content_type, headers, (options or {}) | nulls)
    return _WithoutDefaults(submission.name, arguments, plain=submission)


@dataclass(frozen=True, eq=False)
class _WithoutDefaults(Effect):
    """It equals the submission without nulls, with which users' tests compare it."""

    plain: Effect = field(repr=False)

    def __eq__(self, other: object) -> bool:
        return self.plain == other

    def __hash__(self) -> int:
        return hash(self.plain)


def _submit_by_name(
    queue: str,
    name: str,
    payload: object = None,
    *,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    **options: Unpack[JobOptions],
) -> Effect:
    from tremula.jobs import options as job_options
    from tremula.jobs.payloads import encode_payload

    _text("queue", queue)
    _text("name", name)
    if content_type:
        _text("content_type", content_type)
    data, content_type = encode_payload(payload, content_type)
    submit_options = job_options.parse_job_options(options, name, data)
    return Effect(
        "job.submit", (queue, name, data, content_type, _headers(headers), submit_options)
    )


def emit(
    topic: str,
    payload: object,
    *,
    reply_within: Duration | None = None,
    key: str | None = None,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
    message_id: str | None = None,
    schema_version: str | None = None,
) -> Effect:
    """Publish a request that can be answered within a time like "1h" (default: one minute)."""
    within_ms = _number("reply_within", in_ms("reply_within", reply_within), 1)
    event = _event(topic, payload, key, content_type, headers)
    options = _options(message_id, None, schema_version)
    return Effect("emit", (*event, options, REPLY_MS if within_ms is None else within_ms))


def respond(
    request: int | Event,
    payload: object,
    *,
    content_type: str | None = None,
    headers: dict[str, str] | None = None,
) -> Effect:
    """Reply to a request, given as an event or its id: `respond(event, "1.20")`.

    A second or late reply is ignored.
    """
    request_id = getattr(request, "revision", request)
    content = *_content(payload, content_type), _headers(headers)
    return Effect("respond", (_number("request", request_id, 0), *content))


def get(key: str) -> Effect:
    """Read a key within a transaction. On its own this does nothing."""
    return Effect("get", (_text("key", key),))


def compare(key: str, field: str, operator: str, operand: bytes | str | int | bool) -> Operation:
    """Build a condition for `txn` on value, version, create_revision, mod_revision or exists.

    `compare(name, "lock", "=", token)` is true while that fencing token holds the lock.
    """
    if isinstance(operand, bytes | bytearray | memoryview | str):
        plain: object = _value(operand)
    else:
        plain = operand if isinstance(operand, bool) else _number("operand", operand, 0)
    return [_text("key", key), _text("field", field), _text("operator", operator), plain]


def txn(
    compares: Iterable[Sequence[object]],
    then: Iterable[Effect] = (),
    otherwise: Iterable[Effect] = (),
) -> Effect:
    """Apply `then` if every condition holds, else `otherwise`; either is a success."""
    expected = "a list of compare(...) conditions"
    conditions = [checked_list(each, expected) for each in checked_list(compares, expected)]
    return Effect("txn", (conditions, items(then), items(otherwise)))


def items(effects: Iterable[Effect]) -> list[Operation]:
    """Convert effects to the items of a batch or transaction."""
    expected = "a list of effects, such as [put(...)]"
    given = checked_list(as_list(effects), expected)
    for each in given:
        if not isinstance(each, Effect):
            raise TypeError(f"expected {expected}, but found {type(each).__name__}")
    return [[each.name, *each.arguments] for each in given]


def checked_list(given: Any, expected: str) -> list[Any]:
    """Like `list`, but raise TypeError instead of taking a string apart. Hot path."""
    if type(given) is list or type(given) is tuple:
        return list(given)
    is_iterable = isinstance(given, Iterable) or hasattr(given, "__getitem__")
    if not is_iterable or (isinstance(given, str | bytes) and given):
        raise TypeError(f"expected {expected}, but found {type(given).__name__}")
    return list(given)


def as_list(effects: Iterable[Any]) -> Iterable[Any]:
    """Wrap a single effect in a list. Type checkers accept one as an iterable, so users pass it."""
    return [effects] if isinstance(effects, Effect) else effects


def are_effects(returned: object) -> bool:
    """Return whether a handler's result is None, an effect, or a list of effects."""
    if isinstance(returned, _LISTS):
        return all(isinstance(each, Effect) for each in returned)
    return returned is None or isinstance(returned, Effect)


def _event(
    topic: object,
    payload: object,
    key: object,
    content_type: object,
    headers: dict[str, str] | None,
) -> tuple[object, ...]:
    """Validate an event's fields and return them in the order of `publish`."""
    return (
        _text("topic", topic),
        None if key is None else _text("key", key),
        *_content(payload, content_type),
        _headers(headers),
    )


def _content(payload: object, content_type: object) -> tuple[bytes, str | None]:
    """Encode the payload of an event or reply, and return it with its content type."""
    media_type = None if content_type is None else _text("content_type", content_type)
    if isinstance(payload, bytes):
        return payload, media_type
    if isinstance(payload, str):
        return payload.encode(), media_type
    from tremula.jobs.payloads import encode_payload

    return encode_payload(payload, media_type)


def _headers(headers: dict[str, str] | None) -> dict[str, str] | None:
    if headers is None:
        return None
    if not hasattr(headers, "items"):
        raise TypeError(f"headers: expected a mapping of strings, got {type(headers).__name__}")
    return {_text("header", name): _text("header", text) for name, text in headers.items()}


def _options(
    message_id: object, expected_last_revision: object, schema_version: object
) -> dict[str, object] | None:
    if message_id is None and expected_last_revision is None and schema_version is None:
        return None
    options = {
        "message_id": None if message_id is None else _text("message_id", message_id),
        "expected_last_revision": _number("expected_last_revision", expected_last_revision, 0),
        "schema_version": None
        if schema_version is None
        else _text("schema_version", schema_version),
    }
    return {name: value for name, value in options.items() if value is not None}


def _text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{name}: expected a string, got {type(value).__name__}")
    value.encode()  # a lone surrogate raises here, in the handler that produced it
    return value


def _number(name: str, value: object, minimum: int) -> int | None:
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{name}: expected an integer, got {type(value).__name__}")
    if not minimum <= value <= INTEGER_MAX:
        raise ValueError(f"{name}: {value} is not between {minimum} and {INTEGER_MAX}")
    return value


def _value(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if type(value) is int:  # as JSON, but several times as fast
        return b"%d" % value
    from tremula.jobs.payloads import encode_value

    return encode_value(value)


def _size(values: Iterable[object]) -> int:
    """Return an upper bound for a list's size in msgpack: 5 for a header, and 9 for a number."""
    size = 5
    for value in values:
        if value is None or type(value) is int:
            size += 9
        elif isinstance(value, str):
            size += 4 * len(value) + 5
        elif isinstance(value, bytes):
            size += len(value) + 5
        elif isinstance(value, _LISTS):
            size += _size(value)
        elif isinstance(value, dict):
            size += _size((*value, *value.values()))
        else:
            size += 9
    return size
