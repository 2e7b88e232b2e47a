"""Render the reference of all requests as Markdown."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from cluster.core.api.schema import Schema, description_of, schemas_of, type_name
from cluster.gateway.pages.grant_text import grant_of, owner_grant_of
from tremula.requests import FEATURES, Argument, Kind, Request
from tremula.requests.types.base import Level

_LINK: Final = '<a href="#type-{0}">{0}</a>'


def render_markdown() -> str:
    """Return a section for each feature with the requests that clients may send, then the types."""
    features = {
        feature.title: [row for row in feature.rows if row.kind is not Kind.INTERNAL]
        for feature in FEATURES
        if feature.rows
    }
    hints = [
        hint
        for rows in features.values()
        for row in rows
        for hint in (row.result, *(each.type for each in _arguments(row)))
    ]
    schemas, named = schemas_of({hint: hint for hint in hints})
    blocks = []
    for title, rows in features.items():
        blocks.append(f"## {title}")
        for row in rows:
            blocks += _request(row, schemas)
    blocks.append("## Types")
    for name in sorted(named):
        blocks += _named_type(name, named[name])
    return "\n\n".join(blocks) + "\n"


def _arguments(row: Request) -> tuple[Argument, ...]:
    level = Argument("level", Level, True)
    return (*row.arguments, level) if row.ends_with_level else row.arguments


def _request(row: Request, schemas: dict[Any, Schema]) -> Iterator[str]:
    yield f"### `{row.name}`"
    yield row.description
    if arguments := _arguments(row):
        yield _table(
            "argument", ((each.name, schemas[each.type], each.is_optional) for each in arguments)
        )
    result = schemas[row.result]
    grant = f"`{grant_of(row.permission)}`" if row.permission else "none"
    if row.also or row.handles:
        grant += ", and grants for the state it refers to"
    lines = [
        f"- Result: {type_name(result, _LINK)}. {description_of(result)}".rstrip(),
        f"- Permission: {grant}.",
    ]
    if row.for_owner:
        lines.append(f"- For the webhooks of one owner: `{owner_grant_of(row)}`.")
    if row.allows_deployer:
        lines.append("- For the handlers of workers: `handlers.manage:NAME`.")
    if row.is_operation:
        effect = " It may be an effect." if row.effect else ""
        lines.append(f"- Log operation.{effect}")
    elif row.kind is Kind.ACTION:
        lines.append("- Not safe to retry after an unknown outcome.")
    yield "\n".join(lines)


def _named_type(name: str, schema: Schema) -> Iterator[str]:
    yield f'### <a id="type-{name}"></a>{name}'
    if "prefixItems" in schema:
        yield f"{description_of(schema)} An array with these items:".strip()
        items = enumerate(schema["prefixItems"])
        rows = [(each["title"], each, at >= schema["minItems"]) for at, each in items]
        yield _table("item", rows)
    else:
        yield f"{description_of(schema)} A map with these keys:".strip()
        fields, required = schema["properties"].items(), schema.get("required", ())
        yield _table("key", ((key, each, key not in required) for key, each in fields))


def _table(title: str, rows: Iterable[tuple[str, Schema, bool]]) -> str:
    lines = [f"| {title} | type | description |", "|---|---|---|"]
    for name, schema, is_optional in rows:
        label = f"`{name}` (optional)" if is_optional else f"`{name}`"
        lines.append(f"| {label} | {type_name(schema, _LINK)} | {description_of(schema)} |")
    return "\n".join(lines)
