"""Find the JSON object of each record in a value, which was read from that JSON or written to it.

Positions and keys decide only where no user's function has run in between. A validator or a
serializer may sort a list, rename keys or swap fields, and pydantic does not say what went where.
So such a model is read once more, with a number in each object that its record keeps as an extra
field. Where this *twin* equals the model, the numbers hold for the model too.

A record loses its number if a function constructs it. tracing.py then looks for its object.
If its values do not show that, it stays unpaired.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from tremula.values.typed_json import models
from tremula.values.typed_json.encoding import COLLECTIONS
from tremula.values.typed_json.pairs import Objects, Pairs
from tremula.values.typed_json.records import is_model
from tremula.values.typed_json.shapes import ClassSchema, item_at, schema_of
from tremula.values.typed_json.tracing import Trace
from tremula.values.typed_json.trees import (
    Contents,
    Node,
    nearest_records,
    records_inside,
    tree_of,
)


class Pairing:
    """One search in one tree, which it does not change. Call either `pair` or `complete`."""

    def __init__(self, *, is_read: bool) -> None:
        self._is_read = is_read
        self._pairs = Pairs()
        self._contents = Contents(ignores_defaults=is_read)

    def pair(self, tree: Node, data: Any) -> Pairs:
        """Return the object in `data` of each record."""
        self._pair(tree, data, None)
        return self._pairs

    def complete(self, tree: Node, decoded: Objects) -> Pairs:
        """Return the pairs of the decoded records, and those that follow for the others."""
        for record, data in decoded.items():
            self._pairs.claim(record, data)
        for record in nearest_records(tree).values():
            self._pair_by_content(record, self._pairs.objects.get(record), None)
        return self._pairs

    def _pair(self, node: Node, data: Any, schema: ClassSchema | None) -> None:
        """Pair a node with its JSON. `schema` is that of the model around it."""
        if is_model(type(node.value)):
            schema = schema_of(type(node.value))
            is_in_place = schema.reads_in_place if self._is_read else schema.writes_in_place
            if not is_in_place and records_inside(node):
                self._pair_by_twin(node, data)
                self._pair_by_content(node, data, schema)
                return
        for part, item in _enter(node, data, schema, self._pairs):
            self._pair(part, item, schema)

    def _pair_by_twin(self, model: Node, data: Any) -> None:
        claims: dict[int, list[Node]] = defaultdict(list)
        try:
            numbered, objects = models.validate_numbered(data, type(model.value))
            twin = tree_of(numbered)
            if self._contents.of(model) != self._contents.of(twin):
                self._note_varying(twin, tree_of(models.validate_numbered(data, type(numbered))[0]))
            for name, part in model.parts.items():
                other = twin.parts.get(name)
                if other and self._contents.of(part) == self._contents.of(other):
                    self._claim_numbers(part, other, claims)
        except Exception, SystemExit:  # slots have no room for a number, for example
            return
        for number, nodes in claims.items():
            if all(each.value is nodes[0].value for each in nodes):  # or else some are copies
                for each in nodes:
                    self._pairs.claim(each, objects[number])

    def _note_varying(self, twin: Node, other_twin: Node) -> None:
        """Find the fields that get a random value or the time, which comparisons must ignore."""
        others = _by_number(other_twin)
        for number, node in _by_number(twin).items():
            other = self._contents.row(others.get(number, node))
            for name, item in self._contents.row(node).items():
                has_records = name in node.parts and nearest_records(node.parts[name])
                if not has_records and item != other.get(name):
                    self._contents.varying.add((type(node.value), name))

    def _pair_by_content(self, node: Node, data: Any, schema: ClassSchema | None) -> None:
        kind = type(node.value)
        if "__pydantic_core_schema__" in vars(kind) and not (schema and schema.of_record(kind)):
            schema = schema_of(kind)
        pairs = self._pairs
        _enter(node, data, schema, pairs)
        if data is None or not node.parts:
            return
        trace = Trace(node, data, schema, pairs)
        for record, stored in trace.pairs.items():
            pairs.claim(record, stored)
            pairs.by_content.add(record)
        if trace.untraced():
            pairs.contested += trace.free_objects()
        for record in records_inside(node).values():
            self._pair_by_content(record, pairs.objects.get(record), schema)

    def _claim_numbers(self, node: Node, twin: Node, claims: dict[int, list[Node]]) -> None:
        number = getattr(twin.value, models.NUMBER, None)
        if node.is_record and type(number) is int:
            claims[number].append(node)
        others = twin.parts
        if isinstance(twin.value, set | frozenset):
            if len(twin.members) != len(node.members):  # the numbers have kept equal members apart
                return
            equal = {self._contents.of(each): each for each in others.values()}
            others = {step: equal[self._contents.of(part)] for step, part in node.parts.items()}
        for step in node.parts.keys() & others.keys():
            self._claim_numbers(node.parts[step], others[step], claims)


def _by_number(twin: Node) -> dict[int, Node]:
    nodes = [node for node in twin.walk() if hasattr(node.value, models.NUMBER)]
    return {getattr(node.value, models.NUMBER): node for node in nodes}


def _enter(
    node: Node, data: Any, schema: ClassSchema | None, pairs: Pairs
) -> list[tuple[Node, Any]]:
    """Add one node to `pairs`, and return its parts with the JSON in their positions."""
    value = node.value
    items: Mapping[Any, Any] = {}
    if node.is_record and isinstance(data, dict):
        shape = schema.of_record(type(value)) if schema else None
        pairs.objects[node] = items = data
        pairs.shapes[node] = shape
        if node.parts and shape and shape.has_aliases:
            paths = models.Translator().locate(data, shape)
            items = {name: item_at(data, path) for name, path in paths.items()}
    elif models.is_root(value):
        items = {"root": data}
    elif isinstance(value, Mapping) and isinstance(data, dict):
        if len(node.members) == len(data):  # by order, because JSON turns keys into strings
            items = dict(zip(node.members, data.values(), strict=True))
    elif (
        isinstance(value, COLLECTIONS) and isinstance(data, list) and len(node.members) == len(data)
    ):
        items = dict(enumerate(data))
    return [(part, items[step]) for step, part in node.parts.items() if step in items]
