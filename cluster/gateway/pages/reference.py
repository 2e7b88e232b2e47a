"""Render the OpenAPI document as the reference page `/api/v1/docs`.

The page uses the dashboard's style sheet and security policy. It needs no script and loads nothing
from other sites.
"""

import asyncio
import re
from collections.abc import Iterable, Iterator
from functools import cache
from html import escape
from itertools import groupby
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cluster.core.api.schema import REFERENCE, Schema, description_of, type_name
from cluster.gateway.pages import dashboard, grant_text, openapi
from cluster.gateway.pages.dashboard import TYPES
from cluster.gateway.pages.html_head import html_head
from cluster.gateway.protocol.bodies import JSON
from cluster.gateway.requests.route_call import PREFIX
from cluster.gateway.routes.table import ROUTES, STREAM, Route

REFERENCE_PATH: Final = f"{PREFIX}/docs"
TITLES: Final = {
    "kv": "Keys", "txn": "Transactions", "topics": "Topics", "events": "Events",
    "erasures": "Erasure", "leases": "Leases", "locks": "Locks",
    "traces": "Traces", "requests": "Request and reply", "replays": "Replays",
    "groups": "Consumer groups", "queues": "Jobs", "schedules": "Schedules",
    "handlers": "Handlers", "tokens": "Tokens", "roles": "Roles", "health": "Health",
    "status": "Status", "members": "Members", "whoami": "Who am I", "totals": "Totals",
    "webhooks": "Webhooks", "vetoes": "Veto rules", "certificates": "Certificates",
    "tickets": "Stream tickets", "usage": "Disk usage", "defrag": "Defragmentation",
}  # fmt: skip
_LISTED_UNDER: Final = {
    "contenders": "locks",
    "consumers": "groups",
    "delayed": "events",
    "increment": "kv",
    "jobs": "queues",
    "map": "handlers",
    "story": "handlers",
}
_CODE: Final = re.compile(r"`([^`]+)`")
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]+\)")


async def serve(request: Request) -> Response:
    """`GET /api/v1/docs`."""
    content = await asyncio.to_thread(page)
    return dashboard.make_page(content, TYPES[".html"]).respond(request)


@cache
def page() -> bytes:
    """Render the whole page."""
    parts = [(name, list(rows)) for name, rows in groupby(ROUTES, _part)]
    links = "".join(f'<a href="#{name}">{TITLES[name]}</a>' for name, _ in parts)
    chapters = "".join(_chapter(name, rows) for name, rows in parts)
    at = f"../..{dashboard.DASHBOARD_PATH}"  # relative, because a proxy may add a path prefix
    return f"""{html_head("HTTP API", at)}
<body class="reference">
<a class="skip" href="#content">Skip to the content</a>
<header id="header"><a class="brand" href="{at}"><img src="{at}icon.svg" alt="">Tremula</a>
<span class="cluster">HTTP API</span></header>
<nav id="navigation" aria-label="Parts">{links}<a href="#errors">Errors</a></nav>
<main id="content" tabindex="-1">
<h1>HTTP API</h1>
<section class="card">
<p>To run the examples, set the address in your shell. Replace words in capitals, such as REVISION,
with values from earlier responses. Behind a proxy, the address is that of this page without
<code>/docs</code>.</p>
<pre>api=http://127.0.0.1:7473{PREFIX}</pre>
<p>Each request needs a token, unless the gateway is reachable only from its own machine and
<a href="{at}docs/guides/access.md">access control</a> is off. With HTTPS and the cluster's own CA,
also pass <code>--cacert ca.crt</code>.</p>
<pre>curl -H "Authorization: Bearer $TREMULA_TOKEN" $api/whoami</pre>
<p>The same reference is available as <a href="openapi.json">openapi.json</a>.</p>
</section>
{chapters}
<h2 id="errors">Errors</h2>
<section class="card">{_errors()}</section>
</main>
</body>
</html>
""".encode()


def grant_of(route: Route) -> str:
    """Return the grant that the caller needs, as `cluster token create --grant` takes it."""
    if route.path.startswith("/queues/") and route.permission == "group.work()":
        return "jobs.work:QUEUE"
    return grant_text.grant_of(route.permission)


def _part(route: Route) -> str:
    name = route.path.split("/")[1]
    return _LISTED_UNDER.get(name, name)


def _chapter(name: str, rows: Iterable[Route]) -> str:
    return f'<h2 id="{name}">{TITLES[name]}</h2>{"".join(map(_route, rows))}'


def _route(route: Route) -> str:
    element_id, path = openapi.operation_id(route), openapi.path_of(route)
    arguments = list(_arguments(route))
    name = f"Arguments of {route.method} {path}"
    table = _table(name, ("argument", "in", "type"), arguments) if arguments else ""
    own = [status for status in openapi.errors_of(route) if str(status) in route.errors.split()]
    needs = f"<code>{escape(grant_of(route))}</code>"
    if route.request.also or route.request.handles:
        needs += ", and grants for the state it refers to"
    if route.request.for_owner:
        needs += f"; or <code>{grant_text.owner_grant_of(route.request)}</code>"
    if route.request.allows_deployer:
        needs += "; or <code>handlers.manage:NAME</code>"
    details = [("response", _result(route)), ("permission", needs)]
    if own:
        details.append(("errors", "; ".join(f"{status}: {_meaning(status)}" for status in own)))
    shown = "".join(
        f"<dt>{label}</dt><dd>{text}</dd>" for label, text in details if text != "<code></code>"
    )
    return f"""<section class="card" aria-labelledby="{element_id}">
<h3 id="{element_id}"><a href="#{element_id}"><span class="pill">{route.method}</span>
<code>{escape(path)}</code></a></h3>
<p>{_prose(route.summary)}</p>
<pre>curl {escape(route.example)}</pre>
{table}<dl class="facts">{shown}</dl>
</section>
"""


def _arguments(route: Route) -> Iterator[tuple[str, str, str]]:
    """Yield the name, location and type of each input."""
    operation = openapi.operation_of(route)
    for each in operation["parameters"]:
        yield _name(each["name"], each.get("required", False)), each["in"], _type(each["schema"])
    if route.body is bytes:
        yield "the body", "", "raw bytes"
    elif route.body_fields:
        body = operation["requestBody"]["content"][JSON]["schema"]
        for name, schema in body["properties"].items():
            yield _name(name, name in body["required"]), "body", _type(schema)


def _name(name: str, is_required: bool) -> str:
    note = ' <span class="quiet">required</span>' if is_required else ""
    return f"<code>{escape(name)}</code>{note}"


def _type(schema: Schema) -> str:
    """Describe a schema, with the field names of the object that it contains."""
    inner = schema.get("anyOf", [schema])[0]
    inner = inner.get("items", inner)
    if "$ref" in inner:
        inner = openapi.document()["components"]["schemas"][inner["$ref"].removeprefix(REFERENCE)]
    names = ", ".join(f"`{name}`" for name in inner.get("properties", ()))
    parts = type_name(schema), names, description_of(schema)
    return _prose(": ".join(filter(None, parts)))


def _result(route: Route) -> str:
    content = openapi.operation_of(route)["responses"][route.success_statuses.split()[0]]["content"]
    if JSON in content:
        return _type(content[JSON]["schema"])
    return "a stream of events" if route.response_type == STREAM else "raw bytes"


def _errors() -> str:
    rows = [
        (str(status), _meaning(status)) for status in openapi.STATUS_DESCRIPTIONS if status >= 400
    ]
    introduction = (
        "An error is <code>application/problem+json</code>. Its <code>outcome</code> says whether "
        "the request took effect; <code>kind</code> and <code>code</code> identify the error."
    )
    return f"<p>{introduction}</p>{_table('Statuses', ('status', 'meaning'), rows)}"


def _meaning(status: int) -> str:
    return _prose(_LINK.sub(r"\1", openapi.STATUS_DESCRIPTIONS[status])).rstrip(".")


def _table(name: str, titles: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Render a table. `name` is for screen readers, and the cells are already HTML."""
    head = "".join(f'<th scope="col">{title}</th>' for title in titles)
    body = "".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    content = f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody>"
    return f'<div class="scroll"><table aria-label="{escape(name)}">{content}</table></div>'


def _prose(text: str) -> str:
    """Escape a sentence, and mark its `names` as code."""
    return _CODE.sub(r"<code>\1</code>", escape(text, quote=False))
