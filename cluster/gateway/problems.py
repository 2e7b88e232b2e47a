"""Errors as HTTP tells them: a status that is true, and problem+json with what may be concluded.

`outcome` says whether the request happened: "did not happen", or "unknown". 503 and 429 are said
only where it did not.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

from starlette.responses import Response

from cluster.errors import OutcomeUnknown, TremulaError, field_names
from cluster.gateway.bodies import PROBLEM, dumps, plain

RETRY_AFTER: Final = {"Retry-After": "1"}
_HEADERS: Final = {
    HTTPStatus.UNAUTHORIZED: {"WWW-Authenticate": "Bearer"},
    HTTPStatus.SERVICE_UNAVAILABLE: RETRY_AFTER,
    HTTPStatus.TOO_MANY_REQUESTS: RETRY_AFTER,
}

_BY_KIND: Final = {
    "malformed": HTTPStatus.BAD_REQUEST,
    "unauthorized": HTTPStatus.UNAUTHORIZED,
    "forbidden": HTTPStatus.FORBIDDEN,
    "vetoed": HTTPStatus.FORBIDDEN,
    "unknown_request": HTTPStatus.NOT_FOUND,
    "limit_exceeded": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "compacted": HTTPStatus.GONE,
    "fenced": HTTPStatus.CONFLICT,
    "job_failed": HTTPStatus.CONFLICT,
    "overloaded": HTTPStatus.TOO_MANY_REQUESTS,
    "disk_full": HTTPStatus.INSUFFICIENT_STORAGE,
    "node_fault": HTTPStatus.INTERNAL_SERVER_ERROR,
    "action_fault": HTTPStatus.INTERNAL_SERVER_ERROR,
}
_BY_REASON: Final = {
    "malformed": HTTPStatus.BAD_REQUEST,
    "limit_exceeded": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "revision_mismatch": HTTPStatus.PRECONDITION_FAILED,
    "reserved_topic": HTTPStatus.FORBIDDEN,
    "reserved_group": HTTPStatus.FORBIDDEN,
    "compacted": HTTPStatus.GONE,
}


def status_of(error: TremulaError) -> HTTPStatus:
    """The status that says what an error means."""
    if isinstance(error, OutcomeUnknown):
        return _BY_KIND.get(error.kind, HTTPStatus.GATEWAY_TIMEOUT)
    if error.kind == "rejected":
        if error.code.startswith("unknown_"):
            return HTTPStatus.NOT_FOUND
        return _BY_REASON.get(error.code, HTTPStatus.CONFLICT)
    return _BY_KIND.get(error.kind, HTTPStatus.SERVICE_UNAVAILABLE)


def of_error(error: TremulaError, **more: object) -> Response:
    """What a request is answered with that ended in an error."""
    status = status_of(error)
    names = [name for name in field_names(type(error)) if name != "detail"]  # in the message
    values = {name: getattr(error, name) for name in names}
    is_unknown = isinstance(error, OutcomeUnknown)
    facts = {
        **values, **more, "kind": error.kind, "code": error.code,
        "outcome": "unknown" if is_unknown else "did not happen",
    }  # fmt: skip
    return problem(status, error.message(), _HEADERS.get(status), **facts)


def problem(
    status: HTTPStatus, detail: str, headers: dict[str, str] | None = None, **facts: Any
) -> Response:
    """A response of RFC 9457."""
    body = {
        "title": status.phrase, "status": int(status), "detail": detail,
        "outcome": "did not happen", **plain(facts),
    }  # fmt: skip
    return Response(dumps(body), int(status), headers, PROBLEM)
