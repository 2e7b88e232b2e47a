"""Render the reference of all requests as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from cluster.core.api.schema import Schema, description_of, schemas_of, type_name
from tremula.requests import FEATURES, Argument, Kind, Request
from tremula.requests.types.base import Level

_GRANTS: Final = {
    "range()": "keys.read:PREFIX",
    "prefix()": "keys.read:PREFIX",
    "pattern()": "topics.read:PATTERN",
    "txn()": "keys.read and keys.write for the keys of both branches",
    "etcd.txn()": "keys.read and keys.write for the ranges of all branches",
    "etcd.range()": "keys.read:PREFIX",
    "all_keys()": "keys.write:",
    "lease()": "leases.use for one's own lease or else leases.manage, and keys.write for its keys",
    "leases()": "the same as for lease.revoke, for each lease",
    "lease.read()": "leases.read, or the grant for using the lease",
    "lock.acquire()": "keys.write:KEY, and the grants for granting or using the lease",
    "lock.read()": "keys.read:NAME/",
    "locks.read()": "keys.read:PREFIX",
    "respond()": "topics.respond for the topic of the request",
    "subscribe()": "topics.read:PATTERN",
    "read()": "topics.read:PATTERN",
    "query()": "topics.read:PATTERN",
    "all_events()": "topics.read:> and keys.read:",
    "explain()": "observe, topics.read:> and keys.read:",
    "group.define()": "groups.use:GROUP and topics.read for its old and new pattern",
    "group.manage()": "groups.use:GROUP",
    "groups()": "groups.use for the replay's group",
    "job.move()": "jobs.manage for both queues",
    "queue.define()": "jobs.manage:QUEUE, or without options jobs.work:QUEUE",
    "group.read()": "groups.use:GROUP and topics.read for its pattern",
    "group.work()": "groups.use:GROUP and topics.read for its pattern",
    "complete()": "the same as for fetch, and the grants for the effects",
    "letter.edit()": "groups.use:GROUP, and topics.read and topics.publish for its pattern",
    "schedule()": "schedules.write:NAME and the grants for the effects",
    "schedules()": "schedules.read:*",
    "webhook()": "handlers and topics.read for its pattern",
    "webhook.create()": "handlers and topics.read for its pattern",
    "webhook.answer()": "webhooks.answers",
    "webhook.test()": "handlers and webhooks.answers",
    "items()": "the grants for each operation",
    "events()": "topics.publish for each topic",
    "delayed()": "topics.publish for the event's topic",
    "member()": "groups.use and topics.read for the member's groups",
    "members()": "groups.use and topics.read for the member's groups",
    "override()": "vetoes.override and the grants for the request",
    "back_test()": "handlers and read access to the events",
}
"""The permissions that depend on the content of a request."""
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


def grant_of(permission: str) -> str:
    """Describe the `permission` column in the notation of `cluster token create --grant`."""
    if permission.endswith("()"):
        return _GRANTS[permission]
    action, _, scope = permission.partition(" ")
    return f"{action}:{scope.upper()}" if scope else action


def owner_grant_of(row: Request) -> str:
    """Return the grant with which an owner may send a request."""
    return f"webhooks.{'manage' if row.changes_state else 'read'}:OWNER"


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
    lines = [
        f"- Result: {type_name(result, _LINK)}. {description_of(result)}".rstrip(),
        f"- Permission: {grant}{', and grants for the state it refers to' if row.also else ''}.",
    ]
    if row.for_owner:
        lines.append(f"- For the webhooks of one owner: `{owner_grant_of(row)}`.")
    if row.is_operation:
        effect = " It may be an effect." if row.effect else ""
        lines.append(f"- Log operation since entry version {row.since}.{effect}")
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
