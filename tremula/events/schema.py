"""Event types, their fields, and their JSON Schema representation.

Schemas are versioned. A later release may append fields to a type under the next version, but never
removes a field or changes its meaning. A reader that ignores unknown fields can read every version.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

DIALECT: Final = "https://json-schema.org/draft/2020-12/schema"
SCHEMA_PREFIX: Final = "urn:tremula:event:"

_ANY: Final = "any"


class Field(NamedTuple):
    """One field of a payload. It is present in every event of its type, possibly as null."""

    kind: str  # a JSON type or "any", followed by "|null" if it is nullable
    description: str
    choices: tuple[str, ...] = ()  # the allowed values of a string
    items: str | None = None  # the JSON type of an array's items

    def json_schema(self) -> dict[str, Any]:
        """Return the JSON Schema of this field."""
        kind, _, optional = self.kind.partition("|")
        found: dict[str, Any] = {}
        if kind != _ANY:
            found["type"] = [kind, "null"] if optional else kind
        if self.choices:
            found["enum"] = [*self.choices, None] if optional else list(self.choices)
        if self.items:
            found["items"] = {"type": self.items}
        return {**found, "description": self.description}


class EventType(NamedTuple):
    """One type of event: its description and the fields of its payload."""

    topic: str
    summary: str
    fields: Mapping[str, Field]  # in payload order
    version: int = 1

    @property
    def schema_id(self) -> str:
        """The schema's `$id`, which is also the `dataschema` of a CloudEvent."""
        return f"{SCHEMA_PREFIX}{self.topic}:{self.version}"

    def json_schema(self) -> dict[str, Any]:
        """Return the payload's schema in JSON Schema 2020-12."""
        return {
            "$schema": DIALECT,
            "$id": self.schema_id,
            "title": self.topic,
            "description": self.summary,
            "type": "object",
            "properties": {name: field.json_schema() for name, field in self.fields.items()},
            "required": list(self.fields),
        }
