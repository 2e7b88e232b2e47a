"""Trace the records that a user's function has constructed to their stored objects (ADR 0100).

The function does not say from which object it has made a record. So the records of each container
are compared with its stored objects (evidence.py). The rest are compared across all containers of
the record around them, because the function may have moved them from one to another.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

from tremula.values.typed_json import models
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode
from tremula.values.typed_json.evidence import Row, match, simplify
from tremula.values.typed_json.records import is_model
from tremula.values.typed_json.shapes import MISSING, ClassSchema, Path, item_at, schema_of
from tremula.values.typed_json.trees import Node, key_name, members_of, nearest_records

Objects = dict[Node, dict[str, Any]]  # the stored object of each record

_IN_LIST: Final = "*"  # stands for any index, since a list may have been sorted
_column_name: Final = lru_cache(1024)(simplify)  # a nested record may have aliases in camel case


class Trace:
    """Finds the objects of the unpaired records in the fields of one paired record."""

    def __init__(self, holder: Node, data: Any, schema: ClassSchema | None, claimed: set[int]):
        """`claimed` has the identities of the objects whose records are known."""
        self.pairs: Objects = {}
        self.guesses: Objects = {}
        self._schema = schema
        self._candidates: dict[int, dict[str, Any]] = {}  # the objects that are still free
        self._records: list[Node] = []
        fields = {}
        for name, part in holder.parts.items():
            records = nearest_records(part)
            unpaired = {path: each for path, each in records.items() if each.stored is None}
            if unpaired:
                item = item_at(data, _locate(holder, data, name))
                fields[part] = item
                self._records += unpaired.values()
                for depth in set(map(len, unpaired)):
                    found = _objects_at(item, depth)
                    self._candidates |= {id(v): v for v in found if id(v) not in claimed}
        if self._candidates:
            self._compare_container(list(fields), list(fields.values()), fields)
            self._compare(self.untraced(), self.free_objects(), self.guesses)
            self._keep_free_guesses()

    def untraced(self) -> list[Node]:
        return [each for each in self._records if each not in self.pairs]

    def free_objects(self) -> list[dict[str, Any]]:
        return list(self._candidates.values())

    def _compare_container(
        self, parts: list[Node], items: list[Any], places: dict[Node, Any], *, is_set: bool = False
    ) -> None:
        records = [each for each in parts if each.is_record]
        # The others have no place to keep if a known record has left its own.
        is_in_order = all(n.stored is None or n.stored is places.get(n) for n in records)
        self._compare(
            [each for each in records if each.stored is None],
            [each for each in items if id(each) in self._candidates],
            None if is_set else places if is_in_order else {},
        )
        for part in parts:
            if not part.is_record:
                data = places.get(part)
                stored = [data] if models.is_root(part.value) else [*members_of(data).values()]
                self._compare_container(
                    [*part.parts.values()],
                    stored,
                    _places(part, data),
                    is_set=isinstance(part.value, set | frozenset),
                )

    def _compare(self, records: list[Node], objects: list[Any], places: Objects | None) -> None:
        if not (records and objects):
            return
        indexes = {id(data): index for index, data in enumerate(objects)}
        placed = [id((places or {}).get(each)) for each in records]
        found = match(
            [_row(each.members, each.parts) for each in records],
            [_row(each, {}) for each in self._by_field_names(objects, records)],
            {record: indexes[data] for record, data in enumerate(placed) if data in indexes},
            is_ordered=places is not None,
        )
        for record, index in found.pairs.items():
            self.pairs[records[record]] = self._candidates.pop(id(objects[index]))
        self.guesses |= {records[n]: objects[index] for n, index in found.guesses.items()}

    def _keep_free_guesses(self) -> None:
        self.guesses = {
            record: data
            for record, data in self.guesses.items()
            if record not in self.pairs and id(data) in self._candidates
        }

    def _by_field_names(self, objects: list[Any], records: list[Node]) -> list[Any]:
        """Return objects with the values of aliases under the names of their fields."""
        for kind in dict.fromkeys(type(each.value) for each in records):
            schema = schema_of(kind) if "__pydantic_core_schema__" in vars(kind) else self._schema
            shape = schema.of_record(kind) if schema else None
            if shape and shape.has_aliases:
                objects = [
                    data | {name: item_at(data, path) for name, path in shape.locate(data).items()}
                    for data in objects
                ]
        return objects


def _row(members: Mapping[Any, Any], parts: Mapping[Any, Node]) -> Row:
    """Return the scalars of an object, or of a record with the snapshots of its parts."""
    row: Row = {}

    def add(path: Path, item: Any, part: Node | None) -> None:
        if part and models.is_root(part.value):
            add(path, part.members["root"], part.parts.get("root"))
        elif part or type(item) in (list, dict):
            is_list = isinstance(item, COLLECTIONS)
            for step, inner in (part.members if part else members_of(item)).items():
                name = _IN_LIST if is_list else _column_name(key_name(step))
                add((*path, name), inner, part.parts.get(step) if part else None)
        elif _IN_LIST not in path:
            row[path] = _scalar(item)
        elif type(item) is str:
            row[*path, simplify(item)] = "present"

    for name, item in members.items():
        if type(item) in SCALARS:
            row[(_column_name(name),)] = item
        elif item is not MISSING:
            add((_column_name(name),), item, parts.get(name))
    return row


def _scalar(item: Any) -> Any:
    """Return a value as JSON has it, if that is a scalar."""
    if type(item) in SCALARS or (isinstance(item, Decimal) and item.is_finite()):
        return item
    with suppress(TypeError, ValueError):
        item = encode(item)
    return item if type(item) in SCALARS else str(item)


def _places(container: Node, data: Any) -> dict[Node, Any]:
    """Return the stored item under the key or at the index of each part of a container."""
    items = members_of(data)
    if models.is_root(container.value):
        items = {"root": data}
    elif isinstance(container.value, Mapping) and items.keys() >= {*map(key_name, container.parts)}:
        items = {key: items[key_name(key)] for key in container.parts}
    elif len(items) == len(container.members):
        items = dict(zip(container.members, items.values(), strict=True))
    else:
        return {}
    return {part: items[step] for step, part in container.parts.items()}


def _locate(holder: Node, data: Any, name: str) -> Path:
    if not holder.is_record:  # a RootModel
        return ()
    if holder.shape is None:
        return (name,)
    return holder.shape.locate(data).get(name) or (_former_name(holder, name),)


def _former_name(node: Node, name: str) -> str:
    """Return the stored name of a field that a validator has set, or else its own.

    It is known only if a single unknown field has objects or arrays.
    """
    if not (node.stored and node.shape and is_model(type(node.value))) or name in node.defaulted:
        return name
    unknown = node.stored.keys() - node.shape.known_names
    nested = [key for key in unknown if isinstance(node.stored[key], dict | list)]
    return nested[0] if len(nested) == 1 else name


def _objects_at(data: Any, depth: int) -> Iterator[dict[str, Any]]:
    if depth:
        for item in members_of(data).values():
            yield from _objects_at(item, depth - 1)
    elif isinstance(data, dict):
        yield data
