"""Whether a request is what the description says: the names that its row has, and their types.

So routes need not ask for names and types again, and OpenAPI tells the truth. What a schema of
cluster/gateway/schemas.py can say is understood here, and no more of JSON Schema.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from starlette.exceptions import HTTPException
from starlette.types import Scope

from cluster.errors import LimitExceeded, Malformed
from cluster.gateway.arguments import number, truth
from cluster.gateway.bodies import loads
from cluster.gateway.content import json_text
from cluster.gateway.headers import BODY_HEADERS, headers_of
from cluster.gateway.openapi import in_body, in_query
from cluster.gateway.routes import BYTES, Route
from cluster.gateway.schemas import NAMED, Schema, of_argument
from cluster.protocol import REQUEST_ITEMS_MAX
from cluster.requests import Argument
from pubsub.topics import did_you_mean

_TYPES: Final[dict[str, tuple[type, str]]] = {
    "string": (str, "a text"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
    "array": (list, "a list"),
    "object": (dict, "an object"),
    "null": (type(None), "null"),
}
_PRECONDITIONS: Final = ("If-Match", "If-None-Match", "If-Unmodified-Since")
_SAFEGUARDS: Final = {
    "GET": ("If-Match",),
    "PUT": _PRECONDITIONS,
    "DELETE": _PRECONDITIONS,
    "POST": _PRECONDITIONS,
}
"""By method, the headers that a client relies on. A route that does not list one refuses it."""


class Expected(NamedTuple):
    """What a route takes."""

    query: Mapping[str, Schema]
    members: Mapping[str, Schema]  # of its JSON body
    needed_query: tuple[str, ...]
    needed: tuple[str, ...]
    unsupported_headers: frozenset[bytes]
    stores_body: bool

    def check_head(self, scope: Scope) -> None:
        """Refuse a safeguard that the route would ignore, and a body of unknown length. HOT."""
        headers = headers_of(scope)
        if found := self.unsupported_headers.intersection(headers):
            raise Malformed(f"this route does not support {min(found).decode().title()}; remove it")
        if self.stores_body and scope["http_version"] != "1.1" and BODY_HEADERS.isdisjoint(headers):
            raise HTTPException(HTTPStatus.LENGTH_REQUIRED, "HTTP/1.0 requires Content-Length")

    def check_query(self, given: Mapping[str, str]) -> None:
        """Refuse what is misspelt, which would change what is meant, and what has a wrong type."""
        _check_names(given, self.query, self.needed_query)
        for name, text in given.items():
            schema = self.query[name]
            try:
                value: object = text
                if schema.get("type") == "integer":
                    value = number(text)
                elif schema.get("type") == "boolean":
                    value = truth(text)
            except (ValueError, KeyError):
                pass  # the text is no such thing, and is refused as a text
            if problem := problem_of(value, schema):
                raise Malformed(f'{name}: {problem} is needed, not "{text}"')

    def decode_fields(self, body: bytes, content_type: str) -> dict[str, Any]:
        """Decode a JSON object, and check its members in the same way. Optional ones may be null.

        An empty body is an empty object.
        """
        given = loads(json_text(body, content_type)) if body else {}
        if not isinstance(given, dict):
            raise Malformed("the body is a JSON object")
        _check_names(given, self.members, self.needed)
        for name, value in given.items():
            if value is None and name not in self.needed:
                continue
            if problem := problem_of(value, self.members[name]):
                raise Malformed(f"{name}: {problem} is needed")
        return given


@cache
def expected_by(route: Route) -> Expected:
    """What the row of a route says."""
    query, members = in_query(route), in_body(route)
    unsupported = {*_SAFEGUARDS[route.method]} - {*route.headers.split()}
    return Expected(
        _schemas(query), _schemas(members), _needed(query), _needed(members),
        frozenset(name.lower().encode() for name in unsupported), route.body == BYTES,
    )  # fmt: skip


def problem_of(value: Any, schema: Schema) -> str | None:
    """What is needed where a value does not fit."""
    if "$ref" in schema:
        return problem_of(value, NAMED[schema["$ref"].rpartition("/")[2]])
    if "anyOf" in schema:
        problems = [problem_of(value, each) for each in schema["anyOf"]]
        return None if None in problems else " or ".join(map(str, problems))
    if "enum" in schema:
        return None if value in schema["enum"] else f"one of {', '.join(schema['enum'])}"
    kinds = schema.get("type", ())
    if kinds := [kinds] if isinstance(kinds, str) else kinds:
        for kind in kinds:
            if isinstance(value, _TYPES[kind][0]) and (kind == "boolean") == (type(value) is bool):
                break
        else:
            return " or ".join(_TYPES[kind][1] for kind in kinds)
    least, most = schema.get("minimum"), schema.get("maximum")
    if type(value) is int and not (least or 0) <= value <= (most or value):
        return f"an integer from {least} to {most}"
    if isinstance(value, list) and "items" in schema:
        if len(value) > REQUEST_ITEMS_MAX:  # no node would take it, so do not go through it
            raise LimitExceeded("request_items_max", len(value), REQUEST_ITEMS_MAX)
        problems = [problem_of(each, schema["items"]) for each in value]
        return next((f"a list, each {problem}," for problem in problems if problem), None)
    return _member_problem(value, schema) if isinstance(value, dict) else None


def _member_problem(value: dict[str, Any], schema: Schema) -> str | None:
    for name in schema.get("required", ()):
        if name not in value:
            return f'an object with "{name}"'
    for name, member in schema.get("properties", {}).items():
        if name in value and (problem := problem_of(value[name], member)):
            return f'an object, whose "{name}" is {problem},'
    return None


def _check_names(
    given: Mapping[str, Any], known: Mapping[str, Schema], needed: tuple[str, ...]
) -> None:
    for name in given:
        if name not in known:
            has = f"; there are {', '.join(known)}" if known else ""
            raise Malformed(f'there is no "{name}" here{did_you_mean(name, known) or has}')
    for name in needed:
        if name not in given:
            raise Malformed(f"{name} is missing")


def _schemas(arguments: tuple[Argument, ...]) -> dict[str, Schema]:
    return {each.name: of_argument(each) for each in arguments}


def _needed(arguments: tuple[Argument, ...]) -> tuple[str, ...]:
    return tuple(each.name for each in arguments if not each.is_optional)
