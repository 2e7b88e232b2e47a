"""Write and read pydantic models.

A model is stored under its serialization aliases, but pydantic reads validation aliases, and
ignores other names. So the data is renamed first, following the model's core schema, in which
pydantic has already resolved alias generators, generics and nested types.

For example, a field with `serialization_alias="userId"` and `validation_alias="user"` is stored as
"userId", and renamed to "user" for reading. The same pass restores what pydantic's JSON would lose:
the zone of a time, which is stored as a suffix like "[Europe/Paris]", and the digits of a decimal.
"""

import json
from collections import deque
from collections.abc import Mapping
from datetime import datetime, time
from decimal import Decimal
from functools import lru_cache
from math import inf
from typing import Any, Final, NamedTuple, cast

from tremula.values.typed_json import numbers, times
from tremula.values.zoned_json import PlainTime

Schema = Mapping[str, Any]
Path = tuple[str | int, ...]

_MOMENTS: Final[dict[str, type[datetime] | type[time]]] = {"datetime": datetime, "time": time}
_WRAPPED: Final = ("schema", "json_schema", "lax_schema", "arguments_schema")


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
        return list(map(_add_suffixes, data, original))
    if isinstance(data, dict) and isinstance(original, dict) and len(data) == len(original):
        return dict(zip(data, map(_add_suffixes, data.values(), original.values()), strict=True))
    return data


def validate(data: Any, kind: Any) -> Any:
    """Construct a model from its stored form, or from any other data that it accepts."""
    translator = _Translator()
    data = translator.translate(data, getattr(kind, "__pydantic_core_schema__", {}), {})
    if translator.has_objects:
        return kind.model_validate(data, strict=False)
    return kind.model_validate_json(json.dumps(data))


def constructor_keywords(kind: Any, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments for the fields of a dataclass. One of pydantic's expects aliases."""
    if "__pydantic_core_schema__" not in vars(kind):
        return fields
    schema, config = _Translator().unwrap(kind.__pydantic_core_schema__, {})
    paths = {field.name: field.read_from[0] for field in _fields(schema, config)}
    return dict(_nest({paths.get(name, (name,)): item for name, item in fields.items()}))


@lru_cache(256)
def stored_names(kind: Any) -> dict[str, list[str]]:
    """Return the names under which pydantic writes or reads each field, also a computed one."""
    schema, config = _Translator().unwrap(getattr(kind, "__pydantic_core_schema__", {}), {})
    names = {
        field.name: [field.stored_as, *(str(path[0]) for path in field.read_from)]
        for field in _fields(schema, config)
    }
    for computed in schema.get("computed_fields", ()):
        name = computed["property_name"]
        names[name] = [computed.get("alias", name), name]
    return names


def is_root(value: Any) -> bool:
    """Whether a value is a RootModel, which is stored as its only field."""
    return getattr(type(value), "__pydantic_root_model__", False)


def origin(kind: type) -> type:
    """Return a class without the arguments of a generic model."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


class _Field(NamedTuple):
    name: str
    stored_as: str
    read_from: list[Path]  # in pydantic's order of preference
    schema: Schema


class _Translator:
    """Turns the stored form of a model into the input that pydantic expects."""

    def __init__(self) -> None:
        self.has_objects = False  # times or decimals, so the result is not JSON data
        self._definitions: dict[str, Schema] = {}

    def unwrap(self, schema: Schema, config: Schema) -> tuple[Schema, Schema]:
        """Skip references, defaults and validators. Return the schema inside, and its config."""
        for definition in schema.get("definitions", ()):
            self._definitions[definition["ref"]] = definition
        config = schema.get("config", config)
        if "schema_ref" in schema:
            return self.unwrap(self._definitions[schema["schema_ref"]], config)
        if "steps" in schema:
            return self.unwrap(schema["steps"][0], config)
        for key in _WRAPPED:
            if isinstance(schema.get(key), dict):
                return self.unwrap(schema[key], config)
        return schema, config

    def translate(self, data: Any, schema: Schema, config: Schema) -> Any:
        has_suffix = isinstance(data, str) and (type(data) is PlainTime or data.endswith("]"))
        if not (has_suffix or isinstance(data, list | dict | float)):
            return data
        schema, config = self.unwrap(schema, config)
        if "choices" in schema:
            best = min(_choices(schema), key=lambda each: self._distance(data, each, config))
            return self.translate(data, best, config)
        if isinstance(data, list):
            return [
                self.translate(item, _item_schema(schema, index), config)
                for index, item in enumerate(data)
            ]
        if isinstance(data, dict):
            return self._translate_object(data, schema, config)
        if isinstance(data, float):
            return self._unrounded(data) if schema.get("type") == "decimal" else data
        if schema.get("type") in _MOMENTS:
            self.has_objects = True
            return times.parse_moment(_MOMENTS[schema["type"]], data)
        return data

    def _unrounded(self, number: float) -> float | Decimal:
        exact = Decimal(numbers.as_written(number))
        if exact == Decimal(str(number)):
            return number
        self.has_objects = True
        return exact

    def _translate_object(self, data: dict[str, Any], schema: Schema, config: Schema) -> Any:
        fields = _fields(schema, config)
        stored = {field.stored_as: field for field in fields}
        accepted = {path[0] for field in fields for path in field.read_from}
        if any(key in accepted and key not in stored for key in data):
            return data  # not written by `dump`, but for pydantic, as on the command line
        others = schema.get("values_schema") or schema.get("extras_schema") or {}
        items: dict[Path, Any] = {}
        for key, item in data.items():
            field = stored.get(key)
            path: Path = (key,)
            if field and not _is_in_place(item, field):
                path = field.read_from[0]
            items[path] = self.translate(item, field.schema if field else others, config)
        return _nest(items)

    def _distance(self, data: Any, schema: Schema, config: Schema) -> float:
        """Estimate how badly data fits a member of a union.

        The lowest number wins. A missing or extra field costs 1, a scalar that needs conversion
        costs less, and a wrong Literal rules the member out.
        """
        schema, config = self.unwrap(schema, config)
        if "choices" in schema:
            return min(self._distance(data, each, config) for each in _choices(schema))
        if "expected" in schema:  # a Literal
            values = [getattr(each, "value", each) for each in schema["expected"]]
            return 0 if data in values else inf
        if isinstance(data, dict) and "fields" in schema:
            stored = {field.stored_as: field.schema for field in _fields(schema, config)}
            common = data.keys() & stored.keys()
            inside = sum(self._distance(data[key], stored[key], config) for key in common)
            return len(data.keys() ^ stored.keys()) + inside
        if isinstance(data, dict) and "values_schema" in schema:
            values_schema = schema["values_schema"]
            return sum(self._distance(item, values_schema, config) for item in data.values())
        if isinstance(data, list) and _item_schema(schema, 0):
            return self._distance(data[0], _item_schema(schema, 0), config) if data else 0
        if data is None or schema.get("type") in ("any", type(data).__name__):
            return 0
        if isinstance(data, float) and schema.get("type") == "decimal":
            return 0.25
        return 1 + len(data) if isinstance(data, list | dict) else 0.5


def _choices(union: Schema) -> list[Schema]:
    choices = union["choices"]
    if isinstance(choices, dict):  # by discriminator
        return list(choices.values())
    return [each[0] if isinstance(each, tuple) else each for each in choices]  # without labels


def _item_schema(schema: Schema, index: int) -> Schema:
    items = schema.get("items_schema") or schema.get("arguments_schema") or {}
    if schema.get("type") == "named-tuple":
        items = schema["fields"]
    if isinstance(items, list):  # a tuple, whose last item may repeat
        items = items[min(index, len(items) - 1)]
    return cast(Schema, items)


def _fields(schema: Schema, config: Schema) -> list[_Field]:
    fields = schema.get("fields", {})
    if isinstance(fields, list):  # of a dataclass
        fields = {each["name"]: each for each in fields}
    return [
        _Field(name, each.get("serialization_alias", name), _paths(name, each, config), each)
        for name, each in fields.items()
    ]


def _paths(name: str, field: Schema, config: Schema) -> list[Path]:
    """Return where pydantic looks for a field."""
    alias = field.get("validation_alias")
    if alias is None or config.get("validate_by_alias") is False:
        return [(name,)]
    paths: list[Path]
    if isinstance(alias, str):
        paths = [(alias,)]
    elif isinstance(alias[0], list):  # AliasChoices
        paths = [tuple(each) for each in alias]
    else:  # AliasPath
        paths = [tuple(alias)]
    if config.get("validate_by_name") or config.get("populate_by_name"):
        paths.append((name,))
    return paths


def _is_in_place(item: Any, field: _Field) -> bool:
    """Whether pydantic finds a field under its stored name, possibly through an AliasPath."""
    return any(_has_path({field.stored_as: item}, path) for path in field.read_from)


def _has_path(data: Any, path: Path) -> bool:
    if not path:
        return True
    try:
        return isinstance(data, list | dict) and _has_path(data[cast(Any, path[0])], path[1:])
    except (LookupError, TypeError):
        return False


def _nest(items: dict[Path, Any]) -> Any:
    """Build the dicts and lists in which each path leads to its item."""
    if () in items:
        return items[()]
    groups: dict[Any, dict[Path, Any]] = {}
    for path, item in items.items():
        groups.setdefault(path[0], {})[path[1:]] = item
    members = {step: _nest(group) for step, group in groups.items()}
    if not members or not all(isinstance(step, int) for step in members):
        return members
    indexes = [*range(max(members) + 1), *range(min(members), 0)]  # negative ones go last
    return [members.get(index) for index in indexes]
