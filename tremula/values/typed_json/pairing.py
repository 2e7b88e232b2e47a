"""Find the JSON object of each record in a value, which was read from that JSON or written to it.

Positions and keys decide only where no user's function has run in between. A validator or a
serializer may sort a list, rename keys or swap fields, and pydantic does not say what went where.
So such a model is read once more, with a number in each object that its record keeps as an extra
field. Where this *twin* equals the model, the numbers hold for the model too.

A record loses its number if a function constructs it. rebuilt.py then weighs the evidence.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property, partial
from typing import Any, Final

from tremula.values.typed_json import models
from tremula.values.typed_json.decoding import decode_inside
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode, encode_key
from tremula.values.typed_json.rebuilt import Evidence, Pairs, Row, Rows, changed_fields, origins_of
from tremula.values.typed_json.records import has_equality, is_model, stored_fields
from tremula.values.typed_json.shapes import ClassSchema, Path, Shape, item_at, schema_of

_CONTAINERS: Final = (*COLLECTIONS, Mapping)
_REREADS_MAX: Final = 64  # times the size of a record's JSON, to keep the cost linear

Reader = Callable[[Any], Any]  # constructs a record from JSON, and may raise anything


@dataclass(slots=True, eq=False)
class Node:
    """A record or a container, and those inside it. The program may later change `value`."""

    value: Any
    is_record: bool  # a RootModel counts as a container
    parts: dict[Any, Node] = field(default_factory=dict)  # by field name, key or index
    stored: dict[str, Any] | None = None  # the JSON object of a record, once it is paired
    shape: Shape | None = None  # the names in that object, if pydantic has chosen them
    is_paired_by_content: bool = False  # so a function may have made it from another object
    hint: Any = None  # of a generic dataclass, with its arguments

    def walk(self) -> list[Node]:
        nodes = [self]
        for node in nodes:
            nodes += node.parts.values()
        return nodes


def tree_of(value: Any) -> Node:
    """Return the present structure of a value."""
    entered: set[int] = set()
    has_cycle = False

    def build(value: Any) -> Node:
        nonlocal has_cycle
        node = Node(value, stored_fields(value.__class__) is not None and not models.is_root(value))
        entered.add(id(value))
        for step, part in members_of(value).items():
            if type(part) in SCALARS:
                continue
            if id(part) in entered:
                has_cycle = True
            elif _is_composite(part):
                node.parts[step] = build(part)
        if not has_cycle:  # a graph has too many paths to follow each
            entered.remove(id(value))
        return node

    return build(value)


def _is_composite(value: Any) -> bool:
    return stored_fields(value.__class__) is not None or isinstance(value, _CONTAINERS)


def members_of(value: Any) -> Mapping[Any, Any]:
    names = stored_fields(value.__class__)
    if names is not None:
        return {name: getattr(value, name, None) for name in names}
    if isinstance(value, COLLECTIONS):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else {}


class Pairing:
    """Sets `stored` and `shape` in the nodes of a tree."""

    def __init__(self, *, is_read: bool) -> None:
        self._is_read = is_read
        self._claimed: set[int] = set()  # the objects whose records are known
        self._varying: set[tuple[type, str]] = set()  # the fields that differ in each read

    def pair(self, node: Node, data: Any, schema: ClassSchema | None = None) -> None:
        """Pair a node with its JSON. `schema` is that of the model around it."""
        kind = type(node.value)
        if is_model(kind):
            schema = schema_of(kind)
            is_in_place = schema.reads_in_place if self._is_read else schema.writes_in_place
            if not is_in_place and any(_nearest_records(each) for each in node.parts.values()):
                self._pair_by_twin(node, data)
                self._pair_by_content(node, data, schema)
                return
        for part, item in _enter(node, data, schema):
            self.pair(part, item, schema)

    def complete(self, tree: Node) -> None:
        """Pair the remaining records of a tree in which the decoded ones are paired."""
        self._claimed = {id(node.stored) for node in tree.walk()}
        for node in _nearest_records(tree).values():
            self._pair_by_content(node, node.stored, None)

    def _pair_by_twin(self, model: Node, data: Any) -> None:
        claims: dict[int, list[Node]] = defaultdict(list)
        try:
            twin, objects = models.validate_numbered(data, type(model.value))
            if self._content(model.value) != self._content(twin):
                self._note_varying(twin, models.validate_numbered(data, type(twin))[0])
            for name, part in model.parts.items():
                if self._content(part.value) == self._content(getattr(twin, name)):
                    self._claim_numbers(part, getattr(twin, name), claims)
        except Exception:  # validators may raise anything, and slots have no room for a number
            return
        for number, nodes in claims.items():
            if all(each.value is nodes[0].value for each in nodes):  # or else some are copies
                self._claimed.add(id(objects[number]))
                for each in nodes:
                    each.stored = objects[number]

    def _note_varying(self, twin: Any, other_twin: Any) -> None:
        """Find the fields that get a random value or the time, which comparisons must ignore."""
        others = _by_number(other_twin)
        for number, node in _by_number(twin).items():
            other = members_of(others.get(number, node).value)
            for name, item in members_of(node.value).items():
                has_records = name in node.parts and _nearest_records(node.parts[name])
                if not has_records and self._content(item) != self._content(other.get(name)):
                    self._varying.add((type(node.value), name))

    def _pair_by_content(
        self, node: Node, data: Any, schema: ClassSchema | None, outer: _Holder | None = None
    ) -> None:
        if "__pydantic_core_schema__" in vars(type(node.value)):
            schema = schema_of(type(node.value))
        _enter(node, data, schema)
        if data is None or not node.parts:
            return
        holder = _Holder(node, data, schema, outer, self._content)
        unpaired: dict[type, dict[Path, Node]] = defaultdict(dict)
        for path, record in holder.records.items():
            if record.stored is None:
                unpaired[type(record.value)][path] = record
        for kind, records in unpaired.items():
            objects = holder.objects_beside(records)
            objects = {path: v for path, v in objects.items() if id(v) not in self._claimed}
            with suppress(RecursionError):  # a record contains itself
                for path, source in self._match(holder, kind, records, objects).items():
                    records[path].stored = objects[source]
                    records[path].is_paired_by_content = True
                    self._claimed.add(id(objects[source]))
        for record in holder.records.values():
            self._pair_by_content(record, record.stored, schema, holder)

    def _match(
        self, holder: _Holder, kind: type, records: dict[Path, Node], objects: dict[Path, Any]
    ) -> Pairs:
        """Pair constructed records. Users' functions get other input only if that is needed."""
        if not objects:
            return {}
        values = {path: each.value for path, each in records.items()}
        evidence = self._evidence(holder, kind, values, objects)
        if evidence.is_evident():
            return {path: path for path in records}
        if not self._is_read:
            return evidence.by_fields(evidence.stored)
        again = holder.read_keeping_strings()
        if again.keys() >= values.keys():
            again = {path: again[path] for path in values}
            rows = self._rows(again)
            if rows != evidence.records:  # they have random fields
                evidence.ignore(changed_fields(evidence.records, rows))
            if all(evidence.records[path].items() <= rows[path].items() for path in rows):
                values = again
        evidence.origins = origins_of({path: members_of(v) for path, v in values.items()}, objects)
        if evidence.records == evidence.stored and (pairs := evidence.by_content()):
            return pairs
        return self._match_by_trials(holder, kind, evidence, objects)

    def _match_by_trials(
        self, holder: _Holder, kind: type, evidence: Evidence, objects: dict[Path, Any]
    ) -> Pairs:
        def read_moved(moves: Pairs) -> Rows:
            with suppress(Exception):  # validators may raise anything
                found = holder.read_with({new: objects[old] for new, old in moves.items()})
                return self._rows(found)
            return {}

        added = list(map(self._row, holder.read_without(objects)))
        equal = evidence.set_aside(added)
        images: Rows = {}
        try:
            for path, made in holder.read_each(objects):
                rows = [self._row(each) for each in made if type(each) is kind]
                if own := [row for row in rows if row not in added]:
                    (images[path],) = own
        except Exception:  # as when a validator requires a certain record
            images = {}
        images = {path: row for path, row in images.items() if path in evidence.stored}
        pairs = evidence.by_fields(images) if images else evidence.by_content()
        if len(pairs) < len(evidence.records):
            if images:
                evidence.ignore(changed_fields(evidence.records, images))  # running numbers
            ordered = evidence.by_order(read_moved)
            if pairs.items() <= ordered.items():
                pairs = ordered
        return pairs | equal

    def _evidence(
        self, holder: _Holder, kind: type, values: dict[Path, Any], objects: dict[Path, Any]
    ) -> Evidence:
        stored: Rows = {}
        for path, data in objects.items():
            try:
                stored[path] = self._row(_decode_copy(kind, holder.schema, data))
            except Exception:  # it is of another class, or a validator has to convert it first
                stored[path] = {"": path}
        numbers = {
            name
            for path, each in values.items()
            for name, item in members_of(each).items()
            if isinstance(item, int | float | Decimal) and not holder.has_set(path)
        }
        return Evidence(self._rows(values), stored, numbers, [])

    def _rows(self, records: dict[Path, Any]) -> Rows:
        return {path: self._row(each) for path, each in records.items()}

    def _row(self, record: Any) -> Row:
        return {
            name: self._content(item)
            for name, item in members_of(record).items()
            if (type(record), name) not in self._varying
        }

    def _content(self, value: Any) -> Hashable:
        """Return what two reads of the same JSON have in common."""
        if type(value) in SCALARS:
            return (value,)
        if not _is_composite(value):
            with suppress(TypeError, ValueError):
                return self._content(encode(value))
            return repr(value) if has_equality(value) else None
        members = members_of(value)
        if self._is_read and is_model(type(value)):  # a default may be random, or the time
            given = getattr(value, "model_fields_set", members)
            members = {name: item for name, item in members.items() if name in given}
        contents = [
            (step, self._content(item))
            for step, item in members.items()
            if (type(value), step) not in self._varying
        ]
        if isinstance(value, set | frozenset):
            return frozenset(content for _, content in contents)
        return frozenset(contents)

    def _claim_numbers(self, node: Node, twin: Any, claims: dict[int, list[Node]]) -> None:
        number = getattr(twin, models.NUMBER, None)
        if node.is_record and type(number) is int:
            claims[number].append(node)
        members = members_of(twin)
        if isinstance(twin, set | frozenset):
            if len(twin) != len(node.value):  # the numbers have kept equal members apart
                return
            equal = {self._content(each): each for each in twin}
            members = {step: equal[self._content(part.value)] for step, part in node.parts.items()}
        for step, part in node.parts.items():
            self._claim_numbers(part, members.get(step), claims)


class _Holder:
    """A record with others inside, which can be read again with its objects rearranged."""

    def __init__(
        self,
        node: Node,
        data: Any,
        schema: ClassSchema | None,
        outer: _Holder | None,
        content: Callable[[Any], Hashable],
    ) -> None:
        self.schema = schema
        self.records = _records_inside(node)
        self._node = node
        self._data = data
        self._outer = outer
        self._content = content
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

    def read_with(self, items: dict[Path, Any]) -> dict[Path, Any]:
        """Return the records that result if some of the JSON is replaced."""
        located = {(*self._locate(path[0]), *path[1:]): item for path, item in items.items()}
        data = _replaced(self._data, located)
        if self._size_read > self._size_max:
            raise ValueError("read too often")
        self._size_read += len(repr(data))
        found = _records_inside(tree_of(self._reader(data)))
        return {path: node.value for path, node in found.items()}

    def read_keeping_strings(self) -> dict[Path, Any]:
        """Return the records of a read in which the stored strings keep their identity."""
        token = models.KEEPS_STRINGS.set(True)
        try:
            return self.read_with({})
        except Exception:  # validators may raise anything
            return {}
        finally:
            models.KEEPS_STRINGS.reset(token)

    def read_without(self, objects: dict[Path, Any]) -> list[Any]:
        """Return the records that a function adds to containers without these objects."""
        empty: dict[Path, Any] = {
            path[:1]: [] if isinstance(path[1], int) else {} for path in objects if path[1:]
        }
        with suppress(Exception):  # validators may raise anything
            return [record for path, record in self.read_with(empty).items() if path[:1] in empty]
        return []

    def read_each(self, objects: dict[Path, Any]) -> Iterator[tuple[Path, list[Any]]]:
        """Yield the records that each object results in without the others."""
        fields = {path[0]: path for path in objects}
        for path, stored in objects.items():
            if self._size_read > self._size_max // 2:  # the rest is for other evidence
                raise ValueError("read too often")
            try:
                made = self._read_alone(stored, path, fields.values())
            except Exception:  # the length may be fixed
                found = self.read_with(dict.fromkeys(objects, stored))
                made = [found[place] for place in found if place[0] == path[0]][:1]
            yield path, made

    def _read_alone(self, stored: Any, path: Path, others: Iterable[Path]) -> list[Any]:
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
        with suppress(Exception):
            if self._content(own(self._data)) == self._content(self._node.value):
                return own

        def read_inside(data: Any) -> Any:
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


def _decode_copy(kind: type, schema: ClassSchema | None, data: Any) -> Any:
    return decode_inside(_copy(data), kind, schema)


def _copy(data: Any) -> Any:
    """Copy the containers of JSON data, which a constructor may change."""
    if type(data) is dict:
        return {name: _copy(item) for name, item in data.items()}
    return list(map(_copy, data)) if type(data) is list else data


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


def _by_number(twin: Any) -> dict[int, Node]:
    nodes = [node for node in tree_of(twin).walk() if hasattr(node.value, models.NUMBER)]
    return {getattr(node.value, models.NUMBER): node for node in nodes}


def _enter(node: Node, data: Any, schema: ClassSchema | None) -> list[tuple[Node, Any]]:
    """Pair one node with its JSON, and return its parts with the JSON in their positions."""
    value = node.value
    items: Mapping[Any, Any] = {}
    if node.is_record and isinstance(data, dict):
        node.stored = items = data
        node.shape = schema.of_record(type(value)) if schema else None
        if node.parts and node.shape and node.shape.has_aliases:
            items = {name: item_at(data, path) for name, path in node.shape.locate(data).items()}
    elif models.is_root(value):
        items = {"root": data}
    elif isinstance(value, Mapping) and isinstance(data, dict):
        if len(value) == len(data):  # by order, because JSON turns keys into strings
            items = dict(zip(value, data.values(), strict=True))
    elif isinstance(value, COLLECTIONS) and isinstance(data, list) and len(value) == len(data):
        items = dict(enumerate(data))
    return [(part, items[step]) for step, part in node.parts.items() if step in items]


def _former_name(node: Node, name: str) -> str:
    """Return the stored name of a field that a validator has set, or else its own.

    It is known only if a single unknown field has objects or arrays.
    """
    if not (node.stored and node.shape and name in getattr(node.value, "model_fields_set", ())):
        return name
    unknown = node.stored.keys() - node.shape.known_names
    nested = [key for key in unknown if isinstance(node.stored[key], dict | list)]
    return nested[0] if len(nested) == 1 else name


def _records_inside(node: Node) -> dict[Path, Node]:
    found: dict[Path, Node] = {}
    for name, part in node.parts.items():
        found |= _nearest_records(part, (name,))
    return found


def _nearest_records(node: Node, path: Path = ()) -> dict[Path, Node]:
    """Return a record, or the outermost records of a container, by their paths in JSON."""
    if node.is_record:
        return {path: node}
    found: dict[Path, Node] = {}
    for step, part in node.parts.items():
        if isinstance(node.value, COLLECTIONS):
            found |= _nearest_records(part, (*path, step))
        elif isinstance(node.value, Mapping):
            found |= _nearest_records(part, (*path, _key_name(step)))
        else:  # a RootModel
            found |= _nearest_records(part, path)
    return found


def _key_name(key: Any) -> str:
    try:
        return encode_key(key, exact_times=False)
    except (TypeError, ValueError):  # only pydantic can write it
        return str(key)


def _objects_at(data: Any, depth: int, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    if len(path) < depth:
        for step, item in members_of(data).items():
            yield from _objects_at(item, depth, (*path, step))
    elif isinstance(data, dict):
        yield path, data
