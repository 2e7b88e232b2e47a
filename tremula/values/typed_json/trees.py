"""Take snapshots of the records and containers in a value, and compare them."""

from collections.abc import Collection, Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final

from tremula.values.typed_json import models
from tremula.values.typed_json.encoding import COLLECTIONS, SCALARS, encode, encode_key
from tremula.values.typed_json.records import has_equality, is_model, stored_fields
from tremula.values.typed_json.shapes import Path

_CONTAINERS: Final = (*COLLECTIONS, Mapping)


@dataclass(slots=True, eq=False)
class Node:
    """A record or a container, and those inside it. The program may later change `value`."""

    value: Any
    is_record: bool  # a RootModel counts as a container
    members: dict[Any, Any]  # by field name, key or index
    parts: dict[Any, Node] = field(default_factory=dict)  # the members that are not scalars
    defaulted: Collection[str] = ()  # the fields that a model was not given
    extra: Collection[str] = ()  # the undeclared fields that a model has kept

    def walk(self) -> list[Node]:
        nodes = [self]
        for node in nodes:
            nodes += node.parts.values()
        return nodes


def tree_of(value: Any) -> Node:
    """Return the present structure of a value."""
    entered: set[int] = set()
    has_cycle = False

    def build(value: Any) -> Node:
        nonlocal has_cycle
        has_fields = stored_fields(value.__class__) is not None
        node = Node(value, has_fields and not models.is_root(value), members_of(value))
        if has_fields and is_model(type(value)):
            node.defaulted = node.members.keys() - getattr(value, "model_fields_set", node.members)
            node.extra = tuple(getattr(value, "__pydantic_extra__", None) or ())
        entered.add(id(value))
        for step, part in node.members.items():
            if type(part) in SCALARS:
                continue
            if id(part) in entered:
                has_cycle = True
            elif _is_composite(part):
                node.parts[step] = build(part)
        if not has_cycle:  # a graph has too many paths to follow each
            entered.remove(id(value))
        return node

    return build(value)


def _is_composite(value: Any) -> bool:
    return stored_fields(value.__class__) is not None or isinstance(value, _CONTAINERS)


def members_of(value: Any) -> dict[Any, Any]:
    names = stored_fields(value.__class__)
    if names is not None:
        return {name: getattr(value, name, None) for name in names}
    if isinstance(value, COLLECTIONS):
        return dict(enumerate(value))
    return dict(value) if isinstance(value, Mapping) else {}


def records_inside(node: Node) -> dict[Path, Node]:
    found: dict[Path, Node] = {}
    for name, part in node.parts.items():
        found |= nearest_records(part, (name,))
    return found


def nearest_records(node: Node, path: Path = ()) -> dict[Path, Node]:
    """Return a record, or the outermost records of a container, by their paths in JSON."""
    if node.is_record:
        return {path: node}
    found: dict[Path, Node] = {}
    for step, part in node.parts.items():
        if isinstance(node.value, COLLECTIONS):
            found |= nearest_records(part, (*path, step))
        elif isinstance(node.value, Mapping):
            found |= nearest_records(part, (*path, key_name(step)))
        else:  # a RootModel
            found |= nearest_records(part, path)
    return found


def key_name(key: Any) -> str:
    try:
        return encode_key(key, exact_times=False)
    except TypeError, ValueError:  # only pydantic can write it
        return str(key)


class Contents:
    """Reduces snapshots to what two reads of the same JSON have in common."""

    def __init__(self, *, ignores_defaults: bool) -> None:
        self.varying: set[tuple[type, str]] = set()  # the fields that differ in each read
        self._ignores_defaults = ignores_defaults  # which may be random, or the time

    def of(self, node: Node) -> Hashable:
        row = self.row(node)
        if isinstance(node.value, set | frozenset):
            return frozenset(row.values())
        for name in node.defaulted if self._ignores_defaults else ():
            row.pop(name, None)
        return frozenset(row.items())

    def row(self, node: Node) -> dict[Any, Hashable]:
        return {
            step: self.of(node.parts[step]) if step in node.parts else self._of_leaf(item)
            for step, item in node.members.items()
            if (type(node.value), step) not in self.varying
        }

    def _of_leaf(self, value: Any) -> Hashable:
        if type(value) in SCALARS or (isinstance(value, Decimal) and value.is_finite()):
            return (value,)
        if _is_composite(value):  # it closes a cycle
            return None
        with suppress(TypeError, ValueError):
            data = encode(value)
            return self.of(tree_of(data)) if _is_composite(data) else (data,)
        return repr(value) if has_equality(value) else None
