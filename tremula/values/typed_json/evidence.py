"""Decide from the trials of tracing.py which stored object a constructed record comes from.

Nothing here runs users' code. Reading one object alone shows what becomes of it: "Ann" turns into
"ann", say. A field identifies records if it has the same values in the whole result, which a
running number has not. All such fields must agree on the object.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from tremula.values.typed_json.shapes import Path
from tremula.values.typed_json.trees import Row

Rows = dict[Path, Row]  # a path starts with a field of the record around them
Pairs = dict[Path, Path]  # from a record to its stored object


@dataclass(slots=True)
class Evidence:
    """What is known of the constructed records of one class inside one record."""

    records: Rows
    stored: Rows  # each object as that class reads it
    numbers: set[str]  # the fields that a function may have dealt out again
    origins: list[Pairs]  # for each field that still holds the very strings of the objects

    def is_evident(self) -> bool:
        """Whether each record equals the object in its place, and more than numbers identify it."""
        names = _fields(self.records) - self.numbers
        keys = {tuple(map(row.get, names)) for row in self.records.values()}
        return len(keys) == len(self.records) and self.records == self.stored

    def ignore(self, names: set[str]) -> None:
        for name in names:
            for row in (*self.records.values(), *self.stored.values()):
                row.pop(name, None)

    def set_aside(self, added: list[Row]) -> Pairs:
        """Remove the records that a function makes out of nothing, and pair them with equals."""
        pairs: Pairs = {}
        for row in added:
            records = [path for path, each in self.records.items() if each == row]
            objects = [path for path, each in self.stored.items() if each == row]
            if len(records) == len(objects) == 1:
                pairs[records[0]] = objects[0]
                del self.stored[objects[0]]
            for path in records:
                del self.records[path]
        return pairs

    def by_content(self) -> Pairs:
        """Pair without knowing the function. A single field may be equal by chance."""
        is_whole = not changed_fields(self.records, self.stored)
        return self.by_fields(self.stored) if is_whole or self.origins else {}

    def by_fields(self, images: Rows) -> Pairs:
        """Pair by the fields that identify records. `images` has what each object becomes."""
        names = _fields(self.records) - changed_fields(self.records, images)
        pairs: Pairs = {}
        # Numbers alone never move anything: sorting records looks like sorting their numbers.
        for records, objects in self._alike(images, names - self.numbers):
            if len(records) == len(objects) == 1:
                pairs[records[0]] = objects[0]
        if not self._agrees(pairs, images, names):
            return {}
        places = _places(self.records, images) if len(pairs) < len(self.records) else {}
        if places and self._agrees(places, images, names):
            for records, objects in self._alike(images, names):
                if all(self.stored[each] == self.stored[objects[0]] for each in objects):
                    pairs |= {each: places[each] for each in records}
        return pairs

    def by_order(self, read_moved: Callable[[Pairs], Rows]) -> Pairs:
        """Pair by place where the records follow when their objects are given other places."""
        pairs: Pairs = {}
        places = _places(self.records, self.stored)
        for paths in _grouped(places, lambda path: path[:-1]).values():
            rows = [self.records[path] for path in paths]
            other = next((n for n, row in enumerate(rows) if row != rows[0]), None)
            if other is None:
                continue
            swapped = list(paths)
            swapped[0], swapped[other] = paths[other], paths[0]
            for order in (swapped, [*paths[1:], paths[0]]):
                moves = dict(zip(paths, order, strict=True))
                found = read_moved({places[new]: places[old] for new, old in moves.items()})
                if any(self.records[moves[n]].items() - found.get(n, {}).items() for n in paths):
                    break
            else:
                pairs |= {path: places[path] for path in paths}
        return pairs if self._agrees(pairs, self.stored, set()) else {}

    def by_place(self, places: Pairs, pairs: Pairs, images: Rows) -> Pairs:
        """Guess for the records without a pair, in containers where no value is seen to move."""
        names = _fields(self.records) - changed_fields(self.records, images)
        places = {path: places[path] for path in self.records if places.get(path) in self.stored}
        moved = {
            path[:-1]
            for path, place in places.items()
            if pairs.get(path, place) != place
            or any(
                self.records[path].get(name) != item
                for name, item in images.get(place, {}).items()
                if name in names
            )
        }
        taken = set(pairs.values())
        return {
            path: place
            for path, place in places.items()
            if path[:-1] not in moved and place not in taken
        }

    def unless_sorted(self, places: Pairs, read_moved: Callable[[Pairs], Rows]) -> Pairs:
        """Leave out each container of distinct text that stays the same if its objects rotate."""
        names = _fields(self.records) - self.numbers
        kept: Pairs = {}
        for paths in _grouped(places, lambda path: path[:-1]).values():
            sources = [places[path] for path in paths]
            if len({tuple(map(self.records[path].get, names)) for path in paths}) > 1:
                found = read_moved(dict(zip(sources, [*sources[1:], sources[0]], strict=True)))
                if all(self.records[path].items() <= found.get(path, {}).items() for path in paths):
                    continue
            kept.update(zip(paths, sources, strict=True))
        return kept

    def _alike(self, images: Rows, names: set[str]) -> list[tuple[list[Path], list[Path]]]:
        """Group the records and the objects that neither these fields nor origins tell apart."""
        records = _grouped(self.records, lambda path: self._record_key(path, names))
        objects = _grouped(images, lambda path: self._object_key(path, images, names))
        return [(paths, objects[key]) for key, paths in records.items()]

    def _agrees(self, pairs: Pairs, images: Rows, names: set[str]) -> bool:
        return all(
            self._record_key(record, names) == self._object_key(source, images, names)
            for record, source in pairs.items()
        )

    def _record_key(self, path: Path, names: set[str]) -> Hashable:
        return (*map(self.records[path].get, names), *(each[path] for each in self.origins))

    def _object_key(self, path: Path, images: Rows, names: set[str]) -> Hashable:
        return (*map(images[path].get, names), *(path for _ in self.origins))


def changed_fields(records: Rows, sources: Rows) -> set[str]:
    """Return the fields with values that the sources do not supply, in any order."""

    def values(rows: Rows, name: str) -> Counter[Hashable]:
        return Counter([row.get(name) for row in rows.values()])

    return {name for name in _fields(records) if values(records, name) - values(sources, name)}


def _fields(records: Rows) -> set[str]:
    return set(next(iter(records.values()), ()))


def origins_of(records: dict[Path, Mapping[str, Any]], objects: dict[Path, Any]) -> list[Pairs]:
    """Trace the fields in which each record holds a string of its own object, by identity."""
    owners = {
        id(item): path
        for path, stored in objects.items()
        for item in stored.values()
        if type(item) is str and len(item) > 1  # Python shares shorter ones
    }
    fields: dict[str, Pairs] = defaultdict(dict)
    for path, members in records.items():
        for name, item in members.items():
            if id(item) in owners:
                fields[name][path] = owners[id(item)]
    return [each for each in fields.values() if len(set(each.values())) == len(records)]


def places_in_containers(records: Iterable[Path], objects: Iterable[Path]) -> Pairs:
    """Return the object in the place of each record whose container has kept its size."""
    stored = _grouped(objects, lambda path: path[:-1])
    places: Pairs = {}
    for container, paths in _grouped(records, lambda path: path[:-1]).items():
        is_by_name = isinstance(paths[0][-1], str) and set(paths) <= set(stored[container])
        places |= _places(paths, paths if is_by_name else stored[container])
    return places


def _places(records: Collection[Path], objects: Collection[Path]) -> Pairs:
    if set(records) == set(objects):
        return {path: path for path in records}
    return dict(zip(records, objects, strict=True)) if len(records) == len(objects) else {}


def _grouped(paths: Iterable[Path], key: Callable[[Path], Hashable]) -> dict[Hashable, list[Path]]:
    groups: dict[Hashable, list[Path]] = defaultdict(list)
    for path in paths:
        groups[key(path)].append(path)
    return groups
