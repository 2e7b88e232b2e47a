"""The reference for people, `/api/v1/docs`: one page, made from the table of routes.

It has the sheet of the dashboard and its policy, needs no script to be read, and nothing from
outside.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from functools import cache
from html import escape
from itertools import groupby
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cluster.gateway import openapi, pages
from cluster.gateway.call import PREFIX
from cluster.gateway.pages import HEADERS, TYPES
from cluster.gateway.routes import BYTES, ROUTES, STREAM, Route
from cluster.gateway.schemas import NAMED, Schema, of_argument, of_result
from cluster.requests import Argument

PLACE: Final = f"{PREFIX}/docs"
TITLES: Final = {
    "kv": "Keys", "txn": "Transactions", "topics": "Topics", "events": "Events",
    "traces": "Traces", "requests": "Request and reply", "replays": "Replays",
    "groups": "Consumer groups", "queues": "Jobs", "schedules": "Schedules",
    "handlers": "Handlers", "tokens": "Tokens", "roles": "Roles", "health": "Health",
    "status": "Status", "members": "Members", "whoami": "Who am I",
    "webhooks": "Webhooks", "vetoes": "Veto rules", "certificates": "Certificates",
}  # fmt: skip
GRANTS: Final = {
    "": "",
    "range()": "keys.read:PREFIX",
    "txn()": "keys.read and keys.write for the keys of both branches",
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
    "group.read()": "groups.use:GROUP and topics.read for its pattern",
    "group.work()": "groups.use:GROUP and topics.read for its pattern",
    "complete()": "the same as for fetch, and what the effects need",
    "letter.edit()": "groups.use:GROUP, and topics.read and topics.publish for its pattern",
    "schedule()": "schedules.write:NAME and what the effects need",
    "schedules()": "schedules.read:*",
    "webhook()": "handlers and topics.read for its pattern",
    "webhook.create()": "handlers and topics.read for its pattern",
    "webhook.answer()": "webhooks.answers",
    "webhook.test()": "handlers and webhooks.answers",
}
"""Permissions of cluster/requests.py that are no plain grants, as docs/guides/access.md writes
them."""
_WORDS: Final = {"string": "text", "array": "list", "boolean": "true or false"}
_CODE: Final = re.compile(r"`([^`]+)`")
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]+\)")


async def serve(request: Request) -> Response:
    """`GET /api/v1/docs`."""
    content = page()
    etag = f'"{hashlib.sha256(content).hexdigest()[:24]}"'
    headers = {**HEADERS, "ETag": etag}
    if request.headers.get("if-none-match") == etag:
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers, media_type=TYPES[".html"])


@cache
def page() -> bytes:
    """The whole page."""
    parts = [(name, list(rows)) for name, rows in groupby(ROUTES, _part)]
    links = "".join(f'<a href="#{name}">{TITLES[name]}</a>' for name, _ in parts)
    chapters = "".join(_chapter(name, rows) for name, rows in parts)
    at = f"../..{pages.PLACE}"  # below any path that a proxy puts before it
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>HTTP API · Tremula</title>
<link rel="icon" href="{at}icon.svg" type="image/svg+xml">
<link rel="stylesheet" href="{at}style.css">
<link rel="stylesheet" href="{at}reference.css">
<script src="{at}theme.js"></script>
</head>
<body class="reference">
<a class="skip" href="#content">Skip to the content</a>
<header id="header"><a class="brand" href="{at}"><img src="{at}icon.svg" alt="">Tremula</a>
<span class="cluster">HTTP API</span></header>
<nav id="navigation" aria-label="Parts">{links}<a href="#errors">Errors</a></nav>
<main id="content" tabindex="-1">
<h1>HTTP API</h1>
<section class="card">
<p>The examples run in a shell once it knows the address. Capitals, like REVISION, stand for what an
earlier answer said.</p>
<pre>api=http://127.0.0.1:7473{PREFIX}</pre>
<p>Once the cluster has tokens, each request needs one:</p>
<pre>curl -H "Authorization: Bearer $TREMULA_TOKEN" $api/whoami</pre>
<p>For programs the same is in <a href="openapi.json">openapi.json</a>.</p>
</section>
{chapters}
<h2 id="errors">Errors</h2>
<section class="card">{_errors()}</section>
</main>
</body>
</html>
""".encode()


def grant_of(route: Route) -> str:
    """What its caller must be granted, as `cluster token create --grant` takes it."""
    if route.path.startswith("/queues/") and route.permission == "group.work()":
        return "jobs.work:QUEUE"
    if route.permission.endswith("()") or not route.permission:
        return GRANTS[route.permission]
    action, _, where = route.permission.partition(" ")
    return f"{action}:{where.upper()}" if where else action


def _part(route: Route) -> str:
    return route.path.split("/")[1]


def _chapter(name: str, rows: Iterable[Route]) -> str:
    return f'<h2 id="{name}">{TITLES[name]}</h2>{"".join(map(_route, rows))}'


def _route(route: Route) -> str:
    identity, path = openapi.identifier(route), openapi.path_of(route)
    arguments = list(_arguments(route))
    name = f"Arguments of {route.method} {path}"
    table = _table(name, ("argument", "in", "type"), arguments) if arguments else ""
    own = [status for status in openapi.errors_of(route) if str(status) in route.errors.split()]
    needs = f"<code>{escape(grant_of(route))}</code>"
    if route.request.also:
        needs += "; also the grants for the state behind the name (docs/guides/access.md)"
    facts = [("answer", _result(route)), ("needs", needs)]
    if own:
        facts.append(("errors", "; ".join(f"{status}: {_meaning(status)}" for status in own)))
    shown = "".join(
        f"<dt>{fact}</dt><dd>{text}</dd>" for fact, text in facts if text != "<code></code>"
    )
    return f"""<section class="card" aria-labelledby="{identity}">
<h3 id="{identity}"><a href="#{identity}"><span class="pill">{route.method}</span>
<code>{escape(path)}</code></a></h3>
<p>{_prose(route.summary)}</p>
<pre>curl {escape(route.example)}</pre>
{table}<dl class="facts">{shown}</dl>
</section>
"""


def _arguments(route: Route) -> Iterator[tuple[str, str, str]]:
    """Name, place and type of everything that the request may say."""
    places = (
        ("path", openapi.in_path(route)),
        ("query", openapi.in_query(route)),
        ("body", openapi.in_body(route)),
    )
    for place, arguments in places:
        for argument in arguments:
            yield _name(argument), place, _type(of_argument(argument))
    for name in route.headers.split():
        yield f"<code>{name}</code>", "header", "text"
    if route.body == BYTES:
        yield "the body", "", "bytes, as they are"


def _name(argument: Argument) -> str:
    needed = "" if argument.is_optional else ' <span class="quiet">needed</span>'
    return f"<code>{escape(argument.name)}</code>{needed}"


def _type(schema: Schema) -> str:
    """A schema in a few words."""
    if "description" in schema and "type" not in schema:
        return _prose(schema["description"])
    if "enum" in schema:
        return ", ".join(f"<code>{escape(str(each))}</code>" for each in schema["enum"])
    if "anyOf" in schema:
        return " or ".join(map(_type, schema["anyOf"]))
    kinds = schema.get("type", "anything")
    words = [_WORDS.get(kind, kind) for kind in ([kinds] if isinstance(kinds, str) else kinds)]
    about = f": {_prose(schema['description'])}" if "description" in schema else ""
    return f"{' or '.join(words)}{about}"


def _result(route: Route) -> str:
    """The names that an answer has."""
    if route.gives in (BYTES, STREAM):
        return "bytes, as they are" if route.gives == BYTES else "events"
    schema = NAMED[route.gives] if route.gives else of_result(route.result) if route.result else {}
    names = schema.get("properties", {})
    listed = ", ".join(f"<code>{escape(name)}</code>" for name in names)
    return listed or ("a list" if schema.get("type") == "array" else "an object")


def _errors() -> str:
    rows = [(str(status), _meaning(status)) for status in openapi.MEANINGS if status >= 400]
    told = (
        "An error is <code>application/problem+json</code>. Its <code>outcome</code> says whether "
        "the request happened, <code>kind</code> and <code>code</code> what was wrong."
    )
    return f"<p>{told}</p>{_table('Statuses', ('status', 'says'), rows)}"


def _meaning(status: int) -> str:
    return _prose(_LINK.sub(r"\1", openapi.MEANINGS[status])).rstrip(".")


def _table(name: str, titles: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Its name is for who does not see it; cells are HTML already."""
    head = "".join(f'<th scope="col">{title}</th>' for title in titles)
    body = "".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    content = f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody>"
    return f'<div class="scroll"><table aria-label="{escape(name)}">{content}</table></div>'


def _prose(text: str) -> str:
    """A sentence with its `names` as code."""
    return _CODE.sub(r"<code>\1</code>", escape(text, quote=False))
