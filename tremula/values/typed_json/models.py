"""Write and read pydantic models.

A model is stored under its serialization aliases, but pydantic reads validation aliases, and
ignores other names. So the data is renamed first, following the model's shape (shapes.py).

For example, a field with `serialization_alias="userId"` and `validation_alias="user"` is stored as
"userId", and renamed to "user" for reading. The same pass restores what pydantic's JSON would lose:
the zone of a time, which is stored as a suffix like "[Europe/Paris]", and the digits of a decimal.
"""

import json
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime, time
from decimal import Decimal
from functools import lru_cache, partial
from itertools import product
from math import inf
from typing import Any, Final, cast

from tremula.values.signatures import annotations_of
from tremula.values.typed_json import excluded, hints, numbers, times
from tremula.values.typed_json.records import is_model
from tremula.values.typed_json.shapes import Path, Shape, item_at, schema_of, without_python_names
from tremula.values.zoned_json import PlainTime

NUMBER: Final = "tremulanumber"  # one word, which a validator that converts names leaves alone
# The exceptions with which validators reject data. Any other is a bug in the validator.
REJECTIONS: Final = (TypeError, ValueError, ArithmeticError, AttributeError, LookupError)
_FALLBACK: Final = 1  # this and the next: the claims of a class to a stored name
_OWN: Final = 2
_HINTS_MAX: Final = 1_000  # a generic class can refer to ever deeper versions of itself
_TRANSLATED: Final = (list, dict, float)
_MOMENTS: Final[dict[str, type[datetime] | type[time]]] = {"datetime": datetime, "time": time}


def dump(model: Any, exact_times: bool) -> Any:
    data = model.model_dump(mode="json", by_alias=True, round_trip=True)
    if exact_times:
        return _add_suffixes(data, model.model_dump(by_alias=True, round_trip=True))
    return data


def _add_suffixes(data: Any, original: Any) -> Any:
    """Write times in the exact notation. `original` is `data` before its conversion to JSON."""
    if isinstance(data, str) and isinstance(original, datetime | time):
        return times.with_suffixes(original) or data
    if isinstance(data, list) and isinstance(original, list | tuple | deque):
        return list(map(_add_suffixes, data, original, strict=False))
    if isinstance(data, dict) and isinstance(original, dict) and len(data) == len(original):
        values = map(_add_suffixes, data.values(), original.values(), strict=True)
        return dict(zip(data, values, strict=True))
    return data


def validate(data: Any, kind: Any) -> Any:
    """Construct a model from its stored form, or from any other data that it accepts."""
    translator = Translator()
    try:
        return translator.validate(data, kind)
    except REJECTIONS:
        if translator.decided:  # a class around a fallback may reject it
            with suppress(*REJECTIONS):
                return without_python_names(validate, data, kind)
        raise


def validate_numbered(data: Any, kind: Any) -> tuple[Any, list[dict[str, Any]]]:
    """Return a model, and its JSON objects. Each record has its object's index as `NUMBER`."""
    objects: list[dict[str, Any]] = []
    return Translator(objects).validate(data, kind, extra="allow"), objects


def may_fall_back(data: Any, hint: Any) -> bool:
    """Whether data has a name that a model in an annotation has only in Python. Hot path."""
    try:
        names = _aliased_names(hint)
    except TypeError:  # its metadata cannot be hashed
        names = _aliased_names.__wrapped__(hint)
    return bool(names) and _has_key(data, names)


@lru_cache(1_024)
def _aliased_names(hint: Any) -> set[str]:
    names: set[str] = set()
    found = [hint]
    for kind, arguments in map(hints.resolve, found):  # it grows meanwhile
        if is_model(kind):
            names |= schema_of(kind).aliased_names
        else:
            inner = (*arguments, *_declared(kind, arguments).values())
            found += [each for each in inner if each not in found]
        del found[_HINTS_MAX:]
    return names


def _declared(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotations of a dataclass or a TypedDict."""
    if not (isinstance(kind, type) and (is_dataclass(kind) or hints.is_typed_dict(kind))):
        return {}
    try:
        return hints.field_hints(kind, arguments)
    except hints.UnknownName:  # a read that needs them reports that
        return dict.fromkeys(annotations_of(kind), Any)


def dataclass_fields(data: dict[str, Any], shape: Shape) -> dict[str, Any]:
    """Return the data of a dataclass with aliases under the names of its fields."""
    if not shape.has_aliases or data.keys() >= shape.fields.keys():  # as `encode` writes it
        return data
    paths = shape.locate(data)
    if shape.has_python_names(data):
        paths = {name: path for name, path in paths.items() if len(path) > 1}
    aliases = {path[0] for path in paths.values() if len(path) == 1}
    named = {name: item for name, item in data.items() if name not in aliases}
    return {name: item_at(data, path) for name, path in paths.items()} | named


def constructor_keywords(fields: dict[str, Any], shape: Shape) -> dict[str, Any]:
    """Return the arguments of a pydantic dataclass, which expects aliases."""
    return dict(_nest({shape.fields[name].read_from[0]: item for name, item in fields.items()}))


def is_root(value: Any) -> bool:
    """Whether a value is a RootModel, which is stored as its only field."""
    return getattr(type(value), "__pydantic_root_model__", False)


def origin(kind: type) -> type:
    """Return a class without the arguments of a generic model."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


class Translator:
    """Turns the stored form of a model into the input that pydantic expects, which is a copy."""

    def __init__(self, numbered: list[dict[str, Any]] | None = None) -> None:
        self._has_objects = False  # times or decimals, so the result is not JSON data
        self._numbered = numbered
        self._may_fall_back = True
        # By the id of an object: the names that a class skips, or the member that a union picks.
        self.decided: dict[tuple[int, Shape], Any] = {}

    def validate(self, data: Any, kind: Any, **options: Any) -> Any:
        self._may_fall_back = may_fall_back(data, kind)
        data = self._translate(data, schema_of(kind).root)
        try:
            if self._has_objects:
                return kind.model_validate(data, strict=False, **options)
            return kind.model_validate_json(json.dumps(data), **options)
        except REJECTIONS:  # only then, or a union would pick a class that lacks a field
            if not (excluded.IS_RESULT.get() and (validator := excluded.validator_of(kind))):
                raise
        if self._has_objects:
            return validator.validate_python(data, strict=False, **options)
        return validator.validate_json(json.dumps(data), **options)

    def locate(self, data: dict[str, Any], shape: Shape) -> dict[str, Path]:
        """Like `Shape.locate`, without the names in Python that make an object invalid."""
        if not shape.may_fall_back(data):
            return shape.locate(data)
        key = (id(data), shape)
        if key not in self.decided:  # or else each level of nesting would double the work
            skipped = self.decided[key] = set[str]()  # the checks below read without these
            names = [n for n in data if n in shape.fallback_names and shape.fields[n].is_optional]
            if names and not self._accepts(data, shape):
                skipped.update(names)
                if not self._accepts(data, shape):  # they are not the cause
                    skipped.clear()
                for name in sorted(skipped):
                    skipped.remove(name)
                    if not self._accepts(data, shape):
                        skipped.add(name)
        return shape.locate({name: data[name] for name in data if name not in self.decided[key]})

    def rivals(self, data: Any, member: Any, others: list[Any]) -> Iterator[Any]:
        """Yield the members of a union with a better claim to a fallback, and no worse claim."""
        ours = Counter(dict(self._claims(data, member)))  # 0 for a fallback that it skips
        fallbacks = {name for name, claim in ours.items() if claim < _OWN}
        for other in others if fallbacks else ():
            theirs = Counter(dict(self._claims(data, other)))
            if theirs > ours and not fallbacks.isdisjoint(theirs - ours):
                yield other

    def _claims(self, data: Any, member: Any) -> Iterator[tuple[tuple[int, str | int], int]]:
        """Yield how a shape or an annotation reads each name, given with the id of its object."""
        if not isinstance(data, dict | list):
            return
        items = data if isinstance(data, list) else data.values()
        if not isinstance(member, Shape):
            kind, arguments = hints.resolve(member)
            if is_model(kind):
                yield from self._claims(data, schema_of(kind).root)
            elif kind in hints.UNIONS or isinstance(data, list):
                for item, hint in product([data] if kind in hints.UNIONS else data, arguments):
                    yield from self._claims(item, hint)
            else:
                declared = _declared(kind, arguments)
                if not declared and isinstance(kind, type) and issubclass(kind, Mapping):
                    declared = dict.fromkeys(data, hints.mapping_hints(arguments)[1])
                for name in data.keys() & declared:
                    yield (id(data), name), _OWN
                    yield from self._claims(data[name], declared[name])
        elif member.choices:
            yield from self._claims(data, self._member(data, member))
        elif member.fields and isinstance(data, dict):
            yield from (((id(data), name), 0) for name in data.keys() & member.fallback_names)
            for name, path in self.locate(data, member).items():
                yield (id(data), path[0]), _FALLBACK if path[0] in member.fallback_names else _OWN
                yield from self._claims(item_at(data, path), member.fields[name].shape)
        else:
            for index, item in enumerate(items):
                yield from self._claims(
                    item, member.item(index) if items is data else member.others
                )

    def _member(self, data: Any, union: Shape) -> Shape:
        """Return the member of a union that reads some data."""
        member = min(union.choices, key=partial(_distance, data))
        if union.type != "union" or not self._may_fall_back:  # the first has a discriminator
            return member
        if (key := (id(data), union)) not in self.decided:
            rivals = self.rivals(data, member, union.choices)
            self.decided[key] = next(filter(partial(self._accepts, data), rivals), member)
        return cast(Shape, self.decided[key])

    def _accepts(self, data: Any, shape: Shape) -> bool:
        trial = Translator()
        trial.decided = self.decided
        try:
            translated = trial._translate(data, shape)
            if trial._has_objects:
                shape.validator.validate_python(translated, strict=False)
            else:
                shape.validator.validate_json(json.dumps(translated))
        except REJECTIONS:
            return False
        return True

    def _translate(self, data: Any, shape: Shape) -> Any:
        has_suffix = isinstance(data, str) and (type(data) is PlainTime or data.endswith("]"))
        if not (has_suffix or isinstance(data, _TRANSLATED)):
            return data
        if shape.choices:
            return self._translate(data, self._member(data, shape))
        if isinstance(data, list):
            return [self._translate(item, shape.item(index)) for index, item in enumerate(data)]
        if isinstance(data, dict):
            members = self._translate_object(data, shape)
            if self._numbered is not None and shape.is_record:
                members[NUMBER] = len(self._numbered)
                self._numbered.append(data)
            return members
        if isinstance(data, float):
            return self._unrounded(data) if shape.type == "decimal" else data
        if shape.type in _MOMENTS:
            self._has_objects = True
            return times.parse_moment(_MOMENTS[shape.type], data)
        return data

    def _unrounded(self, number: float) -> float | Decimal:
        exact = Decimal(numbers.as_written(number))
        if exact == Decimal(str(number)):
            return number
        self._has_objects = True
        return exact

    def _translate_object(self, data: dict[str, Any], shape: Shape) -> Any:
        fields = shape.fields
        if not shape.has_aliases:
            return {
                key: self._translate(item, fields[key].shape if key in fields else shape.others)
                for key, item in data.items()
            }
        found = self.locate(data, shape)
        taken = set(found.values())
        items: dict[Path, Any] = {
            (key,): self._translate(item, shape.others)
            for key, item in data.items()
            if (key,) not in taken
        }
        for name, path in found.items():
            field = fields[name]
            item = self._translate(item_at(data, path), field.shape)
            if path not in field.read_from:
                items[field.read_from[0]] = item
                is_former_name = path[0] not in shape.stored_names and name not in shape.read_names
                if is_former_name and shape.ignores_extra:  # a validator may convert it
                    items[path] = self._translate(data[name], shape.others)
            elif len(path) == 1:
                items[path] = item
            elif path[:1] not in taken:
                item_at(items[path[:1]], path[1:-1])[path[-1]] = item
        return _nest(items) if shape.entered_names else {path[0]: items[path] for path in items}


def _has_key(data: Any, names: set[str]) -> bool:
    """Whether an object at any depth has one of these names."""
    if isinstance(data, dict):
        return not names.isdisjoint(data) or _has_key(list(data.values()), names)
    items = data if isinstance(data, list) else ()
    return any(_has_key(item, names) for item in items if isinstance(item, dict | list))


def _distance(data: Any, shape: Shape) -> float:
    """Estimate how badly data fits a member of a union.

    The lowest number wins. A missing or extra field costs 1, a scalar that needs conversion
    costs less, and a wrong Literal rules the member out.
    """
    if shape.choices:
        return min(_distance(data, each) for each in shape.choices)
    if shape.literals:
        return 0 if data in shape.literals else inf
    if isinstance(data, dict) and "fields" in shape.schema:
        found = shape.locate(data)
        inside = (_distance(item_at(data, found[name]), shape.fields[name].shape) for name in found)
        return shape.distance(data, found) + sum(inside)
    if isinstance(data, dict) and "values_schema" in shape.schema:
        return sum(_distance(item, shape.others) for item in data.values())
    if isinstance(data, list) and shape.item(0).type:
        return _distance(data[0], shape.item(0)) if data else 0
    if data is None or shape.type in ("any", type(data).__name__):
        return 0
    if isinstance(data, float) and shape.type == "decimal":
        return 0.25
    return 1 + len(data) if isinstance(data, list | dict) else 0.5


def _nest(items: dict[Path, Any]) -> Any:
    """Build the dicts and lists in which each path leads to its item."""
    if () in items:
        whole = items.pop(())
        if not (items and type(whole) is dict):
            return whole
        items |= {(key,): item for key, item in whole.items()}
    groups: dict[Any, dict[Path, Any]] = {}
    for path, item in items.items():
        groups.setdefault(path[0], {})[path[1:]] = item
    members = {step: _nest(group) for step, group in groups.items()}
    if not members or not all(isinstance(step, int) for step in members):
        return members
    indexes = [*range(max(members) + 1), *range(min(members), 0)]  # negative ones go last
    return [members.get(index) for index in indexes]
