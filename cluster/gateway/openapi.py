"""The description of the API for programs, made from its table."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any, Final

from cluster.gateway.arguments import HAS_LEVEL
from cluster.gateway.bodies import JSON, PROBLEM
from cluster.gateway.call import PREFIX
from cluster.gateway.routes import BYTES, ROUTES, STREAM, Route
from cluster.gateway.schemas import HEADERS, NAMED, Schema, of_argument, of_result, or_null
from cluster.gateway.streams import NDJSON, SSE
from cluster.requests import REQUESTS, Argument, Request, parsed
from cluster.version import VERSION

MEANINGS: Final[dict[int, str]] = {
    304: "The value is still the one that `If-None-Match` names.",
    400: "The request is wrong. `detail` has the nearest right thing.",
    401: "The token is missing, wrong or over.",
    403: "Not for this caller: `detail` names the grant that would do. Or for nobody at all.",
    404: "There is no such thing.",
    409: "The state is another one than the request takes for granted.",
    410: "Retention took what was asked for.",
    412: "The key or the topic is at another revision, which the answer names.",
    413: "Something is larger than [its limit](limits.md).",
    415: "The body has a content coding, or is JSON in an unsupported charset.",
    421: "This API is not served under that host name.",
    429: "Too much at once. Nothing happened; try again after `Retry-After`.",
    431: "The headers are too large.",
    503: "The cluster cannot serve now. Nothing happened; try again after `Retry-After`.",
    504: "There was no answer in time. It may have happened.",
    507: "The disks of the cluster are full. Nothing happened.",
}
"""What statuses say, each in one sentence."""
EVERYWHERE: Final = (400, 401, 403, 413, 415, 421, 429, 431, 503, 504)
"""Statuses that every route may answer with."""
_BINARY: Final[Schema] = {"type": "string", "format": "binary"}
_LEVEL: Final = parsed("level?")
_NAME: Final = re.compile(r"{(\w+)(:path)?}")
_LINK: Final = re.compile(r"\[([^]]*)\]\([^)]*\)")


def document() -> dict[str, Any]:
    """OpenAPI 3.1."""
    paths: dict[str, Any] = {}
    for route in ROUTES:
        paths.setdefault(path_of(route), {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Tremula", "version": VERSION, "license": {"name": "Apache-2.0"}},
        "servers": [{"url": PREFIX}],
        "security": [{"token": []}, {}],  # none while the cluster has no tokens
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": NAMED,
            "responses": {_title(status): _refusal(status) for status in MEANINGS},
        },
    }


def path_of(route: Route) -> str:
    """The path as people read it."""
    return _NAME.sub(r"{\1}", route.path)


def in_path(route: Route) -> tuple[Argument, ...]:
    """Names that stand in the path."""
    row = _request(route)
    types = {each.name: each for each in row.arguments} if row else {}
    names = [name for name, _ in _NAME.findall(route.path)]
    return tuple(types.get(name) or Argument(name, "", False) for name in names)


def in_query(route: Route) -> tuple[Argument, ...]:
    """Names that the query may have."""
    row = _request(route)
    if row is None:
        return parsed(route.query)
    if route.method != "GET":
        return ()
    return (*_besides_path(route, row), *(_LEVEL if row.kind in HAS_LEVEL else ()))


def in_body(route: Route) -> tuple[Argument, ...]:
    """Members of the JSON object that it takes."""
    row = _request(route)
    if row is None:
        return () if route.body == BYTES else parsed(route.body)
    if route.method == "GET":
        return ()
    found = _besides_path(route, row)
    is_raw = any(each.name == "payload" for each in found)
    return (*found, *parsed("payload_encoding?")) if is_raw else found


def errors_of(route: Route) -> list[int]:
    """All statuses of problems that it may answer with."""
    own = [int(status) for status in route.errors.split()]
    return sorted({*EVERYWHERE, *own, *(() if route.method == "GET" else (507,))})


def _request(route: Route) -> Request | None:
    return REQUESTS[route.serves] if isinstance(route.serves, str) else None


def _besides_path(route: Route, row: Request) -> tuple[Argument, ...]:
    there = {name for name, _ in _NAME.findall(route.path)}
    return tuple(each for each in row.arguments if each.name not in there)


def _operation(route: Route) -> dict[str, Any]:
    placed = (("path", in_path(route)), ("query", in_query(route)))
    parameters = [
        {
            "name": each.name, "in": place, "required": not each.is_optional,
            "schema": of_argument(each),
        }
        for place, arguments in placed
        for each in arguments
    ]  # fmt: skip
    parameters += [
        {"name": name, "in": "header", "schema": HEADERS[name]} for name in route.headers.split()
    ]
    done = {status: _answer(route) for status in route.done.split()}
    refused = {
        str(status): {"$ref": f"#/components/responses/{_title(status)}"}
        for status in errors_of(route)
    }
    found = {
        "operationId": identifier(route),
        "summary": route.summary,
        "tags": [route.path.split("/")[1]],
        "parameters": parameters,
        "responses": {**done, **refused},
    }
    if content := _taken(route):
        is_needed = any(not each.is_optional for each in in_body(route))
        found["requestBody"] = {"content": content, "required": is_needed}
    return found


def _taken(route: Route) -> dict[str, Any]:
    """The bodies that it takes."""
    if route.body == BYTES:
        raw = {"application/octet-stream": {"schema": _BINARY}}
        return {JSON: {"schema": {}}, **raw} if route.method == "POST" else raw
    members = in_body(route)
    if not members:
        return {}
    fields = {
        each.name: or_null(of_argument(each)) if each.is_optional else of_argument(each)
        for each in members
    }
    needed = [each.name for each in members if not each.is_optional]
    schema: Schema = {"type": "object", "properties": fields, "additionalProperties": False}
    return {JSON: {"schema": {**schema, "required": needed} if needed else schema}}


def _answer(route: Route) -> dict[str, Any]:
    """What it answers when it is done."""
    if route.gives == STREAM:
        text = {"schema": {"type": "string"}}
        return {
            "description": "Events, until either side ends it.",
            "content": {SSE: text, NDJSON: text},
        }
    if route.gives == BYTES:
        raw = {"application/octet-stream": {"schema": _BINARY}}
        content = {**raw, JSON: {"schema": {"$ref": "#/components/schemas/Key"}}}
        return {"description": "The value.", "content": content}
    schema: Schema = {"type": "object"}
    if route.gives:
        schema = {"$ref": f"#/components/schemas/{route.gives}"}
    elif route.result:
        schema = of_result(route.result)
    content = {JSON: {"schema": schema}}
    if route.gives == "Keys":  # a page, or with `key` one value
        content["application/octet-stream"] = {"schema": _BINARY}
    return {"description": "It is done.", "content": content}


def _title(status: int) -> str:
    return HTTPStatus(status).phrase.title().replace(" ", "")


def _refusal(status: int) -> dict[str, Any]:
    found: dict[str, Any] = {"description": _LINK.sub(r"\1", MEANINGS[status])}
    if status >= HTTPStatus.BAD_REQUEST:
        found["content"] = {PROBLEM: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    return found


def identifier(route: Route) -> str:
    """Its name in generated clients."""
    words = re.findall(r"\w+", _NAME.sub(r"by_\1", route.path))
    return "_".join((route.method.lower(), *words))
