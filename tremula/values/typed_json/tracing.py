"""Trace the records that a user's function has constructed, by running it again (ADR 0100).

The function does not say from which stored object it has made a record. `trace` gives it other
input, and evidence.py weighs the results. The trials depart from the stored value step by step,
and end once the records are paired: the same objects, another order, each one alone, and none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from tremula.values.typed_json import models
from tremula.values.typed_json.decoding import decode_inside
from tremula.values.typed_json.evidence import (
    Evidence,
    Pairs,
    Rows,
    changed_fields,
    origins_of,
    places_in_containers,
)
from tremula.values.typed_json.records import is_model
from tremula.values.typed_json.shapes import ClassSchema, Path, item_at
from tremula.values.typed_json.trees import (
    Contents,
    Node,
    Row,
    members_of,
    records_inside,
    tree_of,
)

FAILURES: Final = (Exception, SystemExit)  # with which a validator may reject its input
_REREADS_MAX: Final = 64  # times the size of a record's JSON, to keep the cost linear

Reader = Callable[[Any], Node]  # constructs a record from JSON, and may raise anything


class Match(NamedTuple):
    """The stored objects of records."""

    pairs: Pairs
    guesses: Pairs  # by place, for records of which nothing is known


def compare(
    holder: Holder, kind: type, records: dict[Path, Node], objects: dict[Path, Any]
) -> Match:
    """Pair records with the objects that a serializer has made of them."""
    evidence = _evidence(holder, kind, records, objects)
    pairs = evidence.by_fields(evidence.stored)
    return Match(pairs, evidence.by_place(holder.places(), pairs, evidence.stored))


def trace(holder: Holder, kind: type, records: dict[Path, Node], objects: dict[Path, Any]) -> Match:
    """Pair records with the objects from which a function has constructed them."""
    evidence = _evidence(holder, kind, records, objects)
    if evidence.is_evident():
        return Match({path: path for path in records}, {})
    again = holder.read_keeping_strings()
    if again.keys() >= records.keys():
        again = {path: again[path] for path in records}
        rows = holder.contents.rows(again)
        evidence.ignore(changed_fields(evidence.records, rows))  # random values
        if all(evidence.records[path].items() <= rows[path].items() for path in rows):
            records = again
    evidence.origins = origins_of({path: each.members for path, each in records.items()}, objects)
    if evidence.records == evidence.stored and (pairs := evidence.by_content()):
        return Match(pairs, evidence.by_place(holder.places(), pairs, evidence.stored))
    return _by_trials(holder, kind, evidence, objects)


def _evidence(
    holder: Holder, kind: type, records: dict[Path, Node], objects: dict[Path, Any]
) -> Evidence:
    stored: Rows = {}
    for path, data in objects.items():
        try:
            stored[path] = holder.contents.row(_decode_copy(kind, holder.schema, data))
        except FAILURES:  # it is of another class, or a validator has to convert it first
            stored[path] = {"": path}
    numbers = {
        name
        for path, each in records.items()
        for name, item in each.members.items()
        if isinstance(item, int | float | Decimal) and not holder.has_set(path)
    }
    return Evidence(holder.contents.rows(records), stored, numbers, [])


def _by_trials(holder: Holder, kind: type, evidence: Evidence, objects: dict[Path, Any]) -> Match:
    def read_moved(moves: Pairs) -> Rows:
        with suppress(*FAILURES):
            found = holder.read_with({new: objects[old] for new, old in moves.items()})
            return holder.contents.rows(found)
        return {}

    # Two records would follow every order even if the function reversed them.
    is_one_container = len({path[:-1] for path in objects}) == 1
    if is_one_container and len(objects) > 2 and (pairs := evidence.by_order(read_moved)):
        return Match(pairs, {})
    images, added = _images(holder, kind, objects, may_add=not evidence.origins)
    equal = evidence.set_aside(added)
    images = {path: row for path, row in images.items() if path in evidence.stored}
    pairs = evidence.by_fields(images) if images else evidence.by_content()
    if len(pairs) < len(evidence.records):
        if images:
            evidence.ignore(changed_fields(evidence.records, images))  # running numbers
        ordered = evidence.by_order(read_moved)
        if pairs.items() <= ordered.items():
            pairs = ordered
    guesses = evidence.by_place(holder.places(), pairs, images or evidence.stored)
    return Match(pairs | equal, guesses if images else evidence.unless_sorted(guesses, read_moved))


def _images(
    holder: Holder, kind: type, objects: dict[Path, Any], *, may_add: bool
) -> tuple[Rows, list[Row]]:
    """Return what each object alone becomes, and the records that come from no object."""
    try:
        results = {
            path: [holder.contents.row(each) for each in made if type(each.value) is kind]
            for path, made in holder.read_each(objects)
        }
    except FAILURES:  # as when a validator requires a certain record
        return {}, []
    # A record may be a placeholder, or an addition, only if it results from each of them.
    common: dict[Any, list[Row]] = {}
    for path, rows in results.items():
        common[path[0]] = [row for row in common.get(path[0], rows) if row in rows]
    added = []
    if may_add and any(common.values()):
        added = list(map(holder.contents.row, holder.read_without(objects)))
    own = {path: [row for row in rows if row not in added] for path, rows in results.items()}
    if any(len(rows) > 1 for rows in own.values()):
        return {}, added
    return {path: rows[0] for path, rows in own.items() if rows}, added


class Holder:
    """A record with others inside, which can be read again with its objects rearranged."""

    def __init__(
        self,
        node: Node,
        data: Any,
        schema: ClassSchema | None,
        outer: Holder | None,
        contents: Contents,
    ) -> None:
        self.schema = schema
        self.records = records_inside(node)
        self._node = node
        self._data = data
        self._outer = outer
        self.contents = contents
        self._size_read = 0

    def has_set(self, path: Path) -> bool:
        """Whether a record is in a set, where it has no place to keep."""
        node = self._node.parts[path[0]]
        for step in path[1:-1]:
            node = node.parts.get(step, node)
        return isinstance(node.value, set | frozenset)

    def objects_beside(self, records: dict[Path, Node]) -> dict[Path, Any]:
        """Return the stored objects of the fields that have these records."""
        objects: dict[Path, Any] = {}
        for name, depth in dict.fromkeys((path[0], len(path)) for path in records):
            objects.update(_objects_at(item_at(self._data, self._locate(name)), depth, (name,)))
        return objects

    def places(self) -> Pairs:
        """Return the object in the place of each record, where the paired ones have kept theirs."""
        objects = self.objects_beside(self.records)
        places = places_in_containers(self.records, objects)
        moved = set()
        for path, place in places.items():
            stored = self.records[path].stored
            if self.has_set(path) or not (stored is None or stored is objects[place]):
                moved.add(path[:-1])
        return {path: place for path, place in places.items() if path[:-1] not in moved}

    def read_with(self, items: dict[Path, Any]) -> dict[Path, Node]:
        """Return the records that result if some of the JSON is replaced."""
        if self._size_read > self._size_max:
            raise ValueError("read too often")
        located = {(*self._locate(path[0]), *path[1:]): item for path, item in items.items()}
        data = _replaced(self._data, located)
        self._size_read += len(repr(data))
        return records_inside(self._reader(data))

    def read_keeping_strings(self) -> dict[Path, Node]:
        """Return the records of a read in which the stored strings keep their identity."""
        token = models.KEEPS_STRINGS.set(True)
        try:
            return self.read_with({})
        except FAILURES:
            return {}
        finally:
            models.KEEPS_STRINGS.reset(token)

    def read_without(self, objects: dict[Path, Any]) -> list[Node]:
        """Return the records that a function adds to containers without these objects."""
        empty: dict[Path, Any] = {
            path[:1]: [] if isinstance(path[1], int) else {} for path in objects if path[1:]
        }
        with suppress(*FAILURES):
            return [record for path, record in self.read_with(empty).items() if path[:1] in empty]
        return []

    def read_each(self, objects: dict[Path, Any]) -> Iterator[tuple[Path, list[Node]]]:
        """Yield the records that each object results in without the others."""
        fields = {path[0]: path for path in objects}
        for path, stored in objects.items():
            if self._size_read > self._size_max // 2:  # the rest is for other evidence
                raise ValueError("read too often")
            try:
                made = self._read_alone(stored, path, fields.values())
            except FAILURES:  # the length may be fixed
                found = self.read_with(dict.fromkeys(objects, stored))
                made = [found[place] for place in found if place[0] == path[0]][:1]
            yield path, made

    def _read_alone(self, stored: Any, path: Path, others: Iterable[Path]) -> list[Node]:
        """The object fills the other fields of its class too, because a function may swap them."""
        found = self.read_with({each[:1]: _only(stored, each[1:]) for each in (*others, path)})
        return [record for place, record in found.items() if place[0] == path[0]]

    @cached_property
    def _reader(self) -> Reader:
        """Its own class, or the record around it if a function there has changed it."""
        own = partial(_decode_copy, self._node.hint or type(self._node.value), self.schema)
        outer = self._outer
        if outer is None:
            return own
        with suppress(*FAILURES):
            if self.contents.of(own(self._data)) == self.contents.of(self._node):
                return own

        def read_inside(data: Any) -> Node:
            others = outer._fields[type(self._node.value)].values()
            (record,) = outer._read_alone(data, outer._paths[id(self._data)], others)
            return record

        return read_inside

    @cached_property
    def _paths(self) -> dict[int, Path]:
        return {id(stored): path for path, stored in self.objects_beside(self.records).items()}

    @cached_property
    def _fields(self) -> dict[type, dict[Any, Path]]:
        """For each class, the path of one stored record in each field."""
        fields: dict[type, dict[Any, Path]] = defaultdict(dict)
        for record in self.records.values():
            if path := self._paths.get(id(record.stored)):
                fields[type(record.value)][path[0]] = path
        return fields

    @cached_property
    def _size_max(self) -> int:
        return _REREADS_MAX * len(repr(self._data))

    def _locate(self, name: Any) -> Path:
        node = self._node
        if not node.is_record:  # a RootModel
            return ()
        if node.shape is None:
            return (name,)
        return node.shape.locate(self._data).get(name) or (_former_name(node, name),)


def _decode_copy(kind: type, schema: ClassSchema | None, data: Any) -> Node:
    return tree_of(decode_inside(copy_json(data), kind, schema))


def copy_json(data: Any) -> Any:
    """Copy the containers of JSON data, which a constructor may change."""
    if type(data) is dict:
        return {name: copy_json(item) for name, item in data.items()}
    return list(map(copy_json, data)) if type(data) is list else data


def _only(stored: Any, path: Path) -> Any:
    """Return the containers on a path, with one object in them."""
    for step in reversed(path):
        stored = [stored] if isinstance(step, int) else {step: stored}
    return stored


def _replaced(data: Any, items: dict[Path, Any]) -> Any:
    if () in items:
        return items[()]
    inner: dict[Any, dict[Path, Any]] = defaultdict(dict)
    for path, item in items.items():
        inner[path[0]][path[1:]] = item
    copy = data.copy()
    for step, group in inner.items():
        copy[step] = _replaced(data[step], group)
    return copy


def _former_name(node: Node, name: str) -> str:
    """Return the stored name of a field that a validator has set, or else its own.

    It is known only if a single unknown field has objects or arrays.
    """
    if not (node.stored and node.shape and is_model(type(node.value))) or name in node.defaulted:
        return name
    unknown = node.stored.keys() - node.shape.known_names
    nested = [key for key in unknown if isinstance(node.stored[key], dict | list)]
    return nested[0] if len(nested) == 1 else name


def _objects_at(data: Any, depth: int, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    if len(path) < depth:
        for step, item in members_of(data).items():
            yield from _objects_at(item, depth, (*path, step))
    elif isinstance(data, dict):
        yield path, data
