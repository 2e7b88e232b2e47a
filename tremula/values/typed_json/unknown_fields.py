"""Find the stored fields that a class does not declare, and add them to a later value (ADR 0100).

Old code must not drop a field that newer code has stored. After a read, `find` walks the value and
its JSON together, and builds a tree of `Original` with the unknown fields of each *record* (a
dataclass or a model). Before a write, `restore` walks the new value, and puts them into its JSON.

An object that was read keeps its unknown fields wherever it moves within the value. A new object
gets those of the object that it replaces.

It is recognized by its identity in the first case. In the second, it is matched by field name or
key, or in a list by equal content.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field, fields, is_dataclass
from functools import lru_cache
from itertools import starmap
from typing import Any

from tremula.values.typed_json import models
from tremula.values.typed_json.changes import warn_once
from tremula.values.typed_json.decoding import decode
from tremula.values.typed_json.encoding import COLLECTIONS
from tremula.values.typed_json.records import fields_of, is_model, is_record
from tremula.values.zoned_json import dumps, loads

FieldName = tuple[type, str]  # a class, and a stored name that it does not declare


@dataclass(slots=True)
class Original:
    """A record or a container as it was read. The program may since have changed `value`."""

    value: Any
    unknown: dict[str, Any]
    parts: dict[Any, Original]  # by field name, key or index
    has_unknown: bool  # here or in a part
    contents: dict[int, str] = field(default_factory=dict)  # the repr of each item of a collection

    def walk(self) -> Iterator[Original]:
        yield self
        for part in self.parts.values():
            yield from part.walk()

    def names(self) -> list[FieldName]:
        """Return the unknown fields at all levels."""
        found = ((type(each.value), name) for each in self.walk() for name in each.unknown)
        return list(dict.fromkeys(found))

    def is_like(self, value: Any) -> bool:
        """Whether a value has the same class, or is the same kind of container."""
        if is_record(self.value):
            return models.origin(type(value)) is models.origin(type(self.value))
        return isinstance(value, Mapping if isinstance(self.value, Mapping) else COLLECTIONS)


def may_exist(value: Any, data: Any) -> bool:
    """Return False if `find` would find no unknown field. This is much quicker. Hot path."""
    names = _field_names(value.__class__)
    if names is None or type(data) is not dict:
        return isinstance(value, Set) or any(starmap(may_exist, _parts(value, data).values()))
    if not data.keys() <= names:
        return True
    for name, item in data.items():
        if type(item) in (dict, list) and may_exist(getattr(value, name, None), item):
            return True
    return False


@lru_cache(256)
def _field_names(kind: Any) -> frozenset[str] | None:
    if is_dataclass(kind):
        return frozenset(each.name for each in fields(kind))
    return frozenset(models.stored_names(kind)) if is_model(kind) else None


def find(value: Any, data: Any) -> Original:
    """Compare a value with the JSON data from which it was just decoded."""
    ordered = _in_stored_order(value, data) if isinstance(value, Set) else value
    parts = {step: find(*part) for step, part in _parts(ordered, data).items()}
    unknown = {}
    if is_record(value) and isinstance(data, dict) and not models.is_root(value):
        known = set(fields_of(value)).union(*models.stored_names(value.__class__).values())
        unknown = {name: item for name, item in data.items() if name not in known}
    has_unknown = bool(unknown) or any(part.has_unknown for part in parts.values())
    original = Original(value, unknown, parts, has_unknown)
    if has_unknown and isinstance(value, COLLECTIONS):
        original.contents = {index: repr(part.value) for index, part in parts.items()}
    return original


def restore(value: Any, data: Any, reads: list[Original], names: Set[FieldName]) -> None:
    """Add the unknown fields in `names` to `data`, the JSON form of a value."""
    by_identity = {id(each.value): each for read in reads for each in read.walk()}
    present = set(_identities(value, data))

    def visit(value: Any, data: Any, replaced: Original | None) -> None:
        if replaced and (id(replaced.value) in present or not replaced.is_like(value)):
            replaced = None
        original = by_identity.get(id(value), replaced)
        parts = _parts(value, data)
        earlier = original.parts if original else {}
        if original and isinstance(data, dict):
            for name, item in original.unknown.items():
                if (type(original.value), name) in names:
                    data.setdefault(name, item)
        if original and original.contents:
            new = {index: item for index, (item, _) in parts.items() if id(item) not in by_identity}
            earlier = _match_items(new, original, present)
        for step, (part, stored) in parts.items():
            visit(part, stored, earlier.get(step))

    visit(value, data, reads[-1])


def _match_items(new: dict[int, Any], old: Original, present: Set[int]) -> dict[int, Original]:
    """Return the item that each new one is a copy of. Its index would not survive a removal."""
    gone = {index for index, part in old.parts.items() if id(part.value) not in present}
    by_content: dict[str, deque[int]] = defaultdict(deque)
    for index in sorted(gone):
        by_content[old.contents[index]].append(index)
    sources = {}
    for index, item in new.items():
        if equal := by_content[repr(item)]:
            sources[index] = equal.popleft()
    gone -= set(sources.values())
    lost = [name for index in sorted(gone) for name in old.parts[index].names()]
    if lost and len(sources) < len(new):
        kind, _ = lost[0]
        warn_once(
            f"a put removes a {kind.__name__} with unknown fields from a list, and adds an item"
            " without them: if that is a changed copy, change the original instead"
        )
    return {index: old.parts[source] for index, source in sources.items()}


def _identities(value: Any, data: Any) -> Iterator[int]:
    yield id(value)
    for part in _parts(value, data).values():
        yield from _identities(*part)


def _parts(value: Any, data: Any) -> dict[Any, tuple[Any, Any]]:
    """Return the parts of a value that can contain a record, each with its JSON form."""
    return {
        step: (part, stored)
        for step, part, stored in _pair(value, data)
        if isinstance(stored, dict | list)
    }


def _pair(value: Any, data: Any) -> Iterator[tuple[Any, Any, Any]]:
    if models.is_root(value):
        yield "root", value.root, data
    elif is_record(value) and isinstance(data, dict):
        aliases = models.stored_names(value.__class__)
        for name, part in fields_of(value).items():
            stored = (data[each] for each in (*aliases.get(name, ()), name) if each in data)
            yield name, part, next(stored, None)
    elif isinstance(value, Mapping) and isinstance(data, dict):
        if value.keys() <= data.keys():
            yield from ((key, part, data[key]) for key, part in value.items())
        elif len(value) == len(data):  # JSON has turned the keys into strings
            yield from zip(value, value.values(), data.values(), strict=True)
    elif isinstance(value, COLLECTIONS) and isinstance(data, list) and len(value) == len(data):
        yield from zip(range(len(data)), value, data, strict=True)


def _in_stored_order(members: Set[Any], data: Any) -> list[Any]:
    """Return the record of a set that each stored item has become, or None in its position."""
    records = {each: each for each in members if is_record(each)}
    ordered = [None] * len(data)
    for kind in set(map(type, records)):
        for index, item in enumerate(loads(dumps(data))):
            with suppress(Exception):  # it is of another class, whose validators may raise anything
                ordered[index] = records[decode(item, kind)]
    return ordered
