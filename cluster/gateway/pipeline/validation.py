"""Validate the headers, query and JSON body of a request against the types of its route."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final

from starlette.exceptions import HTTPException
from starlette.types import Scope

from cluster.core.api.validation import Validator, check_names
from cluster.gateway.protocol.bodies import loads
from cluster.gateway.protocol.content import json_text
from cluster.gateway.protocol.headers import BODY_HEADERS, headers_of
from cluster.gateway.requests.arguments import parse_text, scalar_type
from cluster.gateway.routes.table import Route
from tremula.errors import Malformed

_OF_WRITES: Final = ("Idempotency-Key", "If-Match", "If-None-Match", "If-Unmodified-Since")
_SAFEGUARDS: Final = {
    "GET": ("If-Match",),
    "PUT": _OF_WRITES,
    "DELETE": _OF_WRITES,
    "POST": _OF_WRITES,
}
"""By method, the headers that protect a request. A route refuses those that it would ignore."""


class RouteValidator:
    """Checks the requests to one route."""

    def __init__(self, route: Route) -> None:
        self._query = {each.name: Validator(each) for each in route.query_parameters}
        self._scalars = {each.name: scalar_type(each) for each in route.query_parameters}
        self._fields = {each.name: Validator(each) for each in route.body_fields}
        self.required_query = [name for name, each in self._query.items() if not each.is_optional]
        self.required_fields = [name for name, each in self._fields.items() if not each.is_optional]
        unsupported = {*_SAFEGUARDS[route.method]} - {*route.header_names}
        self._unsupported = frozenset(name.lower().encode() for name in unsupported)
        self._is_raw = route.body is bytes

    def check_head(self, scope: Scope) -> None:
        """Refuse a safeguard that the route would ignore, and a body of unknown length."""
        headers = headers_of(scope)
        if found := self._unsupported.intersection(headers):
            raise Malformed(f"this route does not support {min(found).decode().title()}; remove it")
        if self._is_raw and scope["http_version"] != "1.1" and BODY_HEADERS.isdisjoint(headers):
            raise HTTPException(HTTPStatus.LENGTH_REQUIRED, "HTTP/1.0 requires Content-Length")

    def check_query(self, given: Mapping[str, str]) -> None:
        """Refuse wrong types, and unknown names: ignoring a typo would change the meaning."""
        check_names(given, self._query, self.required_query)
        for name, text in given.items():
            self._query[name].check(parse_text(name, self._scalars[name], text))

    def decode_fields(self, body: bytes, content_type: str) -> dict[str, Any]:
        """Decode and check a JSON object. An empty body is `{}`; optional fields may be null."""
        given = loads(json_text(body, content_type)) if body else {}
        if not isinstance(given, dict):
            raise Malformed("the body must be a JSON object")
        check_names(given, self._fields, self.required_fields)
        for name, value in given.items():
            if value is not None or name in self.required_fields:
                self._fields[name].check(value)
        return given
