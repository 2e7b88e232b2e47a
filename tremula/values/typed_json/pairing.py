"""Find the JSON object of each record in a value, which was read from that JSON or written to it.

Positions and keys decide only where no user's function has run in between. A validator or a
serializer may sort a list, rename keys or swap fields, and pydantic does not say what went where.
So such a model is read once more, with a number in each object that its record keeps as an extra
field. Where this *twin* equals the model, the numbers hold for the model too.

A record loses its number if a function constructs it. It is then paired with an object of its field
that reads as an equal record, or with none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from tremula.values import zoned_json
from tremula.values.typed_json import models
from tremula.values.typed_json.decoding import decode_inside
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode, encode_key
from tremula.values.typed_json.records import has_equality, is_model, stored_fields
from tremula.values.typed_json.shapes import ClassSchema, Path, Shape, item_at, schema_of

_CONTAINERS: Final = (*COLLECTIONS, Mapping)


@dataclass(slots=True, eq=False)
class Node:
    """A record or a container, and those inside it. The program may later change `value`."""

    value: Any
    is_record: bool  # a RootModel counts as a container
    parts: dict[Any, Node] = field(default_factory=dict)  # by field name, key or index
    stored: dict[str, Any] | None = None  # the JSON object of a record, once it is paired
    shape: Shape | None = None  # the names in that object, if pydantic has chosen them
    is_paired_by_content: bool = False  # so a function may have made it from another object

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
        self._claimed: set[int] = set()  # the objects that a twin has paired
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

    def _pair_by_content(self, node: Node, data: Any, schema: ClassSchema) -> None:
        if is_model(type(node.value)):
            schema = schema_of(type(node.value))
        items = dict(_enter(node, data, schema))
        for name, part in node.parts.items():
            place = items[part] if part in items else _renamed(node, name)
            records = _nearest_records(part)
            unpaired = {path: each for path, each in records.items() if each.stored is None}
            for depth, kind in {(len(path), type(each.value)) for path, each in unpaired.items()}:
                self._match(unpaired, dict(_objects_at(place, depth)), kind, schema)
            for record in records.values():
                self._pair_by_content(record, record.stored, schema)

    def _match(
        self, records: dict[Path, Node], objects: dict[Path, Any], kind: type, schema: ClassSchema
    ) -> None:
        """Pair records with the objects that read as equal ones."""
        sources: dict[Hashable, list[Path]] = defaultdict(list)
        targets: dict[Hashable, list[Path]] = defaultdict(list)
        for path, stored in objects.items():
            if id(stored) not in self._claimed:
                with suppress(Exception):  # it is of another class, whose validators raise anything
                    alone = decode_inside(zoned_json.as_read(stored), kind, schema)
                    sources[self._content(alone)].append(path)
        for path, record in records.items():
            if type(record.value) is kind and record.stored is None:
                with suppress(RecursionError):  # it contains itself
                    targets[self._content(record.value)].append(path)
        must_stay = has_changed_records(sources, targets)
        for content, paths in targets.items():
            for target, source in _among_equals(paths, sources[content]):
                if target == source or not must_stay:
                    records[target].stored = objects[source]
                    records[target].is_paired_by_content = True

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


def has_changed_records(before: Mapping[Any, object], after: Mapping[Any, object]) -> bool:
    """Return whether a function has replaced some content with another. The keys are contents.

    It may then have given a record the content of its neighbour, as by renumbering. So equal
    content pairs only records that have also kept their places.
    """
    return bool(before.keys() - after.keys() and after.keys() - before.keys())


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


def _renamed(node: Node, name: str) -> Any:
    """Return the former name's data, for a field that is not stored and that a validator has set.

    It is known only if a single unknown field has objects or arrays.
    """
    if not (node.stored and node.shape and name in getattr(node.value, "model_fields_set", ())):
        return None
    unknown = [item for key, item in node.stored.items() if key not in node.shape.known_names]
    nested = [item for item in unknown if isinstance(item, dict | list)]
    return nested[0] if len(nested) == 1 else None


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


def _among_equals(targets: list[Path], sources: list[Path]) -> list[tuple[Path, Path]]:
    """Pair records of one content. Several must all be under the same keys on both sides."""
    if len(targets) == len(sources) == 1:
        return [(targets[0], sources[0])]
    if any(isinstance(step, int) for path in (*targets, *sources) for step in path[:-1]):
        return []  # their containers may have changed places
    targets = sorted(targets, key=_keys_in)
    sources = sorted(sources, key=_keys_in)
    if list(map(_keys_in, targets)) != list(map(_keys_in, sources)):
        return []
    return list(zip(targets, sources, strict=True))


def _keys_in(path: Path) -> list[str]:
    return [step for step in path if isinstance(step, str)]
