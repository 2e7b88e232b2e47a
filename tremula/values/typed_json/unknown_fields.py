"""Find the stored fields that a class does not declare, and add them to a later value (ADR 0100).

Old code must not drop a field that newer code has stored. During a read, a `Finder` notes the
unknown fields of each *record* (a dataclass or a model) as it is constructed, before the class
around it can move it. Before a write, a `Restoration` decides which record gets which of them.

An object that was read keeps its unknown fields wherever it moves within the value. A new object
gets those of the object that it replaces.

It is recognized by its identity in the first case. In the second, it is matched by field name or
key, or in a list by equal content.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from types import GenericAlias
from typing import Any, NamedTuple

from tremula.values.exact_json import Number
from tremula.values.typed_json import models, numbers
from tremula.values.typed_json.decoding import ON_RECORD
from tremula.values.typed_json.encoding import COLLECTIONS
from tremula.values.typed_json.pairing import Node, Pairing, members_of, tree_of
from tremula.values.typed_json.records import fields_of, is_model, is_record, stored_fields
from tremula.values.typed_json.shapes import Path, Shape, schema_of

FieldName = tuple[type, str]  # a class, and a stored name that it does not declare


class Unknown(NamedTuple):
    """The unknown fields of one record."""

    record: Any
    fields: dict[str, Any]
    is_inherited: bool  # from a stored object that is only known to be equal

    def names(self) -> list[FieldName]:
        return [(type(self.record), name) for name in self.fields]


@dataclass(slots=True)
class Original:
    """A value with unknown fields, as it was read."""

    tree: Node
    unknown: dict[int, Unknown]  # by the identity of the record
    contents: dict[Node, str]  # of the items of collections
    is_incomplete: bool  # some unknown fields belong to no record of the value


def names_of(records: dict[int, Unknown]) -> list[FieldName]:
    return list(dict.fromkeys(name for each in records.values() for name in each.names()))


def is_like(value: Any, other: Any) -> bool:
    """Whether two values have the same class, or are the same kind of container."""
    if is_record(other):
        return models.origin(type(value)) is models.origin(type(other))
    return isinstance(value, Mapping if isinstance(other, Mapping) else COLLECTIONS)


class Finder:
    """Collects the unknown fields of the records that are decoded inside its `with` block."""

    def __init__(self) -> None:
        self._unknown: dict[int, Unknown] = {}
        self._decoded: list[tuple[Any, Any]] = []  # records with their JSON
        self._hints: dict[int, GenericAlias] = {}  # by the identity of a generic dataclass
        self._is_incomplete = False

    def __enter__(self) -> Finder:
        self._token = ON_RECORD.set(self._on_record)
        return self

    def __exit__(self, *error: object) -> None:
        ON_RECORD.reset(self._token)

    def original(self, value: Any) -> Original | None:
        """Return what a later write needs to know of the decoded value, if anything."""
        if not (self._unknown or self._is_incomplete):
            return None
        tree = tree_of(value)
        nodes = tree.walk()
        records = {id(node.value): node.value for node in nodes if node.is_record}
        if not self._unknown.keys() <= records.keys():
            self._follow_copies(tree)
        unknown = {key: self._unknown[key] for key in records if key in self._unknown}
        contents: dict[Node, str] = {}
        for node in nodes:
            if isinstance(node.value, COLLECTIONS):
                contents |= {item: _content(item) for item in node.parts.values()}
        return Original(tree, unknown, contents, self._is_incomplete)

    def _follow_copies(self, tree: Node) -> None:
        """Handle a `__post_init__` that has replaced decoded records with its own."""
        stored = {id(record): data for record, data in self._decoded}
        nodes = [node for node in tree.walk() if node.is_record]
        for node in nodes:
            node.stored = stored.get(id(node.value))
            node.hint = self._hints.get(id(node.value))
        made = [node for node in nodes if node.stored is None]
        if not made:
            return
        Pairing(is_read=True).complete(tree)
        # Of several classes that a union has tried on an object, the last one has read it.
        readers = {id(data): id(record) for record, data in self._decoded}
        for node in nodes:
            unknown = self._unknown.get(readers.pop(id(node.stored), 0))
            if unknown and node.is_paired_by_content:
                self._unknown[id(node.value)] = Unknown(node.value, unknown.fields, True)
        lost = {type(self._unknown[key].record) for key in readers.values() if key in self._unknown}
        self._is_incomplete |= any(
            node.stored is None and type(node.value) in lost for node in made
        )

    def _on_record(
        self, record: Any, data: Any, shape: Shape | None, arguments: tuple[Any, ...]
    ) -> None:
        """Hot path."""
        if arguments:
            self._hints[id(record)] = GenericAlias(type(record), arguments)
        if not is_model(type(record)):
            self._note(record, data, shape)
            return
        self._decoded.append((record, data))
        schema = schema_of(type(record))
        suspects = list(schema.root.with_unknown(data))
        if not (suspects or schema.may_hide_records):
            return
        tree = tree_of(record)
        token = ON_RECORD.set(None)  # pairing decodes too
        try:
            Pairing(is_read=True).pair(tree, data)
        finally:
            ON_RECORD.reset(token)
        nodes = [node for node in tree.walk() if node.is_record]
        for node in nodes:
            if node.stored is not None:
                self._note(node.value, node.stored, node.shape, node.is_paired_by_content)
        paired = {id(node.stored) for node in nodes}
        if any(node.stored is None for node in nodes) and not paired.issuperset(map(id, suspects)):
            self._is_incomplete = True

    def _note(
        self, record: Any, data: dict[str, Any], shape: Shape | None, is_inherited: bool = False
    ) -> None:
        self._decoded.append((record, data))
        names = data.keys() - (
            shape.known_names if shape else stored_fields(record.__class__) or ()
        )
        if names and is_model(type(record)):
            names -= fields_of(record).keys()  # the extra fields that it allows
        if names:
            fields = {name: _as_written(item) for name, item in data.items() if name in names}
            self._unknown[id(record)] = Unknown(record, fields, is_inherited)
        if shape and shape.entered_names:
            paths = shape.locate(data).values()
            for name in shape.entered_names & data.keys():
                inner = [path[1:] for path in paths if path[0] == name]
                self._is_incomplete |= not _is_covered(data[name], inner)


def _content(node: Node) -> str:
    """Return a string that equal values share. A repr may leave out the field that differs."""
    members = [
        f"{step!r}:{_content(node.parts[step]) if step in node.parts else repr(item)}"
        for step, item in members_of(node.value).items()
    ]
    extra = getattr(node.value, "__pydantic_extra__", None)
    return f"{type(node.value).__name__}({','.join(members)},{extra})"


def _as_written(data: Any) -> Any:
    if type(data) is dict:
        return {name: _as_written(item) for name, item in data.items()}
    if type(data) is list:
        return list(map(_as_written, data))
    return Number(numbers.as_written(data)) if type(data) is float else data


def _is_covered(data: Any, paths: list[Path]) -> bool:
    """Whether paths reach all of some data. What is beside an AliasPath is not written again."""
    if () in paths:
        return True
    if not paths:
        return not data
    inner: dict[Any, list[Path]] = defaultdict(list)
    for path in paths:
        inner[path[0]].append(path[1:])
    return len(inner) >= len(data) and all(_is_covered(data[step], inner[step]) for step in inner)


class Addition(NamedTuple):
    """An unknown field, and the JSON object that gets it."""

    name: FieldName
    item: Any
    target: dict[str, Any]
    is_inherited: bool  # from another object


class Restoration:
    """Decides where the unknown fields of earlier reads belong in the JSON of a value."""

    def __init__(
        self, tree: Node, data: Any, reads: list[Original], carried: dict[int, Unknown]
    ) -> None:
        """`carried` are the fields of records that come from other keys."""
        self.additions: list[Addition] = []
        self.dropped: list[FieldName] = []  # other than by the removal of their record
        self._unknown = dict(carried)
        self._contents: dict[Node, str] = {}
        self._read: dict[int, Node] = {}
        for read in reads:
            self._unknown |= read.unknown
            self._contents |= read.contents
            self._read |= {id(node.value): node for node in read.tree.walk()}
        self._present = {id(node.value) for node in tree.walk()}
        self._kept: set[int] = set()
        self._new_classes: set[type] = set()
        Pairing(is_read=False).pair(tree, data)
        self._visit(tree, reads[-1].tree if reads else None)
        if reads and self._new_classes:
            used = [read for read in reads if id(read.tree.value) in self._kept]
            self._note_copies((used or reads)[-1].tree)

    def _visit(self, node: Node, replaced: Node | None) -> None:
        if replaced and id(replaced.value) in self._present:
            replaced = None
        if replaced and not is_like(node.value, replaced.value):
            if node.stored is not None:
                self.dropped += [
                    name for name in self._names_lost_with(replaced) if name[1] not in node.stored
                ]
            replaced = None
        original = self._read.get(id(node.value), replaced)
        source = original.value if original and id(node.value) not in self._unknown else node.value
        self._kept.add(id(source))
        if id(source) in self._unknown:
            self._add(node, self._unknown[id(source)])
        elif original is None and node.is_record:
            self._new_classes.add(models.origin(type(node.value)))
        earlier = original.parts if original else {}
        if original and isinstance(node.value, COLLECTIONS):
            earlier = self._match_items(node, original)
        for step, part in node.parts.items():
            self._visit(part, earlier.get(step))

    def _add(self, node: Node, unknown: Unknown) -> None:
        if node.stored is None:
            self.dropped += unknown.names()
            return
        kind = type(unknown.record)
        is_inherited = unknown.is_inherited or unknown.record is not node.value
        for name, item in unknown.fields.items():
            if name not in node.stored:
                self.additions.append(Addition((kind, name), item, node.stored, is_inherited))

    def _match_items(self, new: Node, old: Node) -> dict[int, Node]:
        """Return the item that each new one is a copy of. Its index would not survive a removal."""
        removed: dict[str, deque[Node]] = defaultdict(deque)
        for item in old.parts.values():
            if id(item.value) not in self._present:
                removed[self._contents[item]].append(item)
        sources = {}
        for index, item in new.parts.items():
            if id(item.value) not in self._read and (equal := removed[_content(item)]):
                sources[index] = equal.popleft()
        return sources

    def _note_copies(self, old: Node) -> None:
        """Count a removed record as dropped if a new one of its class may be a changed copy."""
        for node in old.walk():
            is_removed = id(node.value) not in self._kept
            if is_removed and models.origin(type(node.value)) in self._new_classes:
                self.dropped += self._names_lost_with(node)

    def _names_lost_with(self, old: Node) -> list[FieldName]:
        gone = [id(node.value) for node in old.walk() if id(node.value) not in self._present]
        return [name for key in gone if key in self._unknown for name in self._unknown[key].names()]
