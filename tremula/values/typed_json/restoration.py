"""Decide which record of a written value gets the unknown fields of earlier reads (ADR 0100).

An object that was read keeps its unknown fields wherever it moves within the value. A new object
gets those of the object that it replaces.

It is recognized by its identity in the first case. In the second, it is matched by field name or
key, or in a list by equal content.
"""

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any, NamedTuple

from tremula.values.typed_json import models
from tremula.values.typed_json.encoding import COLLECTIONS
from tremula.values.typed_json.pairing import Pairing
from tremula.values.typed_json.records import is_record
from tremula.values.typed_json.trees import Node
from tremula.values.typed_json.unknown_fields import FieldName, Original, Unknown, fingerprint


def is_like(value: Any, other: Any) -> bool:
    """Whether two values have the same class, or are the same kind of container."""
    if is_record(other):
        return models.origin(type(value)) is models.origin(type(other))
    return isinstance(value, Mapping if isinstance(other, Mapping) else COLLECTIONS)


class Addition(NamedTuple):
    """An unknown field, and the JSON object that gets it."""

    name: FieldName
    item: Any
    target: dict[str, Any]
    is_inherited: bool  # from another object


class Restoration:
    """Decides where the unknown fields of earlier reads belong in the JSON of a value."""

    def __init__(
        self, tree: Node, data: Any, reads: list[Original], carried: dict[int, Unknown]
    ) -> None:
        """`carried` are the fields of records that come from other keys."""
        self.additions: list[Addition] = []
        self.dropped: list[FieldName] = []  # other than by the removal of their record
        self._unknown = dict(carried)
        self._contents: dict[Node, str] = {}
        self._read: dict[int, Node] = {}
        for read in reads:
            self._unknown |= read.unknown
            self._contents |= read.contents
            self._read |= {id(node.value): node for node in read.tree.walk()}
        self._present = {id(node.value) for node in tree.walk()}
        self._kept: set[int] = set()
        self._new_classes: set[type] = set()
        self._objects = Pairing(is_read=False).pair(tree, data).objects
        self._visit(tree, reads[-1].tree if reads else None)
        if reads and self._new_classes:
            used = [read for read in reads if id(read.tree.value) in self._kept]
            self._note_copies((used or reads)[-1].tree)

    def _visit(self, node: Node, replaced: Node | None) -> None:
        if replaced and id(replaced.value) in self._present:
            replaced = None
        if replaced and not is_like(node.value, replaced.value):
            stored = self._objects.get(node)
            if stored is not None:
                self.dropped += [
                    name for name in self._names_lost_with(replaced) if name[1] not in stored
                ]
            replaced = None
        original = self._read.get(id(node.value), replaced)
        source = original.value if original and id(node.value) not in self._unknown else node.value
        self._kept.add(id(source))
        if id(source) in self._unknown:
            self._add(node, self._unknown[id(source)])
        elif original is None and node.is_record:
            self._new_classes.add(models.origin(type(node.value)))
        earlier = original.parts if original else {}
        if original and isinstance(node.value, COLLECTIONS):
            earlier = self._match_items(node, original)
        for step, part in node.parts.items():
            self._visit(part, earlier.get(step))

    def _add(self, node: Node, unknown: Unknown) -> None:
        stored = self._objects.get(node)
        if stored is None:
            self.dropped += unknown.names()
            return
        kind = type(unknown.record)
        is_inherited = unknown.is_inherited or unknown.record is not node.value
        for name, item in unknown.fields.items():
            if name not in stored:
                self.additions.append(Addition((kind, name), item, stored, is_inherited))

    def _match_items(self, new: Node, old: Node) -> dict[int, Node]:
        """Return the item that each new one is a copy of. Its index would not survive a removal."""
        removed: dict[str, deque[Node]] = defaultdict(deque)
        for item in old.parts.values():
            if id(item.value) not in self._present:
                removed[self._contents[item]].append(item)
        sources = {}
        for index, item in new.parts.items():
            if id(item.value) not in self._read and (equal := removed[fingerprint(item)]):
                sources[index] = equal.popleft()
        return sources

    def _note_copies(self, old: Node) -> None:
        """Count a removed record as dropped if a new one of its class may be a changed copy."""
        for node in old.walk():
            is_removed = id(node.value) not in self._kept
            if is_removed and models.origin(type(node.value)) in self._new_classes:
                self.dropped += self._names_lost_with(node)

    def _names_lost_with(self, old: Node) -> list[FieldName]:
        gone = [id(node.value) for node in old.walk() if id(node.value) not in self._present]
        return [name for key in gone if key in self._unknown for name in self._unknown[key].names()]
