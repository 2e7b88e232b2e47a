"""Render the OpenAPI document as the types of the TypeScript client."""

import json
from pathlib import Path
from typing import Any

from cluster.gateway.pages.openapi import document
from cluster.gateway.protocol.bodies import JSON

TARGET = Path(__file__).parents[2] / "clients" / "typescript" / "src" / "api.generated.ts"
HEAD = """// Generated from the OpenAPI document by `./dev docs --generate`. Do not edit.

/** An integer. In a response, it is a bigint only if a number cannot hold it exactly. */
export type Integer = number | bigint;
"""
SCALARS = {"integer": "Integer", **{name: name for name in ("number", "string", "boolean", "null")}}


def render() -> str:
    api = document()
    lines = [HEAD]
    for name, schema in sorted(api["components"]["schemas"].items()):
        lines.append(f"{_comment(schema)}export type {name} = {_type(schema)};")
    routes = {
        f"{method.upper()} {path}": operation
        for path, methods in sorted(api["paths"].items())
        for method, operation in methods.items()
    }
    lines.append("\nexport interface Routes {")
    lines += [
        f'  "{route}": {{ input: {_input(operation)}; output: {_output(operation)} }};'
        for route, operation in routes.items()
    ]
    lines.append("}\n\n/** The routes that honour `Idempotency-Key`. */")
    lines.append("export const KEYED_ROUTES: ReadonlySet<string> = new Set([")
    lines += [
        f'  "{route}",'
        for route, operation in routes.items()
        if any(each["name"] == "Idempotency-Key" for each in operation["parameters"])
    ]
    return "\n".join([*lines, "]);\n"])


def _input(operation: dict[str, Any]) -> str:
    parts = []
    for location in ("path", "query"):
        if given := [each for each in operation["parameters"] if each["in"] == location]:
            required = [each["name"] for each in given if each["required"]]
            fields = _object({each["name"]: each["schema"] for each in given}, required)
            parts.append(f"{location}{'' if required else '?'}: {fields}")
    if body := operation.get("requestBody"):
        is_json = [*body["content"]] == [JSON]
        content = _type(body["content"][JSON]["schema"]) if is_json else "Uint8Array"
        parts.append(f"body{'' if body['required'] else '?'}: {content}")
    return f"{{ {'; '.join(parts)} }}"


def _output(operation: dict[str, Any]) -> str:
    content = operation["responses"][min(operation["responses"])]["content"]
    return _type(content[JSON]["schema"]) if JSON in content else "Uint8Array"


def _type(schema: Any) -> str:
    match schema:
        case {"$ref": reference}:
            return reference.rpartition("/")[2]
        case {"const": value}:
            return json.dumps(value)
        case {"enum": values}:
            return " | ".join(sorted(map(json.dumps, values)))
        case {"anyOf": options} | {"oneOf": options}:
            # Python caches equal unions, so their order depends on the order of imports.
            return " | ".join(sorted({*map(_type, options)}, key=lambda t: (t == "null", t)))
        case {"prefixItems": items}:
            required = schema.get("minItems", len(items))
            types = [_type(t) if at < required else f"({_type(t)})?" for at, t in enumerate(items)]
            return f"[{', '.join(types)}]"
        case {"type": "array"}:
            return f"Array<{_type(schema.get('items'))}>"
        case {"properties": properties}:
            return _object(properties, schema.get("required", []))
        case {"type": "object"}:
            return f"{{ [name: string]: {_type(schema.get('additionalProperties'))} }}"
        case {"type": scalar}:
            return SCALARS[scalar]
    return "unknown"


def _object(properties: dict[str, Any], required: list[str]) -> str:
    fields = (
        f"{name if name.isidentifier() else json.dumps(name)}{'' if name in required else '?'}: "
        + _type(schema)
        for name, schema in properties.items()
    )
    return f"{{ {'; '.join(fields)} }}"


def _comment(schema: dict[str, Any]) -> str:
    text = " ".join(schema.get("description", "").split()).replace("*/", "*\\/")
    return text and f"/** {text} */\n"
