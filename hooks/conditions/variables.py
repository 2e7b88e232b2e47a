"""The variables that conditions can read, computed on first use.

    event    the event's metadata: topic, key, revision, actor and causation
    data     its payload, as handlers get it
    json     the written value or published payload, parsed as JSON

A value that is unavailable or cannot be passed to the library is `ValueUnavailable`. Only clauses
that read it fail. Pure code, no I/O.
"""

import json
from collections.abc import Callable, Mapping
from math import inf
from typing import Any, Final

from hooks.conditions.clauses import EVENT_FIELDS, Read
from hooks.limits import CONDITION_COST_MAX, CONDITION_VALUE_DEPTH_MAX
from tremula.events.event import PublishedData
from tremula.runtime.api.delivery import Delivery

# The library's cost for a list item or map entry, in units of one string byte.
ITEM_SIZE: Final = 128
ENTRY_SIZE: Final = 256
INLINE_COST_MAX: Final = 2 << 20  # units of one condition in the event loop: at most about 20 ms
INLINE_JSON_CHARS_MAX: Final = 64 * 1024  # a longer document is parsed in the worker
INT64_LIMIT: Final = 1 << 63
_LARGEST: Final = int(1.7e308)  # the limit for integers that do not fit in 64 bits
_PLAIN_TYPES: Final = frozenset((str, int, float, bool, type(None), list, dict))


class ValueUnavailable(Exception):
    """A value is unavailable. The message says why."""


class NotJson(ValueUnavailable):
    """The value exists but is not JSON."""


class TooCostly(Exception):
    """An inline evaluation may take too long for the event loop. Repeat it in the worker."""


class Variables:
    """The variables of one event, computed lazily and shared by the clauses of one condition."""

    __slots__ = (
        "_delivery",
        "_sizes",
        "_values",
        "cost_left",
        "inline_cost_left",
        "is_inline",
        "is_plain",
    )

    def __init__(self, delivery: Delivery | None, inline: bool = False) -> None:
        """With `inline`, whatever may take too long for the event loop raises TooCostly."""
        self.cost_left = CONDITION_COST_MAX
        self.is_inline = inline
        self.inline_cost_left = INLINE_COST_MAX if inline else inf
        self.is_plain = True  # whether the library takes every checked value without `adapt`
        self._delivery = delivery
        self._values: dict[str, object] = {}
        self._sizes: dict[Read, int | ValueUnavailable] = {}

    def value(self, variable: str) -> Any:
        """Return a variable. Raises ValueUnavailable. Hot path."""
        found = self._values.get(variable)
        if found is None and variable not in self._values:
            try:
                found = self._compute(variable)
            except ValueUnavailable as unknown:
                found = unknown
            self._values[variable] = found
        if isinstance(found, ValueUnavailable):
            raise found
        return found

    def field(self, variable: str, name: str) -> object:
        """Return a field, or None if it is missing. Raises ValueUnavailable. Hot path."""
        if variable == "event" and self._delivery is not None:
            return _EVENT_GETTERS[name](self._delivery)
        found = self.value(variable)
        return found.get(name) if isinstance(found, dict) else None

    def check(self, read: Read) -> None:
        """Measure a value. Raises ValueUnavailable if a condition cannot read it. Hot path."""
        found = self._sizes.get(read)
        if found is None:
            try:
                path = (read.variable,) if read.field is None else read
                found, is_plain = _measure(self.at(path))
                self.is_plain &= is_plain
            except ValueUnavailable as unknown:
                found = unknown
            self._sizes[read] = found
        if isinstance(found, ValueUnavailable):
            raise found

    def size(self, read: Read) -> int:
        """Return the size of a checked value. An omitted value costs nothing."""
        found = self._sizes.get(read, 0)
        return found if isinstance(found, int) else 0

    def at(self, path: tuple[str | None, ...]) -> object:
        """Return the value at a path that starts with a variable, or None if there is none."""
        try:
            found = self.value(str(path[0]))
        except ValueUnavailable:
            return None
        for name in path[1:]:
            found = found.get(name) if isinstance(found, dict) else None
        return found

    def length(self, path: tuple[str, ...]) -> int:
        """Return the length of a list or a map, or 0 for any other value."""
        found = self.at(path)
        return len(found) if isinstance(found, list | tuple | dict) else 0

    def _compute(self, variable: str) -> object:
        assert self._delivery, "a constant asks for nothing"
        if variable == "event":
            return {name: field(self._delivery) for name, field in _EVENT_GETTERS.items()}
        if variable == "data":
            if self.is_inline and _is_large_document(self._delivery):
                raise TooCostly
            try:
                return self._delivery.payload()
            except Exception as error:
                raise ValueUnavailable(f"the payload cannot be read: {error}") from error
        text = None if "data" in self._values else self._delivery.text()
        found = _document(self.value("data")) if text is None else text
        if not isinstance(found, str):
            return found  # a triggered event's payload is already parsed
        if len(found) > INLINE_JSON_CHARS_MAX and self.is_inline:
            raise TooCostly
        return _parsed(found)


_EVENT_GETTERS: Final[Mapping[str, Callable[[Delivery], object]]] = {
    "topic": lambda delivery: delivery.topic,
    "key": lambda delivery: delivery.event.key,
    "revision": lambda delivery: delivery.event.revision,
    "actor": lambda delivery: delivery.event.actor,
    "correlation_id": lambda delivery: delivery.event.correlation_id,
    "causation_id": lambda delivery: delivery.event.causation_id,
    "hops": lambda delivery: delivery.event.hops,
    "time_ms": lambda delivery: delivery.event.wall_ms,
    "triggered": lambda delivery: delivery.triggered,
    "replayed": lambda delivery: delivery.replayed,
}
assert tuple(_EVENT_GETTERS) == EVENT_FIELDS


def _is_large_document(delivery: Delivery) -> bool:
    """Check whether `data` is parsed from JSON that is too large for the event loop."""
    is_parsed = delivery.triggered or delivery.is_job
    return is_parsed and len(delivery.event.data[PublishedData.PAYLOAD]) > INLINE_JSON_CHARS_MAX


def _document(payload: Mapping[str, object]) -> object:
    """Return the written value or the published payload. Raises ValueUnavailable."""
    name = "value" if "value" in payload else "payload"
    if name not in payload:
        raise ValueUnavailable("there is no json: this event has neither a value nor a payload")
    found = payload[name]
    if found is None:
        raise ValueUnavailable(f"there is no json: the log does not have the {name}")
    if isinstance(found, str) and payload.get(f"{name}_encoding") == "base64":
        raise NotJson(f"there is no json: the {name} is not text")
    return found


def _parsed(text: str) -> object:
    try:
        return _decode(text)
    except RecursionError as error:
        raise NotJson("there is no json: lists and maps are nested too deeply") from error
    except ValueError as error:
        raise NotJson(f"there is no json: {error}") from error


def _reject_constant(name: str) -> object:
    raise ValueError(f"{name} is not JSON")


_JSON_OPENERS: Final = ("{", "[", '"')
_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant)
"""Shared, because `json.loads` with options builds a new decoder per call, doubling the cost."""


def _decode(text: str) -> object:
    """Decode JSON, avoiding a whitespace scan that doubles the cost for small values. Hot path."""
    if text[:1] in _JSON_OPENERS:
        found, end = _DECODER.raw_decode(text)
        if end == len(text):
            return found
    return _DECODER.decode(text)


def _measure(value: object) -> tuple[int, bool]:
    """Return a value's size in bytes or more, and whether the library takes it as it is. Raises
    ValueUnavailable if a condition cannot read it."""
    if value.__class__ is int and -INT64_LIMIT < value < INT64_LIMIT:
        return 8, True
    size, is_plain = 0, True
    level: list[Any] = [value]
    for _ in range(CONDITION_VALUE_DEPTH_MAX + 1):
        deeper: list[Any] = []
        for each in level:
            if each.__class__ not in _PLAIN_TYPES:
                is_plain = False
            if isinstance(each, str):
                size += len(each) if each.isascii() else _bytes_of(each)
                if "\0" in each:
                    is_plain = False
            elif isinstance(each, dict):
                size += ENTRY_SIZE * len(each)
                deeper += each
                deeper += each.values()
            elif isinstance(each, (list, tuple)):
                size += ITEM_SIZE * len(each)
                deeper += each
            else:
                size += 8
                if isinstance(each, int) and abs(each) >= INT64_LIMIT:
                    if abs(each) > _LARGEST:
                        raise ValueUnavailable("it reads a number that is too large")
                    is_plain = False
        if not deeper:
            return size, is_plain
        level = deeper
    most = CONDITION_VALUE_DEPTH_MAX
    raise ValueUnavailable(f"lists and maps are nested more than {most} deep")


def _bytes_of(text: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError as error:
        raise ValueUnavailable("it reads a string that is not valid Unicode") from error
