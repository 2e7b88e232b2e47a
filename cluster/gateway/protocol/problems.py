"""Convert errors to HTTP statuses and problem+json bodies.

`outcome` says whether the request took effect: "did not happen" or "unknown". 503 and 429 are used
only if it did not.
"""

import time
from http import HTTPStatus
from typing import Any, Final

from starlette.responses import Response

from cluster.gateway.protocol.bodies import PROBLEM, dumps, plain
from tremula.errors import OutcomeUnknown, QuotaExceeded, TremulaError, field_names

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
    "history_changed": HTTPStatus.GONE,
    "fenced": HTTPStatus.CONFLICT,
    "lease_lost": HTTPStatus.CONFLICT,
    "lock_lost": HTTPStatus.CONFLICT,
    "lock_timeout": HTTPStatus.CONFLICT,
    "job_failed": HTTPStatus.CONFLICT,
    "overloaded": HTTPStatus.TOO_MANY_REQUESTS,
    "log_full": HTTPStatus.INSUFFICIENT_STORAGE,
    "quota_exceeded": HTTPStatus.TOO_MANY_REQUESTS,
    "disk_full": HTTPStatus.INSUFFICIENT_STORAGE,
    "node_fault": HTTPStatus.INTERNAL_SERVER_ERROR,
    "action_fault": HTTPStatus.INTERNAL_SERVER_ERROR,
}
_BY_REASON: Final = {
    "malformed": HTTPStatus.BAD_REQUEST,
    "limit_exceeded": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "revision_mismatch": HTTPStatus.PRECONDITION_FAILED,
    "idempotency_key_reused": HTTPStatus.UNPROCESSABLE_ENTITY,
    "idempotency_keys_full": HTTPStatus.TOO_MANY_REQUESTS,
    "invalid_payload": HTTPStatus.UNPROCESSABLE_ENTITY,
    "call_failed": HTTPStatus.INTERNAL_SERVER_ERROR,
    "call_expired": HTTPStatus.SERVICE_UNAVAILABLE,
    "reserved_topic": HTTPStatus.FORBIDDEN,
    "reserved_group": HTTPStatus.FORBIDDEN,
    "quota_restricted": HTTPStatus.FORBIDDEN,
    "compacted": HTTPStatus.GONE,
}


def status_of(error: TremulaError) -> HTTPStatus:
    """Return the HTTP status of an error."""
    if isinstance(error, OutcomeUnknown):
        return _BY_KIND.get(error.kind, HTTPStatus.GATEWAY_TIMEOUT)
    if error.kind == "rejected":
        if error.code.startswith("unknown_"):
            return HTTPStatus.NOT_FOUND
        return _BY_REASON.get(error.code, HTTPStatus.CONFLICT)
    return _BY_KIND.get(error.kind, HTTPStatus.SERVICE_UNAVAILABLE)


def error_response(error: TremulaError, **more: object) -> Response:
    """Return the response for an error."""
    status = status_of(error)
    names = [name for name in field_names(type(error)) if name != "detail"]  # in the message
    values = {name: getattr(error, name) for name in names}
    is_unknown = isinstance(error, OutcomeUnknown)
    fields = {
        **values, **more, "kind": error.kind, "code": error.code,
        "outcome": "unknown" if is_unknown else "did not happen",
    }  # fmt: skip
    headers = until_reset(error) if isinstance(error, QuotaExceeded) else _HEADERS.get(status)
    return problem(status, error.message(), headers, **fields)


def until_reset(error: QuotaExceeded) -> dict[str, str]:
    """Return the header that tells a caller to wait for the next day's quota."""
    return {"Retry-After": str(max(1, error.reset_ms // 1000 - int(time.time())))}


def problem(
    status: HTTPStatus, detail: str, headers: dict[str, str] | None = None, **fields: Any
) -> Response:
    """Return an RFC 9457 response."""
    body = {
        "title": status.phrase, "status": int(status), "detail": detail,
        "outcome": "did not happen", **plain(fields),
    }  # fmt: skip
    return Response(dumps(body), int(status), headers, PROBLEM)
