"""The protocol of each sender of incoming webhooks: ids, event names, responses and timeouts.

`PROVIDERS`, at the end of this file, has a `Provider` for each service, such as GitHub or Slack.
The gateway uses it to verify a request, to answer pings, and to publish the request as an event.

Duplicates are detected by signed content where that identifies a delivery, because an attacker
could change an unsigned id header while replaying a captured body. Pure code, no I/O.
"""

import re
from collections.abc import Callable, Mapping
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from hooks.webhooks import incoming_signatures as signatures
from hooks.webhooks import signing
from hooks.webhooks.incoming_bodies import form_as_json, json_object
from hooks.webhooks.incoming_signatures import Headers, Verify
from tremula.limits.events import TOPIC_SEGMENTS_MAX

Extract = Callable[[Headers, bytes], str]
STANDARD: Final = "standard"
_NO_SEGMENT: Final = re.compile(r"[^A-Za-z0-9_-]+")
_SSL_CHECK_BYTES_MAX: Final = 1_024  # it is parsed before the signature is verified
_SHOPIFY_HEADERS: Final = (
    "shop-domain", "api-version", "webhook-id", "event-id", "triggered-at", "name", "sub-topic",
    "handle", "action", "resource-id",
)  # fmt: skip


class Provider(NamedTuple):
    """The protocol of one service."""

    verify: Verify
    dedup_id: Extract
    """Returns what a retry has in common with the first attempt, or "" if nothing shows one."""
    event_type: Extract
    """Returns the sender's name for the event type, given the payload that is published."""
    kept_headers: tuple[str, ...] = ()
    """The request headers that are copied to the event. None of them is a credential."""
    timeout_ms: int | None = None
    """How long the gateway may take, so that its response arrives before the sender gives up."""
    retries: bool = True
    """Whether the sender retries a failed delivery automatically."""
    checks_idempotency_key: bool = True
    """False if `Idempotency-Key` is only a delivery's id, and the body of a retry may differ."""
    decodes_forms: bool = False
    """The default of `decode_forms`."""
    ack_status: Callable[[bytes], HTTPStatus] = lambda body: HTTPStatus.NO_CONTENT
    """Returns the status of a response without a body."""
    is_probe: Callable[[bytes], bool] = lambda body: False
    """Returns whether a request only checks the connection. It may be unsigned."""
    handshake: Callable[[bytes], dict[str, Any] | None] = lambda body: None
    """Returns the response to a verification ping (`{}` for an empty one), or None for an event."""
    secret_problem: Callable[[str], str | None] = lambda secret: None
    """Returns why a configured secret is unusable, or None."""
    wants_reply: Callable[[bytes], bool] = lambda body: True
    """For chat services: a command waits for a reply, but a notification needs only a 2xx."""


def topic_of(configured: str, event: str, *, nested: bool) -> str:
    """Return the topic of an event. In `PREFIX.>`, the event's name replaces the `>`.

    The name is one segment. With `nested` it is split at dots and slashes, as far as a topic may
    have more segments.
    """
    if not configured.endswith(".>"):
        return configured
    names = re.split("[./]", event) if nested else [event]
    last = TOPIC_SEGMENTS_MAX - configured.count(".") - 1
    names[last:] = ["-".join(names[last:])]
    segments = (_NO_SEGMENT.sub("-", name).strip("-")[:64] for name in names)
    return configured[:-1] + (".".join(filter(None, segments)) or "event")


def _json(body: bytes) -> dict[str, Any]:
    return json_object(body) or {}


def _text(value: object) -> str:
    """Convert a JSON string or number to text, escaping lone surrogates, which keys cannot hold."""
    is_plain = isinstance(value, str | int)
    return str(value).encode(errors="backslashreplace").decode() if is_plain else ""


def _id(name: str) -> Extract:
    return lambda headers, body: _text(_json(body).get(name)) or _body_digest(headers, body)


def _field(name: str) -> Extract:
    return lambda headers, body: _text(_json(body).get(name))


def _header(name: str) -> Extract:
    return lambda headers, body: headers.get(name, "")


def _body_digest(headers: Headers, body: bytes) -> str:
    return sha256(body).hexdigest()


def _hmac_id(headers: Headers, body: bytes) -> str:
    """Only the sender knows whether equal bodies are one delivery, as in open, closed, open."""
    key = headers.get("idempotency-key")
    return f"{key} {_body_digest(headers, body)}" if key else ""


def _gitlab_id(headers: Headers, body: bytes) -> str:
    """Trust the id header: GitLab either signs it or sends the secret itself."""
    return headers.get(signing.ID) or headers.get("idempotency-key") or _body_digest(headers, body)


def _shopify_header(headers: Headers, name: str) -> str:
    """Return a header of Shopify's webhooks, or of its Events, which have no `X-` prefix."""
    return headers.get(f"x-shopify-{name}") or headers.get(f"shopify-{name}", "")


def _shopify_id(headers: Headers, body: bytes) -> str:
    """Include unsigned headers, because distinct events can have equal bodies: those of two shops,
    an order that is created and paid at once, or a subscription to only a few fields."""
    topic, shop, event_id, webhook_id = (
        _shopify_header(headers, name)
        for name in ("topic", "shop-domain", "event-id", "webhook-id")
    )
    return f"{topic} {shop} {event_id or webhook_id} {_body_digest(headers, body)}"


def _slack_event(headers: Headers, payload: bytes) -> str:
    """Return Slack's event type. A slash command has none, and neither has an undecoded form."""
    found = _json(payload)
    inner = found.get("event")
    return _text((inner if isinstance(inner, dict) else found).get("type")) or "command"


def _slack_handshake(body: bytes) -> dict[str, Any] | None:
    found = _json(body)
    is_challenge = found.get("type") == "url_verification"
    return {"challenge": str(found.get("challenge"))} if is_challenge else None


def _is_slack_ssl_check(body: bytes) -> bool:
    form = form_as_json(body) if len(body) <= _SSL_CHECK_BYTES_MAX else None
    return form is not None and _json(form).get("ssl_check") == "1"


def _is_slack_interaction(body: bytes) -> bool:
    found = _json(body)
    return "event" not in found and found.get("type") != "app_rate_limited"


def _is_discord_interaction(body: bytes) -> bool:
    return "event" not in _json(body)


def _discord_event(headers: Headers, payload: bytes) -> str:
    inner = _json(payload).get("event")
    return _text(inner.get("type")) if isinstance(inner, dict) else "interaction"


def _discord_handshake(body: bytes) -> dict[str, Any] | None:
    """Respond to a ping: type 1 for interactions, and type 0 for events, where 1 is an event."""
    kind = _json(body).get("type")
    if kind == 0:
        return {}
    return {"type": 1} if kind == 1 and _is_discord_interaction(body) else None


def _discord_ack(body: bytes) -> HTTPStatus:
    """Return 202 for an interaction: the application responds through Discord's API instead."""
    return HTTPStatus.ACCEPTED if _is_discord_interaction(body) else HTTPStatus.NO_CONTENT


PROVIDERS: Final[Mapping[str, Provider]] = {
    "github": Provider(
        signatures.github,
        _body_digest,
        _header("x-github-event"),
        kept_headers=("x-github-delivery", "x-github-hook-id"),
        timeout_ms=9_000,
        retries=False,
        decodes_forms=True,
    ),
    "gitlab": Provider(
        signatures.gitlab,
        _gitlab_id,
        _header("x-gitlab-event"),
        kept_headers=("x-gitlab-instance", "x-gitlab-event-uuid"),
        timeout_ms=9_000,
        retries=False,
        checks_idempotency_key=False,
    ),
    "stripe": Provider(signatures.stripe, _id("id"), _field("type")),
    "slack": Provider(
        signatures.slack,
        _id("event_id"),
        _slack_event,
        timeout_ms=2_500,
        ack_status=lambda body: HTTPStatus.OK,
        is_probe=_is_slack_ssl_check,
        handshake=_slack_handshake,
        wants_reply=_is_slack_interaction,
    ),
    "shopify": Provider(
        signatures.shopify,
        _shopify_id,
        lambda headers, payload: _shopify_header(headers, "topic"),
        kept_headers=tuple(f"{x}shopify-{name}" for name in _SHOPIFY_HEADERS for x in ("x-", "")),
        timeout_ms=4_000,
    ),
    "discord": Provider(
        signatures.discord,
        _id("id"),
        _discord_event,
        timeout_ms=2_500,
        ack_status=_discord_ack,
        handshake=_discord_handshake,
        secret_problem=signatures.discord_key_problem,
        wants_reply=_is_discord_interaction,
    ),
    STANDARD: Provider(
        signatures.standard,
        _header(signing.ID),
        _field("type"),
        secret_problem=signing.key_problem,
    ),
    "hmac": Provider(signatures.generic_hmac, _hmac_id, lambda headers, payload: "event"),
}
