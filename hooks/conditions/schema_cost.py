"""The size of a JSON Schema, and an upper estimate of the time that it takes.

The size decides whether a schema is accepted. The estimate only decides whether it is evaluated in
the event loop or in the worker process, so it is generous. The constants are the worst cases that
were measured with jsonschema-rs 0.60. Pure code, no I/O.

The size is counted in *parts*: subschemas, each as often as it is referred to.

`cost_of` walks a schema once, and adds up a time for each JSON value and a time for each byte.
`Cost.validation_ns` multiplies these by the counts of a payload, without parsing the payload.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Any, Final
from urllib.parse import unquote

from hooks.conditions.expression import ExpressionError
from hooks.conditions.patterns import folds_wide_class, schema_compile_us, state_count

_SUBSCHEMA_KEYWORDS: Final = (
    "additionalItems", "additionalProperties", "contains", "else", "if", "items", "not",
    "propertyNames", "then", "unevaluatedItems", "unevaluatedProperties",
)  # fmt: skip
_SUBSCHEMA_LIST_KEYWORDS: Final = ("allOf", "anyOf", "items", "oneOf", "prefixItems")
_SUBSCHEMA_MAP_KEYWORDS: Final = (
    "dependencies",
    "dependentSchemas",
    "patternProperties",
    "properties",
)
_DYNAMIC_REFERENCES: Final = ("$dynamicRef", "$recursiveRef")
_VALUE_KEYWORDS: Final = (
    "const", "dependencies", "dependentRequired", "enum", "exclusiveMaximum", "exclusiveMinimum",
    "maximum", "minimum", "multipleOf", "required",
)  # fmt: skip

# Keywords that cost more than a type check, in parts. Measured with lists of 32,000 elements.
_UNEVALUATED_FACTOR: Final = 3  # the library re-evaluates sibling keywords at each level
_OPTION_PARTS: Final = 4  # per enum option that is a list or a map

_PART_NS: Final = 100  # one subschema applied to one value
_LOOKUP_NS: Final = 20  # one name or option of a keyword
_NUMBER_NS: Final = 2_000  # the library compares an integer and a float as exact fractions
_EXTREME_NUMBER_NS: Final = 50_000  # the same for 1e-308 or an integer of many digits
_UNIQUE_COMPARISONS: Final = 8  # per item: short arrays are compared pairwise, long ones hashed
_BYTE_NS: Final = 2  # minLength and similar keywords
_FORMAT_BYTE_NS: Final = 150
_STATE_BYTE_NS: Final = 15
_FAILURE_NS: Final = 20_000  # and about 1 KiB
_QUOTED_BYTE_NS: Final = 600  # each failure keeps a copy of its value
# Turns digits and signs into 0, so that a substring search finds long numbers and exponents.
_NUMBER_SHAPES: Final = bytes.maketrans(b"123456789+-E", b"00000000000e")


class SchemaError(ValueError):
    """An invalid schema. The message includes the location."""


@dataclass(slots=True)
class Cost:
    """The cost of a schema with everything that it refers to."""

    parts: int = 1
    compile_us: float = 0
    value_ns: float = _PART_NS  # for each value of a payload
    byte_ns: float = _BYTE_NS  # for each of its bytes
    comparisons: int = 0  # of numbers, for each value
    unique: int = 0  # `uniqueItems` that apply to one array
    has_branches: bool = False  # anyOf or oneOf: an error lists every failure in every branch

    def validation_ns(self, payload: bytes) -> float:
        """Estimate the time to decide whether a JSON payload is valid. Hot path."""
        values, value_ns = _count_values(payload), self.value_ns
        if (self.comparisons or self.unique) and has_extreme_numbers(payload):
            # Large integers with one hash make `uniqueItems` quadratic.
            value_ns += (self.comparisons + self.unique * values) * _EXTREME_NUMBER_NS
        else:
            value_ns += (self.comparisons + self.unique * _UNIQUE_COMPARISONS) * _NUMBER_NS
        return values * value_ns + len(payload) * self.byte_ns

    def bytes_within(self, limit_ns: int) -> int:
        """Return a size up to which no payload's `validation_ns` exceeds a limit."""
        # The costliest payload has a value for each byte, and one extreme number.
        worst = b"," * (size := 4_096) + b"0e000"
        while size and self.validation_ns(worst[-size - 5 :]) > limit_ns:
            size //= 2
        return size

    def error_ns(self, payload: bytes) -> float:
        """Estimate the time to build the error of a schema that `has_branches`."""
        failures = _count_values(payload) * self.value_ns / _LOOKUP_NS
        return failures * _FAILURE_NS + self.parts * len(payload) * _QUOTED_BYTE_NS

    def add(self, others: Iterable[Cost], *, are_disjoint: bool = False) -> None:
        """Add subschemas. Disjoint ones never see the same value, so only the costliest counts."""
        costs = list(others)
        if not costs:
            return
        join: Any = max if are_disjoint else sum
        self.parts += sum(each.parts for each in costs)
        self.compile_us += sum(each.compile_us for each in costs)
        self.value_ns += join(each.value_ns for each in costs) + _LOOKUP_NS * len(costs)
        self.byte_ns += join(each.byte_ns for each in costs)
        self.comparisons += join(each.comparisons for each in costs)
        self.unique += join(each.unique for each in costs)
        self.has_branches |= any(each.has_branches for each in costs)


def _count_values(payload: bytes) -> int:
    return 1 + payload.count(b",") + payload.count(b"[") + payload.count(b"{")


def has_extreme_numbers(text: bytes) -> bool:
    """Check whether JSON may contain a number with 16 digits or a large exponent."""
    shapes = text.translate(_NUMBER_SHAPES)
    return b"0e000" in shapes or b"0" * 16 in shapes


def cost_of(root: dict[str, Any]) -> Cost:
    """Walk a schema. Raises SchemaError for a reference whose cost cannot be bounded."""
    return _CostWalker(root).cost(root, "")


class _CostWalker:
    """Visits each subschema once, however often it is referred to."""

    def __init__(self, root: dict[str, Any]) -> None:
        self._root = root
        self._known: dict[int, Cost] = {}  # by the id() of each subschema already counted
        self._visiting: set[int] = set()

    def cost(self, schema: object, pointer: str) -> Cost:
        """Return the cost of the subschema at the JSON pointer `pointer`."""
        if not isinstance(schema, dict):
            return Cost()  # true or false; the library rejects anything else
        schema_id = id(schema)
        if schema_id in self._visiting:
            raise SchemaError(f"{pointer}: refers to itself: its cost cannot be bounded")
        if schema_id not in self._known:
            self._visiting.add(schema_id)
            self._known[schema_id] = self._compute_cost(schema, pointer)
            self._visiting.remove(schema_id)
        return self._known[schema_id]

    def _compute_cost(self, schema: dict[str, Any], pointer: str) -> Cost:
        if schema is not self._root and _has_id(schema):
            raise SchemaError(f'{pointer}: only the whole schema has an "$id"')
        for key in _DYNAMIC_REFERENCES:
            if key in schema:
                raise SchemaError(f'{pointer}/{key}: is not supported; use "$ref"')
        cost = _own_cost(schema)
        for key, subschemas in _subschemas(schema):
            below = [self.cost(each, f"{pointer}/{key}{at}") for at, each in subschemas]
            cost.add(below, are_disjoint=key == "properties")
        if isinstance(reference := schema.get("$ref"), str):
            at = f"{pointer}/$ref"
            cost.add([self.cost(self._resolve_reference(reference, at), at)])
        if "unevaluatedItems" in schema or "unevaluatedProperties" in schema:
            cost.add([cost] * (_UNEVALUATED_FACTOR - 1))
        return cost

    def _resolve_reference(self, reference: str, pointer: str) -> object:
        if reference != "#" and not reference.startswith("#/"):
            message = f'"{reference}" is not in this schema: put it under "$defs" and write'
            raise SchemaError(f"{pointer}: {message} #/$defs/NAME; nothing is fetched")
        found: Any = self._root
        for part in unquote(reference).split("/")[1:]:
            name = part.replace("~1", "/").replace("~0", "~")
            if isinstance(found, dict) and name in found:
                found = found[name]
            elif isinstance(found, list) and name.isdecimal() and int(name) < len(found):
                found = found[int(name)]
            else:
                raise SchemaError(f'{pointer}: there is no "{reference}"')
            if isinstance(found, dict) and _has_id(found):
                raise SchemaError(f'{pointer}: leads through a part with an "$id"')
        return found


def escape_pointer(name: str) -> str:
    """Escape one segment of a JSON pointer."""
    return name.replace("~", "~0").replace("/", "~1")


def _subschemas(schema: dict[str, Any]) -> Iterator[tuple[str, list[tuple[str, object]]]]:
    """Yield each keyword that has subschemas, with these and their relative pointers."""
    for key in _SUBSCHEMA_KEYWORDS:
        if isinstance(found := schema.get(key), dict | bool):
            yield key, [("", found)]
    for key in _SUBSCHEMA_LIST_KEYWORDS:
        if isinstance(found := schema.get(key), list):
            yield key, [(f"/{number}", each) for number, each in enumerate(found)]
    for key in _SUBSCHEMA_MAP_KEYWORDS:
        if isinstance(found := schema.get(key), dict):
            yield key, [(f"/{escape_pointer(name)}", each) for name, each in found.items()]


def _has_id(schema: dict[str, Any]) -> bool:
    """Return whether a subschema changes the base of references. Draft 4 spells it `id`."""
    return isinstance(schema.get("$id"), str) or isinstance(schema.get("id"), str)


def _own_cost(schema: dict[str, Any]) -> Cost:
    """Return the cost of the keywords that have no subschemas."""
    cost = Cost(
        unique=bool(schema.get("uniqueItems")), has_branches="anyOf" in schema or "oneOf" in schema
    )
    if isinstance(options := schema.get("enum"), list):
        cost.parts += _OPTION_PARTS * sum(isinstance(option, dict | list) for option in options)
    values = [schema[key] for key in _VALUE_KEYWORDS if key in schema]
    for value in values:  # grows while it is read
        cost.value_ns += _LOOKUP_NS
        cost.comparisons += isinstance(value, int | float)
        if isinstance(value, dict | list):
            values += value.values() if isinstance(value, dict) else value
    if schema.get("format") == "regex":
        cost.byte_ns = inf  # the payload is a pattern, and takes quadratic time to translate
    elif "format" in schema or "contentMediaType" in schema or "contentEncoding" in schema:
        cost.byte_ns += _FORMAT_BYTE_NS
    patterns = schema.get("patternProperties")
    for pattern in (schema.get("pattern"), *(patterns if isinstance(patterns, dict) else ())):
        if isinstance(pattern, str):
            _add_pattern(cost, pattern)
    return cost


def _add_pattern(cost: Cost, pattern: str) -> None:
    try:
        cost.compile_us += inf if folds_wide_class(pattern) else schema_compile_us(pattern)
        cost.byte_ns += _STATE_BYTE_NS * state_count(pattern)
    except ExpressionError, OverflowError:  # no estimate is possible
        cost.compile_us = inf
