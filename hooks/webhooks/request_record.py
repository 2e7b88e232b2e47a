"""The record of a request and its response for the attempt history.

It has the headers without credentials, and the start of the response body. A test delivery also
records the whole request.
"""

import json
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from hooks.outgoing.http_client import Response
from hooks.webhooks import signing
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import Exchange
from tremula.values.encoding import shorten

_CREDENTIAL_HEADERS: Final = ("authorization", "set-cookie")
URL_BYTES_MAX: Final = 1_024
HEADERS_MAX: Final = 20
HEADER_BYTES_MAX: Final = 100
RESPONSE_BYTES_MAX: Final = 1_024
HIDDEN: Final = "..."
_SECRET_CHARS_MIN: Final = 6  # anything shorter also occurs in ordinary text


class Redactor:
    """Hides a webhook's credentials in what a receiver echoes, and in errors that quote it."""

    def __init__(self, token: str, login: str) -> None:
        forms = set()
        for secret in token, login.partition(":")[2], b64encode(login.encode()).decode():
            if len(secret) >= _SECRET_CHARS_MIN:
                escaped = json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1]
                forms |= {secret, quote(secret), quote(secret, safe=""), *escaped}
                forms |= {each.replace("/", "\\/") for each in escaped}
                forms |= {secret.lower(), secret.encode().decode("latin-1")}  # a host, a header
        self._forms = sorted(forms, key=len, reverse=True)

    def text(self, text: str) -> str:
        for form in self._forms:
            text = text.replace(form, HIDDEN)
        return text

    def response(self, response: Response) -> Response:
        if not self._forms:
            return response
        body = self.text(response.body.decode(errors="surrogateescape"))
        headers = {name: self.text(text) for name, text in response.headers.items()}
        return Response(response.status, headers, body.encode(errors="surrogateescape"))


def record_request(
    url: str, headers: Mapping[str, str], size: int, body: bytes, context: HookContext
) -> Exchange:
    """Return the record of a request that has no response yet. `body` has no credentials."""
    details: dict[str, Any] = {
        "url": shorten(url, URL_BYTES_MAX),
        "id": headers[signing.ID],  # the id that the receiver sees
        "bytes": size,
    }
    if len(context.deliveries) > 1:
        details["events"] = len(context.deliveries)
    if context.dry_run:
        details["request"] = {"headers": _redacted(headers), **body_fields(body)}
    return details, None


def body_fields(body: bytes, bytes_max: int | None = None) -> dict[str, str]:
    """Return the start of a body as text, or as base64 if the whole is not UTF-8."""
    start = body[:bytes_max]
    try:
        body.decode()
    except UnicodeDecodeError:
        return {"body": b64encode(start).decode(), "body_encoding": "base64"}
    return {"body": start.decode(errors="ignore")}  # the cut may split a character


def with_response(exchange: Exchange, response: Response) -> Exchange:
    """Return the record with its response added."""
    details, _ = exchange
    headers = dict(list(_redacted(response.headers).items())[:HEADERS_MAX])
    body = response.body
    if len(body) > RESPONSE_BYTES_MAX:
        body = body[: RESPONSE_BYTES_MAX - 3] + b"..."
    return {**details, "status": response.status, "headers": headers}, body


def _redacted(headers: Mapping[str, str]) -> dict[str, str]:
    return {
        name[:HEADER_BYTES_MAX]: HIDDEN
        if name.lower() in _CREDENTIAL_HEADERS
        else shorten(text, HEADER_BYTES_MAX)
        for name, text in headers.items()
    }
