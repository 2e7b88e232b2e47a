"""What is remembered of a request and its answer: the heads, with nothing that proves who somebody
is, and the beginning of the answer's body. Whoever tries a webhook out sees the request whole."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hooks.execution.attempt import Exchange
from hooks.registry import HookContext
from hooks.webhooks import signing
from hooks.webhooks.http_client import Answer
from pubsub.encoding import shorten

_PROOFS: Final = ("authorization", "set-cookie")
URL_BYTES_MAX: Final = 1_024
HEADERS_MAX: Final = 20
HEADER_BYTES_MAX: Final = 100
ANSWER_BYTES_MAX: Final = 1_024


def sent(url: str, headers: Mapping[str, str], body: bytes, context: HookContext) -> Exchange:
    """A request that is on its way."""
    facts: dict[str, Any] = {
        "url": shorten(url, URL_BYTES_MAX),
        "id": headers[signing.ID],  # by which its receiver knows it
        "bytes": len(body),
    }
    if len(context.deliveries) > 1:
        facts["events"] = len(context.deliveries)
    if context.dry_run:
        facts["request"] = {"headers": _shown(headers), "body": body.decode(errors="replace")}
    return facts, None


def answered(exchange: Exchange, answer: Answer) -> Exchange:
    """The same with its answer."""
    facts, _ = exchange
    headers = dict(list(_shown(answer.headers).items())[:HEADERS_MAX])
    body = answer.body
    if len(body) > ANSWER_BYTES_MAX:
        body = body[: ANSWER_BYTES_MAX - 3] + b"..."
    return {**facts, "status": answer.status, "headers": headers}, body


def _shown(headers: Mapping[str, str]) -> dict[str, str]:
    return {
        name[:HEADER_BYTES_MAX]: "..."
        if name.lower() in _PROOFS
        else shorten(text, HEADER_BYTES_MAX)
        for name, text in headers.items()
    }
