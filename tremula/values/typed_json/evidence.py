"""Decide from which stored object a constructed record comes, by comparing their values (ADR 0100).

Records and objects are reduced to *rows* of scalars. The values under one name form a *column*.
A *running* column, like 1, 2, 3 or "Step 1", "Step 2", may have been assigned after a sort, so it
identifies nothing alone. Nothing here runs users' code.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from itertools import islice
from typing import Any, Final

Row = dict[Hashable, Any]
Pairs = dict[int, int]  # from the index of a record to that of its stored object
Column = dict[int, Any]

_NOT_ALPHANUMERIC: Final = re.compile(r"[\W_]+")
_LABEL: Final = re.compile(r"\D*(\d{1,9})\D*")
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")
_NUMBERS: Final = (int, float, Decimal)


def match(records: list[Row], objects: list[Row], places: Pairs, *, is_ordered: bool) -> Pairs:
    """Pair the records whose values leave no doubt. `places` is empty if their container has
    changed its size."""
    evidence = _Evidence(records, objects, places)
    return evidence.match() if is_ordered else evidence.match_set()


class _Evidence:
    def __init__(self, records: list[Row], objects: list[Row], places: Pairs) -> None:
        self._records, self._objects, self._places = records, objects, places
        self._made, self._stored = _columns(records), _columns(objects)
        self._names = self._made.keys() & self._stored.keys()
        self._texts = {name for name in self._names if _has_type(self._made[name], str, tuple)}
        self._running = {name for name in self._names if _is_running(self._made[name])}
        for name in self._names:
            self._normalize(name)

    def match(self) -> Pairs:
        pairs = self._by_content(self._names)
        if len(pairs) == len(self._records) and not self._moves(pairs):
            return pairs
        names = self._names - self._running
        if not (len(pairs) == len(self._objects) and self._is_enough_to_move(self._names)):
            pairs = self._by_kept_values(names) or self._by_text(names & self._texts)
        if self._is_disputed(pairs):
            return {}
        if self._moves(pairs):
            return pairs
        if any(map(self._identifies_in_place, names)) and not any(map(self._is_permuted, names)):
            return self._places
        return pairs

    def match_set(self) -> Pairs:
        return self._by_content(self._names) or self._by_text(self._texts)

    def _normalize(self, name: Hashable) -> None:
        """Spell the stored values of a column as the records do, such as "ann" for "Ann "."""
        made, stored = set(self._made[name].values()), self._stored[name]
        changed = [index for index, item in stored.items() if item not in made]
        spellings = _grouped((_normal_form(item), item) for item in made) if changed else {}
        for index in changed:
            if len(found := spellings.get(_normal_form(stored[index]), [])) == 1:
                stored[index] = self._objects[index][name] = found[0]

    def _by_content(self, names: set[Hashable]) -> Pairs:
        """Pair by these columns together, if each record equals some object in them."""
        records, objects = _by_key(self._records, names), _by_key(self._objects, names)
        if frozenset() in records or not records.keys() <= objects.keys():
            return {}
        pairs: Pairs = {}
        for key, group in records.items():
            if any(self._records[each] != self._records[group[0]] for each in group):
                continue
            sources = set(objects[key])
            placed = {n: self._places[n] for n in group if self._places.get(n) in sources}
            if len(placed) >= min(len(group), len(sources)):
                pairs |= placed
            elif len(group) == len(sources):
                pairs.update(zip(group, objects[key], strict=True))
        return pairs

    def _by_kept_values(self, names: set[Hashable]) -> Pairs:
        """Pair by those of these columns that have no new values."""
        kept = {n for n in names if set(self._made[n].values()) <= set(self._stored[n].values())}
        pairs = self._by_content(kept)
        if self._moves(pairs) and not self._is_enough_to_move(kept):
            return {}
        return pairs if len(pairs) == len(self._records) or kept == names else {}

    def _by_text(self, names: set[Hashable]) -> Pairs:
        """Pair by the texts that only one record and one object have, unless those disagree."""
        links = _links(_by_key(self._records, names), _by_key(self._objects, names))
        for name in names:
            links |= _links(_by_value(self._made[name]), _by_value(self._stored[name]))
        pairs = dict(links)
        return pairs if len(set(pairs.values())) == len(links) else {}

    def _moves(self, pairs: Pairs) -> bool:
        return any(self._places.get(record) != source for record, source in pairs.items())

    def _is_enough_to_move(self, names: set[Hashable]) -> bool:
        """A sort that moves only one number or running columns looks like renumbering."""
        moved = {name for name in self._distinguishing(names) if not self._is_in_place(name)}
        fixed = moved - self._running
        return bool(fixed & self._texts or (fixed and len(moved) > 1))

    def _is_disputed(self, pairs: Pairs) -> bool:
        """Whether other values contradict these pairs. A function may have derived either."""
        # Renumbering is common, but in a list of another size running values may be ids.
        for name in self._names - self._running if self._places else self._names:
            links = _links(_by_value(self._made[name]), _by_value(self._stored[name]))
            if any(pairs.get(record, source) != source for record, source in links):
                return True
        if not (self._places and self._moves(pairs)):
            return False
        if len(pairs) < len(self._records):  # times that have shifted by one slot, for example
            return True
        return any(self._stays_against(name, pairs) for name in self._names) or any(
            self._has_swapped_fields(record, place)
            for record, place in self._places.items()
            if pairs[record] != place
        )

    def _has_swapped_fields(self, record: int, place: int) -> bool:
        """Whether a record has the values of the object in its place, under other names."""
        rows = self._records[record], self._objects[place]
        names = rows[0].keys() & rows[1].keys()
        made, stored = ([row[name] for name in names] for row in rows)
        return made != stored and Counter(made) == Counter(stored)

    def _stays_against(self, name: Hashable, pairs: Pairs) -> bool:
        """Whether a column is as it was stored, although the pairs say that it has changed."""
        made, stored = self._made[name], self._stored[name]
        has_changed = any(made.get(record) != stored.get(pairs[record]) for record in pairs)
        return has_changed and self._is_in_place(name)

    def _distinguishing(self, names: set[Hashable]) -> set[Hashable]:
        """Return the columns in which the objects differ."""
        return {
            name
            for name in names
            if len(set(self._stored[name].values())) > 1
            or len(self._stored[name]) < len(self._objects)
        }

    def _is_in_place(self, name: Hashable) -> bool:
        stored = self._stored[name]
        return all(stored.get(self._places.get(n, -1)) == v for n, v in self._made[name].items())

    def _identifies_in_place(self, name: Hashable) -> bool:
        made = self._made[name]
        is_distinct = 1 < len(set(made.values())) == len(self._records)
        return is_distinct and _has_type(made, str, *_NUMBERS) and self._is_in_place(name)

    def _is_permuted(self, name: Hashable) -> bool:
        made, stored = self._made[name].values(), self._stored[name].values()
        return not self._is_in_place(name) and Counter(made) == Counter(stored)


def _columns(rows: list[Row]) -> dict[Hashable, Column]:
    columns: dict[Hashable, Column] = defaultdict(dict)
    for index, row in enumerate(rows):
        for name, item in row.items():
            columns[name][index] = item
    return columns


def _has_type(column: Column, *types: type) -> bool:
    return any(type(item) in types for item in column.values())


def _is_running(column: Column) -> bool:
    """Whether the values are consecutive numbers, or count in equal steps from the start."""
    if len(column) < 2:
        return False
    first, second = map(_ordinal, islice(column.values(), 2))
    if first is None or second is None or first == second:
        return False
    step = second - first
    if first not in (0, step) and (step != 1 or _has_type(column, str)):
        return False
    return all(_ordinal(item) == first + n * step for n, item in enumerate(column.values()))


def _ordinal(item: Any) -> int | None:
    if type(item) is not str:
        return item if type(item) is int else None
    if label := _LABEL.fullmatch(item):
        return int(label[1])
    return ord(item.lower()) - ord("a") if len(item) == 1 and item.isascii() else None


def _normal_form(item: Any) -> Hashable:
    if type(item) in _NUMBERS or (type(item) is str and _NUMBER.fullmatch(item)):
        return Decimal(str(item))
    if type(item) is not str:
        return (item,)
    with suppress(ValueError):
        return datetime.fromisoformat(item.partition("[")[0])  # without the name of a zone
    return _NOT_ALPHANUMERIC.sub("", item).casefold()


def _grouped(items: Iterable[tuple[Hashable, Any]]) -> dict[Hashable, list[Any]]:
    groups: dict[Hashable, list[Any]] = defaultdict(list)
    for key, item in items:
        groups[key].append(item)
    return groups


def _by_key(rows: list[Row], names: Collection[Hashable]) -> dict[Hashable, list[int]]:
    keys = (frozenset([cell for cell in row.items() if cell[0] in names]) for row in rows)
    return _grouped((key, index) for index, key in enumerate(keys))


def _by_value(column: Column) -> dict[Hashable, list[int]]:
    return _grouped((item, index) for index, item in column.items())


def _links(
    records: dict[Hashable, list[int]], objects: dict[Hashable, list[int]]
) -> set[tuple[int, int]]:
    """Return the records and objects that alone have the same key, unless that is empty."""
    return {
        (group[0], objects[key][0])
        for key, group in records.items()
        if key and len(group) == len(objects.get(key, ())) == 1
    }
