"""Find the fields of a pydantic class in JSON data, by its core schema.

In that schema, pydantic has already resolved alias generators, generics and nested types. A field
has up to three kinds of names: the one that pydantic writes, those that it reads, and its name in
Python, under which it was stored before it got an alias. `Shape.locate` accepts all of them.
"""

from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple, cast

from tremula.values.typed_json.records import is_model

Schema = Mapping[str, Any]
Path = tuple[str | int, ...]

MISSING: Final = object()
READS_PYTHON_NAMES: Final = ContextVar("reads_python_names", default=True)
_EMPTY: Final[Schema] = {}
_WRAPPED: Final = ("schema", "json_schema", "lax_schema", "arguments_schema")


class Field(NamedTuple):
    name: str
    stored_as: str
    read_from: list[Path]  # in pydantic's order of preference
    shape: Shape
    is_optional: bool

    def stored_paths(self) -> list[Path]:
        """Return its stored name, after any AliasPath that starts with the same name."""
        return [*(path for path in self.read_from if path[0] == self.stored_as), (self.stored_as,)]

    def read_paths(self) -> list[Path]:
        return self.read_from

    def python_paths(self) -> list[Path]:
        return [(self.name,)]


class Shape:
    """One type in a schema, without the references, defaults and validators around it."""

    def __init__(self, schema: Schema, config: Schema, owner: ClassSchema, whole: Schema) -> None:
        self.schema = schema
        self.type = schema.get("type")
        self.is_record = self.type in ("model-fields", "dataclass-args")
        extra = schema.get("extra_behavior") or config.get("extra_fields_behavior")
        self.ignores_extra = extra in (None, "ignore")
        self.literals = [getattr(each, "value", each) for each in schema.get("expected", ())]
        self._config = config
        self.owner = owner
        self._whole = whole  # with its class and validators

    @cached_property
    def validator(self) -> Any:
        from pydantic_core import SchemaValidator, core_schema  # installed with the model

        schema = core_schema.definitions_schema(self._whole, [*self.owner.definitions.values()])
        return SchemaValidator(schema, cast(Any, self._config))

    @cached_property
    def choices(self) -> list[Shape]:
        """The members of a union."""
        choices = self.schema.get("choices", ())
        if isinstance(choices, dict):  # by discriminator
            choices = choices.values()
        return [self._inner(each[0] if isinstance(each, tuple) else each) for each in choices]

    @cached_property
    def others(self) -> Shape:
        """The values of a mapping, or the extra fields of a model."""
        return self._inner(self.schema.get("values_schema") or self.schema.get("extras_schema"))

    @cached_property
    def _items(self) -> list[Shape]:
        items = self.schema.get("items_schema") or self.schema.get("arguments_schema")
        if self.type == "named-tuple":
            items = self.schema["fields"]
        return list(map(self._inner, items if items and isinstance(items, list) else [items]))

    def item(self, index: int) -> Shape:
        """Return an item of a collection. The last one of a tuple may repeat."""
        return self._items[min(index, len(self._items) - 1)]

    @cached_property
    def fields(self) -> dict[str, Field]:
        declared = self.schema.get("fields", {})
        if isinstance(declared, list):  # of a dataclass
            declared = {each["name"]: each for each in declared}
        fields = {}
        for name, each in declared.items():
            stored_as = each.get("serialization_alias", name)
            read_from = _read_paths(name, each, self._config)
            is_optional = each["schema"]["type"] == "default" or each.get("required") is False
            fields[name] = Field(name, stored_as, read_from, self._inner(each), is_optional)
        return fields

    @cached_property
    def stored_names(self) -> set[str]:
        return {field.stored_as for field in self.fields.values()}

    @cached_property
    def read_names(self) -> set[str]:
        return {str(path[0]) for field in self.fields.values() for path in field.read_from}

    @cached_property
    def known_names(self) -> set[str]:
        """All names of all fields, also of computed ones."""
        names = {*self.fields, *self.stored_names, *self.read_names}
        for computed in self.schema.get("computed_fields", ()):
            name = computed["property_name"]
            names |= {name, computed.get("alias", name)}
        return names

    @cached_property
    def fallback_names(self) -> set[str]:
        """The field names that exist only in Python. Outside a model, a dataclass stores them."""
        names = self.fields.keys() - self.stored_names - self.read_names
        return names if is_model(self.owner.kind) else set()

    def may_fall_back(self, data: Any) -> bool:
        has_name = isinstance(data, dict) and not self.fallback_names.isdisjoint(data)
        return has_name and READS_PYTHON_NAMES.get()

    @cached_property
    def has_aliases(self) -> bool:
        return any(
            field.stored_as != name or field.read_from != [(name,)]
            for name, field in self.fields.items()
        )

    @cached_property
    def entered_names(self) -> set[str]:
        """Those with which an AliasPath starts."""
        paths = [path for field in self.fields.values() for path in field.read_from]
        return {str(path[0]) for path in paths if len(path) > 1}

    def locate(self, data: dict[str, Any]) -> dict[str, Path]:
        """Return the path of each field that an object has."""
        if not self.has_aliases:
            return {name: (name,) for name in data if name in self.fields}
        if data.keys() <= self.stored_names and not self.entered_names:
            fields = self.fields.values()
            return {each.name: (each.stored_as,) for each in fields if each.stored_as in data}
        # The alias of one field can be the name of another, so the other keys decide the order.
        not_stored = data.keys() - self.stored_names
        if not_stored & self.read_names:  # written for pydantic, as on the command line
            namings = (Field.read_paths, Field.stored_paths, Field.python_paths)
        elif not_stored & self.fields.keys() and self.has_python_names(data):
            namings = (Field.python_paths, Field.stored_paths, Field.read_paths)
        else:
            namings = (Field.stored_paths, Field.read_paths, Field.python_paths)
        found: dict[str, Path] = {}
        for paths_of in namings:
            if paths_of is Field.python_paths and not READS_PYTHON_NAMES.get():
                continue
            taken = {path[0] for path in found.values()}
            for name, field in self.fields.items():
                for path in () if name in found else paths_of(field):
                    if path[0] not in taken and item_at(data, path) is not MISSING:
                        found.setdefault(name, path)
        return found

    def has_python_names(self, data: dict[str, Any]) -> bool:
        """Whether an object uses no alias."""
        return data.keys() & self.known_names <= self.fields.keys()

    def distance(self, data: dict[str, Any], found: dict[str, Path]) -> float:
        """Count the missing and extra fields. In a tie, written names win, and then read ones."""
        used = {path[0] for path in found.values()}
        count = len(self.fields) - len(found) + len(data) - len(used)
        if used <= self.stored_names:
            return count
        return count + (0.01 if used <= self.read_names else 0.02)

    def with_unknown(self, data: Any) -> Iterator[dict[str, Any]]:
        """Yield the objects in which a read may ignore something. Hot path."""
        if type(data) not in (dict, list) or self.type == "any":
            return
        if self.choices:
            likely = [each for each in self.choices if each._may_accept(data)]
            for choice in likely or self.choices:
                yield from choice.with_unknown(data)
        elif type(data) is list:
            for index, item in enumerate(data):
                if type(item) in (dict, list):
                    yield from self.item(index).with_unknown(item)
        elif "values_schema" in self.schema:
            for item in data.values():
                yield from self.others.with_unknown(item)
        else:
            is_known = data.keys() <= self.known_names and not self.may_fall_back(data)
            if self.entered_names or (self.ignores_extra and not is_known):
                yield data
            if not {dict, list}.isdisjoint(map(type, data.values())):
                for name, path in self.locate(data).items():
                    yield from self.fields[name].shape.with_unknown(item_at(data, path))

    def _may_accept(self, data: Any) -> bool:
        """Return False for a member of a union that a Literal field rules out."""
        if type(data) is not dict:
            return True
        for name, path in self.locate(data).items():
            literals = self.fields[name].shape.literals
            if literals and item_at(data, path) not in literals:
                return False
        return True

    def _inner(self, schema: Schema | None) -> Shape:
        return self.owner.shape(schema or _EMPTY, self._config)


class ClassSchema:
    """The schema of a model or a pydantic dataclass, which includes the classes of its fields."""

    def __init__(self, kind: type) -> None:
        self.kind = kind
        schema = getattr(kind, "__pydantic_core_schema__", _EMPTY)
        self._nodes = list(_nodes(schema))
        self.definitions = {
            each["ref"]: each for node in self._nodes for each in node.get("definitions", ())
        }
        self._shapes: dict[tuple[int, int], Shape] = {}
        self.root = self.shape(schema, _EMPTY)

    def shape(self, schema: Schema, config: Schema, whole: Schema | None = None) -> Shape:
        config = schema.get("config", config)
        if whole is None or "ref" in schema:  # a class, without the validators of its holder
            whole = schema
        if "schema_ref" in schema:
            return self.shape(self.definitions[schema["schema_ref"]], config)
        if "steps" in schema:
            return self.shape(schema["steps"][0], config, whole)
        for key in _WRAPPED:
            if isinstance(schema.get(key), dict):
                return self.shape(schema[key], config, whole)
        return self._shapes.setdefault((id(schema), id(config)), Shape(schema, config, self, whole))

    def of_record(self, kind: type) -> Shape | None:
        return self.root if kind is self.kind else self._dataclasses.get(kind)

    @cached_property
    def _dataclasses(self) -> dict[type, Shape]:
        """The dataclasses inside, which can get aliases from the configuration of this class."""
        nodes = [node for node in self._nodes if node["type"] == "dataclass"]
        return {node["cls"]: self.shape(node, _EMPTY) for node in nodes}

    @cached_property
    def aliased_names(self) -> set[str]:
        """The names in Python of the fields that have an alias, in all of its classes."""
        records = (self.shape(node, _EMPTY) for node in self._nodes if "fields" in node)
        fields = (field for record in records for field in record.fields.values())
        return {each.name for each in fields if (each.name,) not in each.read_from}

    @cached_property
    def reads_in_place(self) -> bool:
        """Whether a read calls no function and has no type that can move an object."""
        return self._inherits("model_validate_json", "model_validate") and not any(
            node["type"].startswith(("function", "set", "frozenset", "typed-dict"))
            or node.get("post_init")
            or node.get("custom_init")
            or node.get("on_error")
            for node in self._nodes
        )

    @cached_property
    def may_hide_records(self) -> bool:
        """Whether a validator may turn data without an annotation into records."""
        return not self.reads_in_place and any(node["type"] == "any" for node in self._nodes)

    @cached_property
    def writes_in_place(self) -> bool:
        """Whether a write calls no function that can move an object."""
        has_serializer = any("serialization" in node for node in self._nodes)
        return self._inherits("model_dump") and not has_serializer

    def _inherits(self, *names: str) -> bool:
        methods = [getattr(self.kind, name, None) for name in names]
        return all(getattr(each, "__module__", "").startswith("pydantic.") for each in methods)


schema_of: Final[Callable[[Any], ClassSchema]] = lru_cache(1_024)(ClassSchema)


def without_python_names[T](decode: Callable[..., T], *arguments: Any) -> T:
    """Decode data of another program, in which the name of an aliased field may mean another."""
    token = READS_PYTHON_NAMES.set(False)
    try:
        return decode(*arguments)
    finally:
        READS_PYTHON_NAMES.reset(token)


def item_at(data: Any, path: Path) -> Any:
    """Return the part of JSON data to which a path leads, or MISSING."""
    for step in path:
        if type(data) not in (list, dict):
            return MISSING
        try:
            data = data[step]
        except LookupError, TypeError:
            return MISSING
    return data


def _nodes(part: Any) -> Iterator[Schema]:
    if isinstance(part, Mapping):
        skipped: tuple[str, ...] = ()
        if isinstance(part.get("type"), str):  # and not a field with that name
            yield part
            skipped = ("default", "metadata", "serialization")
        part = [item for key, item in part.items() if key not in skipped]
    if isinstance(part, list | tuple):
        for item in part:
            yield from _nodes(item)


def _read_paths(name: str, field: Schema, config: Schema) -> list[Path]:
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
