"""The result of pairing.py: which JSON object belongs to which record of a tree."""

from typing import Any

from tremula.values.typed_json.shapes import Shape
from tremula.values.typed_json.trees import Node

Objects = dict[Node, dict[str, Any]]  # the stored object of each record


class Pairs:
    """The records whose JSON objects are known. The others are missing from `objects`.

    A pair that follows only from a position is not *claimed*, so a record can still be traced to
    its object.
    """

    def __init__(self) -> None:
        self.objects: Objects = {}
        self.shapes: dict[Node, Shape | None] = {}  # their names, if pydantic has chosen them
        self.by_content: set[Node] = set()  # a function may have made these from other objects
        self.contested: list[dict[str, Any]] = []  # from which unpaired records may come
        self._claimed: set[int] = set()  # by identity, because two objects may be equal

    def claim(self, record: Node, data: dict[str, Any]) -> None:
        """Pair a record with an object, to which no other record can then be traced."""
        self.objects[record] = data
        self._claimed.add(id(data))

    def is_claimed(self, data: dict[str, Any]) -> bool:
        return id(data) in self._claimed
