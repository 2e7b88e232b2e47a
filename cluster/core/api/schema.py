"""JSON Schemas of the types of the request table, and their short form for people."""

import json
from collections.abc import Hashable, Mapping
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

Schema = dict[str, Any]

REFERENCE: Final = "#/components/schemas/"


class NativeSchema(GenerateJsonSchema):
    """Describes values as msgpack carries them, with the additional type `bytes`."""

    def bytes_schema(self, schema: Any) -> Schema:
        return {"type": "bytes"}

    def named_tuple_schema(self, schema: Any) -> Schema:
        """Give each item its field name as its title."""
        result = super().named_tuple_schema(schema)
        fields = schema["fields"]
        for field, item in zip(fields, result["prefixItems"], strict=True):
            item["title"] = field["name"]
        return result

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False

    def sort(self, value: Schema, parent_key: str | None = None) -> Schema:
        """Keep the order of the declaration."""
        return value


def schemas_of[K: Hashable](
    types: Mapping[K, Any], generator: type[GenerateJsonSchema] = NativeSchema
) -> tuple[dict[K, Schema], dict[str, Schema]]:
    """Return the schema of each type, and the named schemas that they refer to."""
    schemas, named = TypeAdapter.json_schemas(
        [(key, "validation", TypeAdapter(hint)) for key, hint in types.items()],
        ref_template=REFERENCE + "{model}",
        schema_generator=generator,
    )
    return {key: schema for (key, _), schema in schemas.items()}, named.get("$defs", {})


def type_name(schema: Schema, link: str = "{}") -> str:
    """Describe a schema in a few words. `link` formats the name of a named schema."""
    if "$ref" in schema:
        return link.format(schema["$ref"].removeprefix(REFERENCE))
    if "anyOf" in schema:
        return " or ".join(type_name(each, link) for each in schema["anyOf"])
    if "enum" in schema or "const" in schema:
        values = schema.get("enum") or [schema["const"]]
        return " or ".join(f"`{json.dumps(each)}`" for each in values)
    if "prefixItems" in schema:
        return f"({', '.join(type_name(each, link) for each in schema['prefixItems'])})"
    if schema.get("items"):
        return f"array of {type_name(schema['items'], link)}"
    if isinstance(values := schema.get("additionalProperties"), dict):
        return f"map of {type_name(values, link)}"
    return str(schema.get("type", "any"))


def description_of(schema: Schema) -> str:
    """Return the description of a schema or of its first alternative, on one line."""
    text = schema.get("description") or schema.get("anyOf", [{}])[0].get("description", "")
    return " ".join(text.split())
