"""Generate the OpenAPI document from the route table and the types of the request table.

`document` builds an operation for each route. Wherever it needs the schema of a Python type,
`_Builder` gives it an empty dictionary. At the end, pydantic converts all types together, and
`finish` fills those dictionaries in.
"""

import re
from functools import cache
from http import HTTPStatus
from typing import Any, Final, get_type_hints

from cluster.core.api.schema import REFERENCE, NativeSchema, Schema, schemas_of
from cluster.core.api.validation import without_null
from cluster.gateway import schemas
from cluster.gateway.protocol.bodies import JSON, PROBLEM
from cluster.gateway.requests.arguments import EFFECTS, json_fields
from cluster.gateway.requests.route_call import PREFIX
from cluster.gateway.routes.streams import NDJSON, SSE
from cluster.gateway.routes.table import PLACEHOLDER, ROUTES, STREAM, Route
from cluster.gateway.schemas.parameters import HEADERS
from tremula.requests import Argument
from tremula.requests.types.base import TraceId
from tremula.version import VERSION

STATUS_DESCRIPTIONS: Final[dict[int, str]] = {
    304: "The value still has the ETag in `If-None-Match`.",
    400: "The request is invalid. `detail` says what to correct.",
    401: "The token is missing, invalid or expired.",
    403: "The caller lacks the grant named in `detail`, or the operation is not allowed at all.",
    404: "The resource does not exist.",
    409: "The request conflicts with the current state.",
    410: "Retention has removed the requested events.",
    412: "The key or topic is at another revision, which the response names.",
    413: "The request exceeds [a limit](limits.md).",
    415: "The body has a content coding, or is JSON in an unsupported charset.",
    421: "The API is not served under this host name.",
    422: "The `Idempotency-Key` was used for a different request. Nothing happened.",
    429: "Too many requests. Nothing happened; retry after `Retry-After`.",
    431: "The headers are too large.",
    503: "The cluster is unavailable. Nothing happened; retry after `Retry-After`.",
    504: "The request timed out. It may have taken effect.",
    507: "The disks of the cluster are full. Nothing happened.",
}
"""The meaning of each status."""
COMMON_ERROR_STATUSES: Final = (400, 401, 403, 413, 415, 421, 429, 431, 503, 504)
"""Statuses that every route may return."""
_RAW: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_ENCODING: Final[Schema] = {"enum": ["utf-8", "base64"], "type": "string"}
_LINK: Final = re.compile(r"\[([^]]*)\]\([^)]*\)")


class _JsonSchema(NativeSchema):
    """Describes bytes as `bodies.plain` encodes them: a string, with its encoding beside it."""

    def bytes_schema(self, schema: Any) -> Schema:
        return _object({"value": {"type": "string"}, "value_encoding": _ENCODING})

    def typed_dict_schema(self, schema: Any) -> Schema:
        """Describe an object, with each bytes field as the strings `NAME` and `NAME_encoding`."""
        result = super().typed_dict_schema(schema)
        fields, as_object = result["properties"], self.bytes_schema(None)
        for name, field in list(fields.items()):
            options = field.get("anyOf", [field])
            if as_object in options:
                others = [each for each in options if each not in (as_object, {"type": "string"})]
                text = {"type": "string"}
                fields[name] = {**field, "anyOf": [text, *others]} if others else text
                fields[f"{name}_encoding"] = _ENCODING
        return result


class _Builder:
    """Collects the types of the document, because pydantic names their schemas all at once."""

    def __init__(self) -> None:
        self._pending: list[tuple[Any, Schema]] = []

    def schema(self, hint: Any) -> Schema:
        """Return a schema that `finish` fills in."""
        self._pending.append((hint, {}))
        return self._pending[-1][1]

    def fields(self, fields: list[Argument]) -> Schema:
        """Return the schema of a JSON object whose optional fields may be null."""
        properties = {
            each.name: self.schema(each.type | None if each.is_optional else each.type)
            for each in fields
        }
        required = [each.name for each in fields if not each.is_optional]
        return {**_object(properties), "required": required, "additionalProperties": False}

    def finish(self) -> dict[str, Schema]:
        """Fill in the schemas, and return the named ones."""
        filled, named = schemas_of({hint: hint for hint, _ in self._pending}, _JsonSchema)
        for hint, schema in self._pending:
            schema.update(filled[hint])
        return named


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI 3.1 document."""
    builder = _Builder()
    paths: dict[str, Any] = {}
    for route in ROUTES:
        paths.setdefault(path_of(route), {})[route.method.lower()] = _operation(route, builder)
    effects = {name: builder.fields([*json_fields(name).values()]) for name in EFFECTS}
    builder.schema(schemas.Problem)
    named = builder.finish()
    named[schemas.JsonEffect.__name__] = {
        "description": 'One operation, such as `{"put": {"key": "a", "value": "1"}}`.',
        "type": "object", "properties": effects, "additionalProperties": False,
        "minProperties": 1, "maxProperties": 1,
    }  # fmt: skip
    return {
        "openapi": "3.1.0",
        "info": {"title": "Tremula", "version": VERSION, "license": {"name": "Apache-2.0"}},
        "servers": [{"url": PREFIX}],
        "security": [{"token": []}, {}],  # none while the cluster has no tokens
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": named,
            "responses": {
                _title(status): _error_response(status) for status in STATUS_DESCRIPTIONS
            },
        },
    }


def operation_of(route: Route) -> dict[str, Any]:
    """Return the OpenAPI operation of a route."""
    operation: dict[str, Any] = document()["paths"][path_of(route)][route.method.lower()]
    return operation


def path_of(route: Route) -> str:
    """Return the path of a route without Starlette's converters."""
    return PLACEHOLDER.sub(r"{\1}", route.path)


def errors_of(route: Route) -> list[int]:
    """Return all error statuses of a route."""
    own = [int(status) for status in route.errors.split()] + ([422] if route.takes_key else [])
    return sorted({*COMMON_ERROR_STATUSES, *own, *(() if route.method == "GET" else (507,))})


def operation_id(route: Route) -> str:
    """Return the operationId, which names the method in generated clients."""
    words = re.findall(r"\w+", PLACEHOLDER.sub(r"by_\1", route.path))
    return "_".join((route.method.lower(), *words))


def _operation(route: Route, builder: _Builder) -> dict[str, Any]:
    parameters = [
        {
            "name": each.name, "in": location, "required": not each.is_optional,
            "schema": builder.schema(str if each.type is TraceId else without_null(each.type)),
        }
        for location, group in (("path", route.path_parameters), ("query", route.query_parameters))
        for each in group
    ]  # fmt: skip
    parameters += [
        {"name": name, "in": "header", "schema": HEADERS[name]} for name in route.header_names
    ]
    success = {"description": "Success.", "content": _response(route, builder)}
    errors = {
        str(status): {"$ref": f"#/components/responses/{_title(status)}"}
        for status in errors_of(route)
    }
    operation = {
        "operationId": operation_id(route),
        "summary": route.summary,
        "tags": [route.path.split("/")[1]],
        "parameters": parameters,
        "responses": {**dict.fromkeys(route.success_statuses.split(), success), **errors},
    }
    if route.body is bytes:
        content = {JSON: {"schema": {}}, **_RAW} if route.method == "POST" else _RAW
        operation["requestBody"] = {"content": content, "required": False}
    elif route.body_fields:
        body = builder.fields(route.body_fields)
        operation["requestBody"] = {
            "content": {JSON: {"schema": body}},
            "required": bool(body["required"]),
        }
    return operation


def _response(route: Route, builder: _Builder) -> dict[str, Any]:
    """Return the content of a successful response, by media type."""
    if route.response_type == STREAM:
        return {each: {"schema": {"type": "string"}} for each in (SSE, NDJSON)}
    hint = route.response_type or route.request.result
    if hint is bytes:
        return _RAW
    if route.row_type is not None:
        fields = get_type_hints(route.row_type, include_extras=True)
        row = _object({name: builder.schema(each) for name, each in fields.items()})
        schema = row if hint is route.row_type else {"type": "array", "items": row}
    else:
        schema = builder.schema(hint)
    content = {JSON: {"schema": _object({route.result: schema}) if route.result else schema}}
    if hint is schemas.Key:
        return {**_RAW, **content}
    return {**content, **_RAW} if hint is schemas.Keys else content  # with `key`, it is one value


def _object(properties: dict[str, Schema]) -> Schema:
    return {"type": "object", "properties": properties, "required": [*properties]}


def _title(status: int) -> str:
    return HTTPStatus(status).phrase.title().replace(" ", "")


def _error_response(status: int) -> dict[str, Any]:
    response: dict[str, Any] = {"description": _LINK.sub(r"\1", STATUS_DESCRIPTIONS[status])}
    if status >= HTTPStatus.BAD_REQUEST:
        response["content"] = {PROBLEM: {"schema": {"$ref": f"{REFERENCE}Problem"}}}
    return response
