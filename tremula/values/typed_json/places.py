"""Locate a part of a value, to name it in an error and to find its annotation.

The comparison of a value with its decoded copy builds a chain of places as it descends: a `Root`,
and a `Part` for each step. The chain gives a path like `value.items[2]`. Its *alternatives* are the
classes that the annotations allow there, of which a union has several.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any, Final

from tremula.values.typed_json import hints
from tremula.values.typed_json.changes import ValueChanged
from tremula.values.typed_json.records import is_model, is_record

KEYS: Final = object()
"""The step from a mapping to any of its keys."""


@dataclasses.dataclass(slots=True)
class Root:
    """The whole value."""

    hint: Any
    changes: list[ValueChanged]  # those found so far

    def path(self) -> str:
        return "value"

    def alternatives(self) -> list[tuple[Any, tuple[Any, ...]]]:
        return hints.alternatives(self.hint)


@dataclasses.dataclass(slots=True)
class Part:
    """A field, item or key. Its annotation is looked up on demand, since few checks need it."""

    parent: Root | Part
    container: Any  # as it was restored
    step: Any  # a field name, an index, a key or KEYS

    @property
    def changes(self) -> list[ValueChanged]:
        return self.parent.changes

    def path(self) -> str:
        if self.step is KEYS:
            return f"a key of {self.parent.path()}"
        if is_record(self.container):
            return f"{self.parent.path()}.{self.step}"
        return f"{self.parent.path()}[{self.step!r}]"

    def alternatives(self) -> list[tuple[Any, tuple[Any, ...]]]:
        """Return each class that the annotations allow here, with its arguments."""
        outer = self.parent.alternatives()
        if is_record(self.container):
            arguments = dict(outer).get(type(self.container), ())
            return hints.alternatives(self._field_hint(arguments))
        found = []
        for kind, arguments in outer:
            hint = self._item_hint(kind, arguments)
            if hint is not None:
                found += hints.alternatives(hint)
        return found or [(Any, ())]

    def _field_hint(self, arguments: tuple[Any, ...]) -> Any:
        kind = type(self.container)
        if is_model(kind):
            field = getattr(kind, "model_fields", {}).get(self.step)
            return field.annotation if field else Any
        try:
            return hints.field_hints(kind, arguments).get(self.step, Any)
        except NameError:  # inside a model: pydantic also resolves the names of local classes
            return Any

    def _item_hint(self, kind: Any, arguments: tuple[Any, ...]) -> Any:
        """Return what one alternative for the container says about this part, or None."""
        if hints.is_typed_dict(kind):
            return hints.field_hints(kind, arguments).get(self.step)
        if not issubclass(kind, Iterable) or not isinstance(self.container, kind):
            return None
        if issubclass(kind, Mapping):
            keys, values = hints.mapping_hints(arguments)
            return keys if self.step is KEYS else values
        positions = hints.tuple_hints(kind, arguments)
        if positions:
            return positions[self.step] if len(positions) == len(self.container) else None
        return arguments[0] if arguments else Any


Place = Root | Part
