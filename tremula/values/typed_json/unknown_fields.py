"""Find the stored fields that a class does not declare (ADR 0100).

Old code must not drop a field that newer code has stored. During a read, a `Finder` notes the
unknown fields of each *record* (a dataclass or a model) as it is constructed, before the class
around it can move it. Before a write, restoration.py decides which record gets which of them.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, NamedTuple

from tremula.values.exact_json import Number
from tremula.values.typed_json import models, numbers
from tremula.values.typed_json.decoding import ON_RECORD
from tremula.values.typed_json.encoding import COLLECTIONS
from tremula.values.typed_json.pairing import Pairing
from tremula.values.typed_json.records import is_model, stored_fields
from tremula.values.typed_json.shapes import ClassSchema, Path, Shape, schema_of
from tremula.values.typed_json.trees import (
    Node,
    key_name,
    members_of,
    records_inside,
    tree_of,
)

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
    is_incomplete: bool  # some unknown fields belong to no record


def names_of(records: dict[int, Unknown]) -> list[FieldName]:
    return list(dict.fromkeys(name for each in records.values() for name in each.names()))


class Finder:
    """Collects the unknown fields of the records that are decoded inside its `with` block.

    Whatever runs users' functions again waits for `original`, which only a write calls.
    """

    def __init__(self) -> None:
        self._unknown: dict[int, Unknown] = {}
        self._decoded: list[tuple[Any, Any]] = []  # records with their JSON
        self._is_incomplete = False
        self._has_converted = False  # a `__post_init__` has made records of other data
        self._postponed: list[tuple[Node, Any]] = []  # models with their JSON
        self._context = Context()  # of the read, which knows the digits of numbers
        self._item_classes: set[type] = set()  # in the containers of a `__post_init__`
        self._contents: dict[Node, str] = {}

    def __enter__(self) -> Finder:
        self._token = ON_RECORD.set(self._on_record)
        return self

    def __exit__(self, *error: object) -> None:
        ON_RECORD.reset(self._token)

    def snapshot(self, value: Any, body: bytes) -> Node | None:
        """Return the structure of the decoded value, if it may have unknown fields."""
        if self._item_classes and self._item_classes - {type(each) for each, _ in self._decoded}:
            stored = frozenset[str]().union(*_names_held(tree_of(json.loads(body)), None))
            noted = [each.fields for each in self._unknown.values()]
            self._has_converted = bool(
                stored.difference(*_names_held(tree_of(value), None), *noted)
            )
        if not (self._unknown or self._is_incomplete or self._postponed or self._has_converted):
            return None
        tree = tree_of(value)
        nodes = tree.walk()
        present = {id(node.value) for node in nodes}
        if self._postponed or self._has_converted or not self._unknown.keys() <= present:
            for _, data in self._decoded:
                _detach(data, present)
        for node in nodes:
            if isinstance(node.value, COLLECTIONS):
                self._contents |= {item: fingerprint(item) for item in node.parts.values()}
        return tree

    def names(self) -> list[FieldName]:
        """Return the unknown fields to log. Those that only `original` finds are missing."""
        unknown = {
            key: self._unknown[key] for key in self._readers().values() if key in self._unknown
        }
        return names_of(unknown)

    def original(self, tree: Node) -> Original:
        """Return what a write needs to know of a snapshot."""
        for model, data in self._postponed:
            self._context.run(self._note_model, model, data)
        records = dict.fromkeys(id(node.value) for node in tree.walk() if node.is_record)
        if self._has_converted or not self._unknown.keys() <= records.keys():
            self._context.run(self._follow_copies, tree)
        unknown = {key: self._unknown[key] for key in records if key in self._unknown}
        return Original(tree, unknown, self._contents, self._is_incomplete)

    def _readers(self) -> dict[int, int]:
        """Return the record of each object, by identity. Of a union's attempts, the last counts."""
        return {id(data): id(record) for record, data in self._decoded}

    def _follow_copies(self, tree: Node) -> None:
        """Handle a `__post_init__` that has replaced decoded records with its own."""
        stored = {id(record): data for record, data in self._decoded}
        nodes = [node for node in tree.walk() if node.is_record]
        decoded = {node: data for node in nodes if (data := stored.get(id(node.value))) is not None}
        if len(decoded) == len(nodes):
            return
        pairs = Pairing(is_read=True).complete(tree, decoded)
        readers = self._readers()
        untraced = set()
        for node in nodes:
            data = pairs.objects.get(node)
            readers.pop(id(data), None)
            if data is None:
                untraced.add(type(node.value))
            elif node in pairs.by_content:
                self._note(node.value, data, pairs.shapes.get(node), node.extra, is_inherited=True)
        contested = set(map(id, pairs.contested))
        self._is_incomplete |= self._has_converted and bool(contested)
        for source, reader in readers.items():
            if lost := self._unknown.get(reader):
                self._is_incomplete |= source in contested or type(lost.record) in untraced

    def _on_record(self, record: Any, data: Any, shape: Shape | None) -> None:
        """Hot path."""
        if not self._context:
            self._context = copy_context()
        self._decoded.append((record, data))
        if not is_model(type(record)):
            self._note(record, data, shape)
            if hasattr(record, "__post_init__"):
                self._item_classes.update(_item_classes(record, data))
            return
        schema = schema_of(type(record))
        is_suspect = any(schema.root.with_unknown(data))
        if not (is_suspect or schema.may_hide_records):
            return
        tree = tree_of(record)
        if not (is_suspect or _has_undeclared_record(tree, schema.root)):
            return
        if schema.reads_in_place or not records_inside(tree):
            self._note_model(tree, data)
        elif Counter(_names_held(tree, schema)) != Counter(_names_held(tree_of(data), schema)):
            self._postponed.append((tree, data))

    def _note_model(self, tree: Node, data: Any) -> None:
        pairs = Pairing(is_read=True).pair(tree, data)
        nodes = [node for node in tree.walk() if node.is_record]
        for node in nodes:
            stored = pairs.objects.get(node)
            if stored is not None:
                self._decoded.append((node.value, stored))
                is_inherited = node in pairs.by_content
                self._note(node.value, stored, pairs.shapes.get(node), node.extra, is_inherited)
        suspects = schema_of(type(tree.value)).root.with_unknown(data)
        paired = set(map(id, pairs.objects.values()))
        if len(pairs.objects) < len(nodes) and not paired.issuperset(map(id, suspects)):
            self._is_incomplete = True

    def _note(
        self,
        record: Any,
        data: dict[str, Any],
        shape: Shape | None,
        extra: Collection[str] = (),
        is_inherited: bool = False,
    ) -> None:
        names = _unknown_names(record, data, shape, extra)
        if names:
            fields = {name: _as_written(item) for name, item in data.items() if name in names}
            self._unknown[id(record)] = Unknown(record, fields, is_inherited)
        if shape and shape.entered_names:
            paths = shape.locate(data).values()
            for name in shape.entered_names & data.keys():
                inner = [path[1:] for path in paths if path[0] == name]
                self._is_incomplete |= not _is_covered(data[name], inner)


def _unknown_names(
    record: Any, data: dict[str, Any], shape: Shape | None, extra: Collection[str]
) -> set[str]:
    names = data.keys() - (shape.known_names if shape else stored_fields(record.__class__) or ())
    if names and is_model(type(record)):
        names = names.difference(extra, getattr(type(record), "model_fields", None) or vars(record))
    if shape and shape.may_fall_back(data):
        found = models.Translator().locate(data, shape)
        given = getattr(record, "model_fields_set", found)  # a union may have renamed nothing
        read = [path[0] for name, path in found.items() if name in given]
        names |= shape.fallback_names.intersection(data).difference(read, extra)
    return names


def _item_classes(record: Any, data: dict[str, Any]) -> Iterator[type]:
    """Yield the classes of the records in the stored lists and dicts of a dataclass. Hot path."""
    for name in data:
        items = getattr(record, name, None) if type(data[name]) in (list, dict) else None
        if isinstance(items, list | dict):
            kinds = set(map(type, items.values() if isinstance(items, dict) else items))
            yield from filter(stored_fields, kinds)


def _has_undeclared_record(node: Node, shape: Shape) -> bool:
    """Whether a model has a record where its annotations ask for none."""
    if shape.choices:
        return any(_has_undeclared_record(node, each) for each in shape.choices)
    if node.is_record and not shape.is_record:
        return True
    if models.is_root(node.value):
        return any(_has_undeclared_record(part, shape) for part in node.parts.values())
    for step, part in node.parts.items():
        if isinstance(node.value, COLLECTIONS):
            inner = shape.item(step)
        else:
            inner = shape.fields[step].shape if step in shape.fields else shape.others
        if _has_undeclared_record(part, inner):
            return True
    return False


def _detach(data: Any, present: set[int]) -> None:
    """Copy the parts of JSON data that are present in its value, which the program may change."""
    if type(data) in (list, dict) and id(data) not in present:
        for step, item in members_of(data).items():
            if id(item) in present:
                data[step] = _copy_json(item)
            else:
                _detach(item, present)


def _copy_json(data: Any) -> Any:
    if type(data) is dict:
        return {name: _copy_json(item) for name, item in data.items()}
    return list(map(_copy_json, data)) if type(data) is list else data


def _names_held(node: Node, schema: ClassSchema | None) -> Iterator[frozenset[str]]:
    """Yield the stored names of each record and dict. A read that has ignored one has others."""
    if is_model(type(node.value)):
        schema = schema_of(type(node.value))
    given = [step for step in node.members if step not in node.defaulted]
    if node.is_record:
        shape = schema.of_record(type(node.value)) if schema else None
        fields = shape.fields if shape else {}
        names = [fields[name].stored_as if name in fields else name for name in given]
        yield frozenset([*names, *node.extra])
    elif isinstance(node.value, Mapping):
        yield frozenset(map(key_name, given))
    for step in node.parts.keys() & given:
        yield from _names_held(node.parts[step], schema)


def fingerprint(node: Node) -> str:
    """Return a string that equal values share. A repr may leave out the field that differs."""
    members = [
        f"{step!r}:{fingerprint(node.parts[step]) if step in node.parts else repr(item)}"
        for step, item in node.members.items()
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
