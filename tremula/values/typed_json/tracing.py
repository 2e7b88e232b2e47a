"""Trace the records that a user's function has constructed to their stored objects (ADR 0100).

The function does not say from which object it has made a record. So the records of each container
are compared with its stored objects (evidence.py). The rest are compared across all containers of
the record around them, because the function may have moved them from one to another.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

from tremula.values.typed_json import models
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode
from tremula.values.typed_json.evidence import Row, match
from tremula.values.typed_json.pairs import Objects, Pairs
from tremula.values.typed_json.shapes import MISSING, ClassSchema, Path, item_at, schema_of
from tremula.values.typed_json.trees import Node, key_name, members_of, nearest_records

# The names of columns that are no fields.
_KEY: Final = "key"
_LISTS: Final = "lists"
_IN_LIST: Final = "*"  # stands for any index, since a list may have been sorted


class Trace:
    """Finds the objects of the unpaired records in the fields of one paired record."""

    def __init__(self, holder: Node, data: Any, schema: ClassSchema | None, known: Pairs) -> None:
        self.pairs: Objects = {}
        self._schema = schema
        self._known = known
        self._candidates: dict[int, dict[str, Any]] = {}  # the objects that are still free
        self._records: list[Node] = []
        self._keys: dict[int, str] = {}  # of the nodes and objects in dicts, by identity
        self._compared_with: dict[Node, frozenset[int]] = {}  # the objects of a record's container
        fields: dict[Node, Any] = {}
        for name, part in holder.parts.items():
            records = nearest_records(part)
            unpaired = {path: n for path, n in records.items() if n not in known.objects}
            if not unpaired:
                continue
            self._records += unpaired.values()
            item = fields[part] = item_at(data, _locate(holder, data, name, known))
            sources = [item] if item is not MISSING else _unknown_items(holder, name, known)
            for depth in set(map(len, unpaired)):
                found = _objects_at(sources, depth + 1)
                self._candidates |= {id(each): each for each in found if not known.is_claimed(each)}
        if self._candidates:
            direct = {part: item for part, item in fields.items() if part.is_record}
            self._compare(list(direct), self._candidates_in([*direct.values()]), direct)
            for part in fields:
                if part not in direct:
                    self._compare_container(part, fields[part])
            self._compare_across_containers()

    def untraced(self) -> list[Node]:
        return [each for each in self._records if each not in self.pairs]

    def free_objects(self) -> list[dict[str, Any]]:
        return list(self._candidates.values())

    def _compare_container(self, container: Node, data: Any) -> None:
        """Nested containers count as one, unless a key says which is which."""
        parts = container.parts
        if _has_stored_keys(container, data) and not any(n.is_record for n in parts.values()):
            for part, item in _places(container, data).items():
                self._compare_container(part, item)
            return
        if isinstance(container.value, Mapping) and isinstance(data, dict):
            self._keys |= {id(part): key_name(key) for key, part in parts.items()}
            self._keys |= {id(item): key for key, item in data.items()}
        records = nearest_records(container).values()
        places: Objects | None = dict(_nested_places(container, data))
        known = self._known.objects
        if isinstance(container.value, set | frozenset):
            places = None
        elif places and any(n in known and known[n] is not places.get(n) for n in records):
            places = {}  # a known record has left its place, so the others have none to keep
        unpaired = [each for each in records if each not in known]
        self._compare(unpaired, self._candidates_in([data]), places)

    def _candidates_in(self, data: Any) -> list[Any]:
        found = {}
        for item in members_of(data).values():
            for each in [item] if id(item) in self._candidates else self._candidates_in(item):
                found[id(each)] = each  # two fields may read one object
        return list(found.values())

    def _compare(self, records: list[Node], objects: list[Any], places: Objects | None) -> None:
        self._compared_with |= dict.fromkeys(places or (), frozenset(map(id, objects)))
        for record, data in self._match(records, objects, places).items():
            self._pair(record, data)

    def _match(self, records: list[Node], objects: list[Any], places: Objects | None) -> Objects:
        """`places` is None for a set."""
        if not (records and objects):
            return {}
        rows = [_row(each.members, each.parts) for each in records]
        stored = [_row(each, None) for each in self._by_field_names(objects, records)]
        for each, row in zip([*records, *objects], [*rows, *stored], strict=True):
            if id(each) in self._keys:
                row[_KEY] = self._keys[id(each)]
        indexes = {id(data): index for index, data in enumerate(objects)}
        placed = [id((places or {}).get(each)) for each in records]
        found = match(
            rows,
            stored,
            {record: indexes[data] for record, data in enumerate(placed) if data in indexes},
            is_ordered=places is not None,
        )
        return {records[record]: objects[source] for record, source in found.items()}

    def _compare_across_containers(self) -> None:
        """What was in doubt within a container stays in doubt."""
        self._keys.clear()
        for record, data in self._match(self.untraced(), self.free_objects(), {}).items():
            if id(data) not in self._compared_with.get(record, ()):
                self._pair(record, data)

    def _pair(self, record: Node, data: dict[str, Any]) -> None:
        self.pairs[record] = data
        self._candidates.pop(id(data), None)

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


def _row(members: Mapping[Any, Any], parts: Mapping[Any, Node] | None) -> Row:
    """Return the scalars of an object, or of a record with the snapshots of its parts."""
    row: Row = {}
    in_lists = []

    def add(path: Path, item: Any, part: Node | None) -> None:
        if part and models.is_root(part.value):
            add(path, part.members["root"], part.parts.get("root"))
        elif part or type(item) in (list, dict):
            inner = part.members if part else members_of(item)
            is_list = isinstance(item, COLLECTIONS)
            if is_list and _IN_LIST not in path and SCALARS.issuperset(map(type, inner.values())):
                row[path] = tuple(inner.values())
            for step, each in inner.items():
                name = _IN_LIST if is_list else _column_name(key_name(step))
                add((*path, name), each, part.parts.get(step) if part else None)
        elif _IN_LIST in path:
            in_lists.append(scalar := _scalar(item))
            row[*path, scalar] = "present" if type(scalar) is str else True
        else:
            row[path] = _scalar(item)

    for name, item in members.items():
        if type(item) in SCALARS:
            row[(_column_name(name),)] = item
        elif item is not MISSING:
            add((_column_name(name),), item, parts.get(name) if parts else None)
    if parts:  # records with the same values in another order must not count as equal
        row[_LISTS] = tuple(in_lists)
    return row


@lru_cache(1024)
def _column_name(name: str) -> str:
    """A nested record may have aliases in camel case."""
    return (name[:1] + name[1:].replace("_", "")).lower()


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
    elif _has_stored_keys(container, data):
        items = {key: items[key_name(key)] for key in container.parts}
    elif len(items) == len(container.members):
        items = dict(zip(container.members, items.values(), strict=True))
    else:
        return {}
    return {part: items[step] for step, part in container.parts.items()}


def _has_stored_keys(container: Node, data: Any) -> bool:
    is_dict = isinstance(container.value, Mapping) and isinstance(data, dict)
    return models.is_root(container.value) or (
        is_dict and data.keys() >= {*map(key_name, container.parts)}
    )


def _nested_places(container: Node, data: Any) -> Iterator[tuple[Node, Any]]:
    for part, item in _places(container, data).items():
        if part.is_record:
            yield part, item
        elif not isinstance(part.value, set | frozenset):
            yield from _nested_places(part, item)


def _locate(holder: Node, data: Any, name: str, known: Pairs) -> Path:
    if not holder.is_record:  # a RootModel
        return ()
    shape = known.shapes.get(holder)
    return (shape and shape.locate(data).get(name)) or (name,)


def _unknown_items(holder: Node, name: str, known: Pairs) -> list[Any]:
    """Return the stored values from which a validator may have made a field that is not stored."""
    stored = known.objects.get(holder)
    shape = known.shapes.get(holder)
    if not (stored and shape) or name in holder.defaulted:
        return []
    return [item for key, item in stored.items() if key not in shape.known_names]


def _objects_at(data: Any, depth: int) -> Iterator[dict[str, Any]]:
    if depth:
        for item in members_of(data).values():
            yield from _objects_at(item, depth - 1)
    elif isinstance(data, dict):
        yield data
